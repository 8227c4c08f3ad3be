//! The final reads of a run: once all faults are healed, every node must be able to list all instances and keys.

use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Options, Target, keys, session::Session};
use crate::{
    history::{CallResult, Request, Selector},
    recorder::Recorder,
};

/// This client's id in the history.
const CLIENT_ID: u32 = 1_000_002;
/// The time each node is given to serve the list, including retries.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Requests and records linearizable lists of all instances and keys from every node. Returns the names of the nodes
/// that didn't succeed within a minute.
pub async fn final_reads(target: Target, options: Options, recorder: Recorder) -> Vec<String> {
    let mut session = Session::new(CLIENT_ID, target.clone(), options, recorder, CancellationToken::new());
    let mut unresponsive = Vec::new();
    for (node, (name, _)) in target.nodes.iter().enumerate() {
        let mut list = session.new_call(Request::List {
            selector: Selector::default(),
            stale: false,
            max_age_ns: None,
            min_revision: 0,
        });
        let deadline = Instant::now() + TIMEOUT;
        loop {
            session.use_node(node);
            let has_instances = matches!(session.attempt(&mut list).await, CallResult::Done { .. });
            session.use_node(node);
            if has_instances && keys::read_all(&mut session).await {
                break;
            }
            if Instant::now() >= deadline {
                unresponsive.push(name.clone());
                break;
            }
            session.sleep(RETRY_INTERVAL).await;
        }
    }
    unresponsive
}
