//! Allows for the frameworks whose callers follow a drain late, or not at all.

use std::time::Duration;

use roster_api::v1;
use tokio::time::sleep;

use super::{failure::Failure, instance::format_key, session::Session, wait_flag::WaitFlag};
use crate::model::annotations::{DUBBO_URL, STORED_NODE};

/// The time for which Dubbo's consumers hold back a change of an interface's providers.
const DUBBO_DELAY: Duration = Duration::from_secs(5);

/// Fails if a protocol still shows one of the drained instances.
pub(super) fn require_hidden(instances: &[v1::Instance]) -> Result<(), Failure> {
    let is_shown = |it: &&v1::Instance| it.drain.is_some() && it.annotations.contains_key(STORED_NODE);
    let shown = Vec::from_iter(instances.iter().filter(is_shown));
    let Some(first) = shown.first() else {
        return Ok(());
    };
    let name = format_key(&first.key.clone().unwrap_or_default());
    let more = (shown.len() > 1).then(|| format!(" and {} more", shown.len() - 1));
    Err(Failure::Other(format!(
        "the change is in effect, but ZooKeeper's clients still see {name}{}: a node that is sequential, or was created \
         in a multi, may be a lock, so a drain can't hide it; stop the program to end its calls",
        more.unwrap_or_default()
    )))
}

/// With `--wait`, gives the callers of these instances time to act on a change that they have received.
pub(super) async fn wait_for_callers(session: &mut Session, instances: &[v1::Instance], wait: WaitFlag) {
    if wait.wait && instances.iter().any(|it| it.annotations.contains_key(DUBBO_URL)) {
        let note = format!("waiting {} s for Dubbo's consumers", DUBBO_DELAY.as_secs());
        session.output.print_note(&note);
        sleep(DUBBO_DELAY).await;
    }
}
