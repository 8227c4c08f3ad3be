//! Limits the pending writes that take much memory, or much of Raft's time. All nodes of a process share these limits.

use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, timeout_at},
};

use crate::{
    node::NodeError,
    registry::{Command, State},
    wire::{ApiError, FieldErrors, Path, command::Write},
};

/// The leader has a lower limit. This one is for a follower whose leader is slow.
const PENDING_MAX_BYTES: usize = 64 << 20;
const SMALL_WRITE_MAX_BYTES: usize = 16 << 10;
/// The number of instances and keys that pending writes may remove or compare. The leader batches commands by their
/// size, so many such writes would otherwise share an entry, and applying it would take longer than an election timeout.
const REMOVALS_MAX: u32 = 10_000;
const SMALL_REMOVAL_MAX: u32 = 16;

static PENDING_BYTES: Semaphore = Semaphore::const_new(PENDING_MAX_BYTES);
static REMOVALS: Semaphore = Semaphore::const_new(REMOVALS_MAX as usize);

/// Returns the number of instances and keys that a command removes or compares, or more than [`REMOVALS_MAX`].
pub(super) fn count_keys(state: &State, command: &Command) -> u32 {
    match command {
        Command::RevokeLease { lease_id } => state.lease_size(*lease_id).min(REMOVALS_MAX),
        Command::Txn(txn) => (txn.examined_keys(state.keys(), REMOVALS_MAX as usize).try_into()).unwrap_or(u32::MAX),
        _ => 0,
    }
}

/// Rejects a transaction that would occupy Raft for longer than a token with limited grants may.
pub(super) fn check_limited_caller(keys: u32) -> Result<(), Box<ApiError>> {
    if keys <= REMOVALS_MAX {
        return Ok(());
    }
    let problem = format!("must cover at most {REMOVALS_MAX} keys with this token; use smaller ranges");
    Err(Box::new(
        FieldErrors::single(&Path::Root.field("range_end"), problem).into(),
    ))
}

/// Waits until a write may be sent to the leader. `keys` is the result of [`count_keys`]. Keep the result until the
/// write has completed.
pub(super) async fn admit(
    write: &Write,
    keys: u32,
    deadline: Instant,
) -> Result<[Option<SemaphorePermit<'static>>; 2], NodeError> {
    let overloaded = |call_kind| NodeError::Overloaded { call_kind };
    let [mut bytes, mut removals] = [None, None];
    if write.encoded.len() > SMALL_WRITE_MAX_BYTES {
        let permit = PENDING_BYTES.try_acquire_many(write.encoded.len().try_into().unwrap_or(u32::MAX));
        bytes = Some(permit.map_err(|_| overloaded("large writes"))?);
    }
    if keys > SMALL_REMOVAL_MAX {
        let permit = Box::pin(timeout_at(deadline, REMOVALS.acquire_many(keys.min(REMOVALS_MAX)))).await;
        removals = permit.map_err(|_| overloaded("large removals"))?.ok();
    }
    Ok([bytes, removals])
}
