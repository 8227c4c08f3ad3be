//! Keeps several heartbeats in flight, so that a long round trip doesn't lengthen the interval between them
//! (docs/design/consensus.md).
//!
//! openraft sends a heartbeat only after the previous one has ended, and dates the acknowledgement by the time of
//! sending. Here, a call ends before the next is due, and reports the responses that have *arrived* in the meantime.
//! openraft's leader lease then lasts as long as acknowledgements keep arriving. That would be wrong for lease reads,
//! which Roster doesn't use (docs/design/consensus.md).

use std::time::Duration;

use openraft::raft::AppendResult;
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};

use super::types::{RpcResult, TypeConfig};

/// Half of the streams that a peer accepts on a connection, which leaves room for votes.
const IN_FLIGHT_MAX: usize = 32;

pub(super) type HeartbeatResult = RpcResult<AppendResult<TypeConfig>>;

/// The unanswered heartbeats to one follower in one term.
#[derive(Default)]
pub(super) struct Heartbeats(JoinSet<HeartbeatResult>);

impl Heartbeats {
    /// Starts a heartbeat, unless too many are unanswered.
    pub(super) fn send(&mut self, call: impl Future<Output = HeartbeatResult> + Send + 'static) {
        if self.0.len() < IN_FLIGHT_MAX {
            self.0.spawn(call);
        }
    }

    /// Collects responses until all have arrived, or until most of `interval` has passed. Returns the most important:
    /// a rejection, or else an acknowledgement, or else an error.
    pub(super) async fn collect(&mut self, interval: Duration) -> Option<HeartbeatResult> {
        let deadline = Instant::now() + interval * 3 / 4;
        let mut results = Vec::new();
        while let Ok(Some(result)) = timeout_at(deadline, self.0.join_next()).await {
            results.extend(result);
        }
        results
            .into_iter()
            .max_by_key(|result| result.as_ref().ok().map(Result::is_err))
    }
}
