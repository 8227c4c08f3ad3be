//! [`Watcher`] and its events.

use roster_api::v1;
use roster_client::WatchEvent as Current;

use super::{Client, Endpoint, Error, Step, View};

/// See [`roster_client::WatchEvent`].
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "a box would change the public type")]
pub enum WatchEvent {
    Step(Step),
    Progress(v1::WatchResponse),
    Interrupted(Error),
    Resumed(Endpoint),
}

/// See [`roster_client::Watcher`].
#[derive(Debug)]
pub struct Watcher(roster_client::Watcher);

impl Watcher {
    #[must_use]
    pub fn new(client: Client, request: v1::WatchRequest) -> Self {
        Self(roster_client::Watcher::new(client.inner, request))
    }

    #[must_use]
    pub fn without_view(self) -> Self {
        Self(self.0.without_view())
    }

    pub fn view(&self) -> &View {
        self.0.view()
    }

    pub fn position(&self) -> Option<&v1::Position> {
        self.0.position()
    }

    pub async fn next(&mut self) -> Result<WatchEvent, Error> {
        Ok(match self.0.next().await? {
            Current::Step(step) => WatchEvent::Step(step),
            Current::Progress(message) => WatchEvent::Progress(message),
            Current::Interrupted(error) => WatchEvent::Interrupted(error.into()),
            Current::Resumed(endpoint) => WatchEvent::Resumed(Endpoint(endpoint)),
        })
    }
}
