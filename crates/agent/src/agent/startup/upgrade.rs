//! Stops the first start after an upgrade from 0.4.0 if it would lock out the agent's callers.

use std::time::Duration;

use roster_client::Client;
use tokio::time::sleep;

use crate::{
    agent::{anonymous::Level, backend::read_level, config::Config, error::StartError, local::LocalState},
    throttle::Throttle,
};

const RETRY_DELAY: Duration = Duration::from_millis(250);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Returns true if the agent has so far lent its token to all callers, without being told to.
pub(super) fn was_open(config: &Config, client: &Client) -> bool {
    config.policy.follows_cluster
        && !config.listeners.is_empty()
        && client.options().token.is_some()
        && LocalState::was_open_by_default(config)
}

/// Waits for a node. Until one answers, the agent could serve nobody anyway.
pub(super) async fn wait_for_level(client: &Client) -> Level {
    let warnings = Throttle::new(WARNING_INTERVAL);
    loop {
        let level = read_level(client, Level::Unknown).await;
        if level != Level::Unknown {
            return level;
        }
        if warnings.allow() {
            tracing::warn!(target: "roster::agent", "cannot check the upgrade until a node answers, retrying");
        }
        sleep(RETRY_DELAY).await;
    }
}

pub(super) fn check(level: Level) -> Result<(), StartError> {
    if level == Level::Unknown || !level.is_closed() {
        return Ok(());
    }
    let name = level.name();
    Err(StartError::Access(format!(
        "an upgrade step is missing: this agent has served callers without a token, who now only get the cluster's \
         anonymous access ({name}). Pass --anonymous write until they have tokens, or --anonymous {name} if they have; \
         see docs/operate/agent-access.md"
    )))
}
