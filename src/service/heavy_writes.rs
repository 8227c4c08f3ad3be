//! Limits the pending writes that take much memory, or much of Raft's time. All nodes of a process share these limits.

use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, timeout_at},
};

use crate::{
    node::{Node, NodeError},
    registry::Command,
    wire::command::Write,
};

/// The leader has a lower limit. This one is for a follower whose leader is slow.
const PENDING_MAX_BYTES: usize = 64 << 20;
const SMALL_WRITE_MAX_BYTES: usize = 16 << 10;
/// The number of instances and keys that pending revocations may remove. The leader batches commands by their size, so
/// many large revocations would otherwise share an entry, and applying it would take longer than an election timeout.
const REMOVALS_MAX: u32 = 10_000;
const SMALL_LEASE_MAX_SIZE: u32 = 16;

static PENDING_BYTES: Semaphore = Semaphore::const_new(PENDING_MAX_BYTES);
static REMOVALS: Semaphore = Semaphore::const_new(REMOVALS_MAX as usize);

/// Waits until a write may be sent to the leader. Keep the result until the write has completed.
pub(super) async fn admit(
    node: &Node,
    write: &Write,
    deadline: Instant,
) -> Result<Option<SemaphorePermit<'static>>, NodeError> {
    let overloaded = |call_kind| NodeError::Overloaded { call_kind };
    if let Command::RevokeLease { lease_id } = write.request.command {
        let size = node.hub().view().state.lease_size(lease_id);
        if size > SMALL_LEASE_MAX_SIZE {
            let permit = Box::pin(timeout_at(deadline, REMOVALS.acquire_many(size.min(REMOVALS_MAX)))).await;
            return permit
                .map(Result::ok)
                .map_err(|_| overloaded("revocations of large leases"));
        }
    }
    if write.encoded.len() <= SMALL_WRITE_MAX_BYTES {
        return Ok(None);
    }
    let permit = PENDING_BYTES.try_acquire_many(write.encoded.len().try_into().unwrap_or(u32::MAX));
    permit.map(Some).map_err(|_| overloaded("large writes"))
}
