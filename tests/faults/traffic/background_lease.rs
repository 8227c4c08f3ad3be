//! Grants a lease that lasts for the whole run, to keep the log growing. While any lease exists, the leader proposes
//! periodic entries even without client writes. The harness relies on this when it requests state hashes at a future
//! log index.

use tokio_util::sync::CancellationToken;

use super::{Options, Target, session::Session};
use crate::{
    history::{CallResult, Request},
    recorder::Recorder,
};

/// This client's id in the history.
const CLIENT_ID: u32 = 1_000_001;
/// The longest TTL that the API accepts.
const TTL_MS: u64 = 24 * 3_600 * 1_000;
/// The maximum number of attempts.
const ATTEMPTS_MAX: u32 = 20;

/// Grants a lease that lasts for the whole run. Returns true if the grant was acknowledged.
pub async fn grant_background_lease(target: Target, options: Options, recorder: Recorder) -> bool {
    let mut session = Session::new(CLIENT_ID, target, options, recorder, CancellationToken::new());
    let lease = session.next_lease_id();
    let mut grant = session.new_call(Request::Grant { lease, ttl_ms: TTL_MS });
    matches!(
        session.call_with_retries(&mut grant, ATTEMPTS_MAX).await,
        CallResult::Done { .. }
    )
}
