//! Writes the health of an instance to its record, without overwriting what an operator has changed.

use std::{convert::Infallible, time::Duration};

use roster_api::{
    error::Reason,
    v1::{self, instance::Status},
};
use roster_client::{Client, Error, Registration};
use tokio::{sync::watch, time::timeout};

use super::{Health, connection::CONNECTION_REFUSED};

/// The metadata entry that holds the reason why an instance fails its check.
pub const REASON_KEY: &str = "check";
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Sets the instance's status according to `health`. Doesn't override DRAINING, or a DOWN status that another client
/// has set.
pub fn apply_health(health: &Health, instance: &mut v1::Instance) {
    let status = match health {
        Health::Starting(_) => {
            if let Some(reason) = starting_reason(health).filter(|_| instance.status() == Status::Starting) {
                instance.metadata.insert(REASON_KEY.into(), reason.clone());
            }
            return;
        }
        Health::Up | Health::Warning(_) => {
            let was_failing = instance.metadata.remove(REASON_KEY).is_some();
            if !was_failing && instance.status() != Status::Starting {
                return;
            }
            Status::Up
        }
        Health::Down(_) if instance.status() == Status::Down && !instance.metadata.contains_key(REASON_KEY) => return,
        Health::Down(reason) => {
            instance.metadata.insert(REASON_KEY.into(), reason.clone());
            Status::Down
        }
    };
    if instance.status() != Status::Draining {
        instance.set_status(status);
    }
}

/// Returns the reason why an instance is still starting. A closed port is part of every start, and isn't worth a write.
fn starting_reason(health: &Health) -> Option<&String> {
    match health {
        Health::Starting(reason) => reason.as_ref().filter(|reason| *reason != CONNECTION_REFUSED),
        Health::Up | Health::Warning(_) | Health::Down(_) => None,
    }
}

/// Writes the health of one instance to its record.
pub struct Publisher {
    client: Client,
    key: v1::InstanceKey,
    incarnation: i64,
    /// The `expected_mod_revision` of the last update, if that update failed. The failed update may still be applied as
    /// long as the record's `mod_revision` equals this value.
    unsettled_revision: Option<i64>,
    /// True if the health check set the status to DOWN without a reason, because adding the reason would have exceeded
    /// the record's limits.
    is_down_without_reason: bool,
}

impl Publisher {
    pub fn new(client: Client, registration: &Registration) -> Self {
        Self {
            client,
            key: registration.key().clone(),
            incarnation: registration.incarnation(),
            unsettled_revision: None,
            is_down_without_reason: false,
        }
    }

    /// Keeps the instance record in sync with `health`. The channel's sender must also send a notification after each
    /// registration, even if the health hasn't changed.
    ///
    /// While the instance is down, the record is read every `interval`, in case an operator has set its status to UP.
    pub async fn run(
        mut self,
        mut health: watch::Receiver<Health>,
        interval: Duration,
        mut on_error: impl FnMut(&Error),
    ) -> Infallible {
        loop {
            let current = health.borrow_and_update().clone();
            let delay = match self.publish(&current).await {
                Ok(()) if matches!(current, Health::Down(_)) || self.unsettled_revision.is_some() => interval,
                Ok(()) => Duration::MAX,
                Err(error) if error.reason() == Some(Reason::RevisionMismatch) => continue,
                // The health status will be included when the instance is next registered.
                Err(error) if error.reason() == Some(Reason::InstanceNotFound) => interval,
                Err(error) => {
                    on_error(&error);
                    RETRY_DELAY
                }
            };
            if let Ok(Err(_closed)) = timeout(delay, health.changed()).await {
                return std::future::pending().await;
            }
        }
    }

    async fn publish(&mut self, health: &Health) -> Result<(), Error> {
        if matches!(health, Health::Starting(_)) && starting_reason(health).is_none() {
            return Ok(());
        }
        let request = v1::GetRequest {
            key: Some(self.key.clone()),
            read: None,
        };
        let mut current = self.client.get(request).await?.instance.unwrap_or_default();
        // A drain overrides the status that the owner has set. Keep updating the owner's status anyway, so that it is
        // correct when the drain ends.
        if let Some(drain) = current.drain.take() {
            current.status = drain.owner_status;
        }
        self.unsettled_revision
            .take_if(|revision| *revision != current.mod_revision);
        self.is_down_without_reason &= current.status() == Status::Down || self.unsettled_revision.is_some();
        if self.is_down_without_reason && current.status() == Status::Down {
            let reason = if let Health::Down(reason) = health {
                reason.clone()
            } else {
                String::new()
            };
            current.metadata.insert(REASON_KEY.into(), reason);
        }
        let mut wanted = current.clone();
        apply_health(health, &mut wanted);
        // If the record's incarnation differs from this process's, another process owns the record, so don't update it.
        if wanted == current || current.incarnation != self.incarnation {
            return Ok(());
        }
        let reason = wanted.metadata.remove(REASON_KEY);
        match self.update(&wanted, reason).await {
            Err(error) if error.reason() == Some(Reason::InvalidField) => {
                self.is_down_without_reason = wanted.status() == Status::Down;
                self.update(&wanted, None).await
            }
            result => {
                self.is_down_without_reason &= result.is_err();
                result
            }
        }
    }

    async fn update(&mut self, wanted: &v1::Instance, reason: Option<String>) -> Result<(), Error> {
        let request = v1::UpdateRequest {
            key: Some(self.key.clone()),
            status: wanted.status,
            remove_metadata: reason.is_none().then(|| REASON_KEY.into()).into_iter().collect(),
            set_metadata: reason.map(|reason| (REASON_KEY.into(), reason)).into_iter().collect(),
            expected_mod_revision: Some(wanted.mod_revision),
            incarnation: self.incarnation,
            ..Default::default()
        };
        let result = self.client.update(request).await.map(drop);
        self.unsettled_revision = result.is_err().then_some(wanted.mod_revision);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_never_overrides_an_operator() {
        use Status::{Down, Draining, Starting, Up};
        let failing = Health::Down("http 503".into());
        for (before, health, after) in [
            ((Starting, false), &Health::Starting(None), (Starting, false)),
            (
                (Starting, false),
                &Health::Starting(Some("exit 2".into())),
                (Starting, true),
            ),
            ((Starting, true), &Health::Up, (Up, false)),
            ((Starting, false), &Health::Up, (Up, false)),
            ((Up, false), &failing, (Down, true)),
            ((Down, true), &Health::Up, (Up, false)),
            ((Down, false), &Health::Up, (Down, false)),
            ((Down, false), &failing, (Down, false)),
            ((Draining, false), &failing, (Draining, true)),
            ((Draining, true), &Health::Up, (Draining, false)),
        ] {
            let mut instance = v1::Instance {
                status: before.0.into(),
                ..Default::default()
            };
            instance
                .metadata
                .extend(before.1.then(|| (REASON_KEY.into(), "timeout".into())));
            apply_health(health, &mut instance);
            assert_eq!(
                (instance.status(), instance.metadata.contains_key(REASON_KEY)),
                after,
                "{before:?} {health:?}"
            );
        }
    }
}
