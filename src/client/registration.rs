//! [`Registration`] and its states.

use std::{sync::Arc, time::Duration};

use roster_api::v1;
use roster_client::RegistrationState as Current;

use super::{Client, Error, Moment};

/// See [`roster_client::RegistrationState`].
#[derive(Clone, Debug)]
pub enum RegistrationState {
    Registering {
        problem: Option<Arc<Error>>,
    },
    Held {
        response: Arc<v1::RegisterResponse>,
        held_until: Moment,
    },
    Lost,
    Ended(Arc<Error>),
}

impl From<Current> for RegistrationState {
    fn from(state: Current) -> Self {
        let convert = |error: Arc<roster_client::Error>| Arc::new(Error::from(Arc::unwrap_or_clone(error)));
        match state {
            Current::Registering { last_error } => Self::Registering {
                problem: last_error.map(convert),
            },
            Current::Registered { response, valid_until } => Self::Held {
                response,
                held_until: valid_until,
            },
            Current::Lost => Self::Lost,
            Current::Failed(error) => Self::Ended(convert(error)),
        }
    }
}

/// See [`roster_client::Registration`].
#[derive(Debug)]
pub struct Registration(roster_client::Registration);

impl Registration {
    #[must_use]
    pub fn begin(client: Client, instance: v1::Instance, ttl: Option<Duration>) -> Self {
        Self(roster_client::Registration::spawn(client.inner, instance, ttl))
    }

    pub async fn start(
        client: Client,
        instance: v1::Instance,
        ttl: Option<Duration>,
    ) -> Result<(Self, Arc<v1::RegisterResponse>), Error> {
        let (registration, response) = roster_client::Registration::start(client.inner, instance, ttl).await?;
        Ok((Self(registration), response))
    }

    pub fn key(&self) -> &v1::InstanceKey {
        self.0.key()
    }

    pub fn state(&self) -> RegistrationState {
        self.0.state().into()
    }

    pub fn is_held(&self) -> bool {
        self.0.is_registered()
    }

    pub async fn changed(&mut self) -> RegistrationState {
        self.0.changed().await.into()
    }

    pub fn update(&self, change: impl FnOnce(&mut v1::Instance)) {
        self.0.update(change);
    }

    pub async fn close(self) -> Result<v1::DeregisterResponse, Error> {
        Ok(self.0.close().await?)
    }
}
