//! Limits pending writes that are large or slow to apply.

use tokio::time::{Instant, timeout_at};

use super::shares::{Holder, Share};
use crate::{
    budget::{Budget, Rule},
    fair_queue::{FairQueue, for_client},
    model::zookeeper::involved_paths,
    node::NodeError,
    registry::{Command, State},
    wire::{ApiError, FieldErrors, Path, command::Write},
};

/// The maximum total size of pending large writes. The leader enforces a separate, lower limit, so this limit matters
/// on a follower, where writes accumulate if the leader is slow.
const PENDING_MAX_BYTES: usize = 64 << 20;
/// The byte limit that is used to compute each token's share of the pending large writes. It is lower than
/// `PENDING_MAX_BYTES`, so that a single token can't exhaust the leader's limit.
const TOKEN_SHARES_MAX_BYTES: usize = 32 << 20;
const SMALL_WRITE_MAX_BYTES: usize = 16 << 10;
/// The limit on the total number of instances and keys removed or compared by pending writes. The leader batches
/// commands by encoded size, so without this limit, one log entry could contain many expensive writes and take longer
/// than an election timeout to apply.
const APPLY_COST_MAX: u32 = 10_000;
const SMALL_APPLY_COST_MAX: u32 = 16;
const FIELDS_PER_REMOVAL: usize = 8;

pub(super) struct HeavyWrites {
    pending_bytes: Budget<Holder>,
    apply_costs: Budget<Holder>,
    apply_turns: FairQueue,
}

impl Default for HeavyWrites {
    fn default() -> Self {
        Self {
            pending_bytes: Budget::new(PENDING_MAX_BYTES).with_rule(Rule::Remainder(TOKEN_SHARES_MAX_BYTES)),
            apply_costs: Budget::new(APPLY_COST_MAX as usize),
            apply_turns: FairQueue::per_client(),
        }
    }
}

impl HeavyWrites {
    pub(super) fn usage(&self) -> [(&'static str, usize); 2] {
        [
            ("large_write_bytes", self.pending_bytes.used()),
            ("large_write_keys", self.apply_costs.used()),
        ]
    }

    /// Waits until a write may be sent to the leader. `keys` is the result of [`count_keys`]. Hold the returned shares
    /// until the write has completed. A small write has none.
    pub(super) async fn admit(
        &self,
        write: &Write,
        keys: u32,
        holder: Option<Holder>,
        deadline: Instant,
    ) -> Result<Vec<Share>, NodeError> {
        let overloaded = |call_kind| NodeError::Overloaded { call_kind };
        let mut shares = Vec::new();
        if write.encoded.len() > SMALL_WRITE_MAX_BYTES {
            let share = self.pending_bytes.try_acquire(holder, write.encoded.len());
            shares.push(share.map_err(|_| overloaded("large writes"))?);
        }
        let keys = keys.max(holder.map_or(0, |_| batch_cost(&write.request.command)));
        if keys > SMALL_APPLY_COST_MAX {
            let share = Box::pin(timeout_at(deadline, self.reserve_apply_cost(keys, holder))).await;
            shares.push(share.map_err(|_| overloaded("large removals and batches"))?);
        }
        Ok(shares)
    }

    /// Acquires capacity to apply a write. `keys` is the cost of the write, measured in keys. For fairness, each token
    /// may have at most one write waiting in the budget's queue.
    async fn reserve_apply_cost(&self, keys: u32, holder: Option<Holder>) -> Share {
        let _turn = for_client(holder.map_or(0, |holder| holder.0), self.apply_turns.turn()).await;
        self.apply_costs.acquire(holder, keys as usize).await
    }
}

/// Returns the number of instances and keys that a command removes or compares. For a lease revocation, the count is
/// capped at [`APPLY_COST_MAX`]. For a transaction, counting stops as soon as the count exceeds that limit.
pub(super) fn count_keys(state: &State, command: &Command) -> u32 {
    match command {
        Command::RevokeLease { lease_id } => state.lease_size(*lease_id).min(APPLY_COST_MAX),
        Command::Txn(txn) => (txn
            .estimate_examined_keys(state.keys(), APPLY_COST_MAX as usize)
            .try_into())
        .unwrap_or(u32::MAX),
        Command::Zookeeper(command) => {
            let nodes = command.operations().iter().flat_map(involved_paths).count();
            nodes.try_into().unwrap_or(u32::MAX)
        }
        _ => 0,
    }
}

/// Enforces the limit on keys per transaction for tokens with limited grants. A transaction that covers more keys would
/// take too long to apply.
pub(super) fn check_txn_key_limit(keys: u32) -> Result<(), Box<ApiError>> {
    if keys <= APPLY_COST_MAX {
        return Ok(());
    }
    let problem = format!("must cover at most {APPLY_COST_MAX} keys with this token; use smaller ranges");
    Err(Box::new(
        FieldErrors::single(&Path::Root.field("range_end"), problem).into(),
    ))
}

/// Returns the cost of applying a batch's tags and metadata, where one unit is the cost of removing one instance or
/// key. Each node has to decode and store these fields one by one, which takes much longer than their size suggests.
fn batch_cost(command: &Command) -> u32 {
    let Command::BatchRegister(batch) = command else {
        return 0;
    };
    let fields: usize = batch
        .instances
        .iter()
        .map(|spec| spec.tags.len() + spec.metadata.len())
        .sum();
    (fields / FIELDS_PER_REMOVAL).try_into().unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use std::{iter, pin::pin};

    use futures_util::poll;

    use super::*;
    use crate::wire::{command::WriteRequest, v1};

    #[test]
    fn one_token_leaves_room_for_the_large_writes_of_another() {
        let budget = HeavyWrites::default().pending_bytes;
        let reserve_bytes = |bytes, holder| budget.try_acquire(holder, bytes).ok();
        let greedy = Vec::from_iter(iter::from_fn(|| reserve_bytes(1 << 20, Some(Holder(1)))));
        assert_eq!(greedy.len(), 16);
        assert!(reserve_bytes(2 << 20, Some(Holder(2))).is_some());
    }

    #[test]
    fn batch_with_many_tags_runs_alone() {
        let cost = |tags: u32| {
            let instance = |number: u32| v1::Instance {
                key: Some(v1::InstanceKey {
                    service: "web".into(),
                    id: number.to_string(),
                    ..Default::default()
                }),
                address: "host".into(),
                tags: (0..tags).map(|tag| tag.to_string()).collect(),
                ..Default::default()
            };
            let request = WriteRequest::BatchRegister(v1::BatchRegisterRequest {
                instances: (0..1_000).map(instance).collect(),
                hold: Some(v1::batch_register_request::Hold::Permanent(true)),
                ..Default::default()
            });
            batch_cost(
                &Write::new(request, || unreachable!("all instances have ids"))
                    .unwrap()
                    .request
                    .command,
            )
        };
        assert_eq!([APPLY_COST_MAX / cost(4), APPLY_COST_MAX / cost(64)], [20, 1]);
    }

    #[tokio::test]
    async fn removal_overtakes_the_backlog_of_another_token() {
        let writes = HeavyWrites::default();
        let reserve = |holder| writes.reserve_apply_cost(APPLY_COST_MAX, Some(Holder(holder)));
        let running = reserve(1).await;
        let (mut next, mut backlog, mut other) = (pin!(reserve(1)), pin!(reserve(1)), pin!(reserve(2)));
        assert!(poll!(&mut next).is_pending() && poll!(&mut backlog).is_pending() && poll!(&mut other).is_pending());
        drop(running);
        drop(next.await);
        assert!(poll!(backlog).is_pending() && poll!(other).is_ready());
    }
}
