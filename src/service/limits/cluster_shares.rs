//! Prevents a single token from exhausting the cluster's limits on instances, leases or key storage, by enforcing
//! [`Rule::Remainder`].
//!
//! The state machine doesn't know which token made a write, so the node that receives the call checks the rule before
//! it submits the write. A token *holds* the instances and keys that it has permission to write, and the leases that it
//! has created. Counting them requires a scan, which is only needed once usage reaches about half of a limit. Writes
//! that are pending on this node are counted as if they had been applied.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::shares::{Holder, Share};
use crate::{
    blocking::SerialQueue,
    budget::{Budget, Rule},
    model::{
        Grant, Instance, InstanceSpec, KeyRange, LeaseMode, LeaseOwner, Pattern, Role, Scope, Selector, ServicePattern,
        StoredKey, Token, limits::TOKENS_MAX,
    },
    registry::{Command, KeyWrite, State, Txn, ZookeeperCommand},
    service::status::with_quota,
    wire::{ApiError, Reason},
};

/// The maximum age at which a cached count may still be used to reject a write.
const COUNT_MAX_AGE_TO_REJECT: Duration = Duration::from_secs(1);
/// The maximum age at which a cached count may still be used to allow a write. The count must expire even if total
/// usage is unchanged, because a token can consume capacity that other tokens have freed.
const COUNT_MAX_AGE_TO_ALLOW: Duration = Duration::from_secs(10);

type LastCount = Arc<tokio::sync::Mutex<Option<Count>>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Limit {
    Instances,
    Leases,
    KeyBytes,
}

/// The cached result of a scan: one token's usage of a limit, and the total usage at the time of the scan.
#[derive(Clone, Copy)]
struct Count {
    held: u64,
    used: u64,
    at: Instant,
}

pub(super) struct ClusterShares {
    /// Counts each token's pending writes, for each [`Limit`]. `admit` enforces the rule, because it needs the state.
    pending: [Budget<Holder>; 3],
    counts: Mutex<BTreeMap<(Holder, Limit), LastCount>>,
    scans: SerialQueue,
}

impl Default for ClusterShares {
    fn default() -> Self {
        Self {
            pending: std::array::from_fn(|_| Budget::per_holder(Rule::Remainder(usize::MAX))),
            counts: Mutex::default(),
            scans: SerialQueue::new(),
        }
    }
}

impl ClusterShares {
    /// Checks a write against each cluster limit, and rejects the write if the token's usage would then exceed the
    /// remaining free capacity. The caller must hold the returned shares until the write has completed.
    pub(super) async fn admit(
        &'static self,
        token: &Token,
        command: &Command,
        state: &State,
    ) -> Result<Vec<Share>, Box<ApiError>> {
        let (holder, mut shares) = (Some(Holder::of(token)), Vec::new());
        for limit in [Limit::Instances, Limit::Leases, Limit::KeyBytes] {
            // Count everything that the command writes as pending usage, even if it overwrites existing data. That data
            // may be removed before the write is applied.
            let written @ 1.. = limit.added_by(command, None) else {
                continue;
            };
            let share = self.pending[limit as usize].try_acquire(holder, written);
            let share = share.expect("the budget has no limit, and a message is smaller than 4 GiB");
            let all_written = share.holder_usage();
            shares.push(share);
            let added @ 1.. = limit.added_by(command, Some(state)) else {
                continue;
            };
            let pending = all_written - written + added;
            let (used, max) = limit.usage(state);
            let free = max.saturating_sub(used);
            let fits = |held| held + 2 * pending as u64 <= free;
            let held = if fits(used) {
                used
            } else {
                self.estimate_token_usage(token, limit, state, fits).await
            };
            if !fits(held) {
                let (name, unit) = (&token.name, limit.unit());
                let message = format!(
                    "token {name} would exceed its share: it holds {held} {unit} and is adding {pending}, with {free} \
                     of {max} free; a token may use at most half of the capacity that others aren't using"
                );
                let error = ApiError::new(Reason::ShareExceeded, message);
                return Err(with_quota(error, "token", format!("{held} {unit}")).into());
            }
        }
        Ok(shares)
    }

    /// Returns a token's usage of `limit`. May return a cached count if recounting is unlikely to change the result of
    /// `fits`.
    async fn estimate_token_usage(
        &'static self,
        token: &Token,
        limit: Limit,
        state: &State,
        fits: impl Fn(u64) -> bool,
    ) -> u64 {
        let last_count = {
            let mut counts = self.counts.lock();
            if counts.len() >= 3 * TOKENS_MAX {
                counts.clear();
            }
            Arc::clone(counts.entry((Holder::of(token), limit)).or_default())
        };
        let (mut last_count, (used, _)) = (last_count.lock_owned().await, limit.usage(state));
        if let Some(count) = *last_count {
            let (at_most, age) = (count.held + used.saturating_sub(count.used), count.at.elapsed());
            if (fits(at_most) && age < COUNT_MAX_AGE_TO_ALLOW) || (!fits(count.held) && age < COUNT_MAX_AGE_TO_REJECT) {
                return count.held;
            }
        }
        let (grants, owner, state) = (token.grants.clone(), token.as_lease_owner(), state.clone());
        // Update the cache inside the scan, so that the count isn't lost if the call is canceled.
        let scan = move || {
            let (held, at) = (limit.token_usage(&grants, owner, &state), Instant::now());
            last_count.insert(Count { held, used, at }).held
        };
        // The scan can only fail during shutdown. Returning 0 is harmless in that case, because the write fails too.
        self.scans.run(scan).await.unwrap_or(0)
    }
}

impl Limit {
    fn unit(self) -> &'static str {
        match self {
            Self::Instances => "instances",
            Self::Leases => "leases",
            Self::KeyBytes => "bytes of stored keys",
        }
    }

    /// Returns the amount in use, and the maximum.
    fn usage(self, state: &State) -> (u64, u64) {
        let settings = state.settings();
        match self {
            Self::Instances => (state.instance_count() as u64, settings.max_instances),
            Self::Leases => (state.lease_count() as u64, settings.max_leases),
            Self::KeyBytes => (state.keys().size_bytes(), settings.max_total_key_bytes),
        }
    }

    /// Returns an upper bound on the additional usage of this limit that results from applying `command` to `state`. If
    /// `state` is `None`, an empty state is assumed.
    fn added_by(self, command: &Command, state: Option<&State>) -> usize {
        let current = |spec: &InstanceSpec| state?.instance(&spec.key);
        match (self, command) {
            (Self::Instances, Command::Register(register)) => current(&register.instance).is_none().into(),
            (Self::Instances, Command::BatchRegister(batch)) => {
                batch.instances.iter().filter(|spec| current(spec).is_none()).count()
            }
            (Self::Leases, Command::Register(register)) => {
                let is_dedicated = matches!(register.lease_mode, LeaseMode::Dedicated { .. });
                let current = current(&register.instance).zip(state);
                (is_dedicated && !current.is_some_and(|(it, state)| has_dedicated_lease(it, state))).into()
            }
            (Self::Leases, Command::GrantOwnedLease { lease_id, .. }) => {
                lease_id.and_then(|id| state?.lease(id)).is_none().into()
            }
            (Self::KeyBytes, Command::Txn(txn)) => added_by_txn(txn, state),
            (Self::Leases, Command::Zookeeper(ZookeeperCommand::Open { .. })) => 1,
            (Self::KeyBytes, Command::Zookeeper(command)) => command.added_bytes(state.map(State::keys)),
            _ => 0,
        }
    }

    fn token_usage(self, grants: &[Grant], owner: LeaseOwner, state: &State) -> u64 {
        let (mut services, mut keys) = (Vec::new(), Vec::new());
        for grant in grants {
            match grant {
                Grant::Services(Role::Write, pattern) => services.push(pattern),
                Grant::Keys(Role::Write, pattern) => keys.push(pattern),
                _ => {}
            }
        }
        match self {
            Self::Instances => count_instances(&services, state, |_| true),
            Self::Leases => {
                count_instances(&services, state, |it| has_dedicated_lease(it, state)) + state.count_leases_of(owner)
            }
            Self::KeyBytes => count_key_bytes(&keys, state),
        }
    }
}

fn has_dedicated_lease(instance: &Instance, state: &State) -> bool {
    let lease = instance.lease_id().and_then(|id| state.lease(id));
    lease.is_some_and(|lease| lease.own)
}

fn added_by_txn(txn: &Txn, state: Option<&State>) -> usize {
    let branch = |writes: &[KeyWrite]| writes.iter().map(|write| added_bytes(write, state)).sum::<usize>();
    branch(&txn.success).max(branch(&txn.failure))
}

fn added_bytes(write: &KeyWrite, state: Option<&State>) -> usize {
    let put = match write {
        KeyWrite::Put(put) => put,
        KeyWrite::Delete(_) | KeyWrite::NextRevision => return 0,
        KeyWrite::Nested(txn) => return added_by_txn(txn, state),
    };
    let value_bytes = put.value.as_ref().map_or(0, bytes::Bytes::len);
    match state.and_then(|state| state.keys().get(&put.key)) {
        Some(current) => value_bytes.saturating_sub(current.value.len()),
        None => StoredKey::size_of(&put.key, value_bytes),
    }
}

/// Counts the instances that match at least one pattern and satisfy `is_counted`.
fn count_instances(patterns: &[&ServicePattern], state: &State, is_counted: impl Fn(&Instance) -> bool) -> u64 {
    let mut count = 0;
    for (index, pattern) in patterns.iter().enumerate() {
        let selector = match pattern {
            ServicePattern::All => Selector::new(None, Scope::All),
            ServicePattern::Within(namespace, Pattern::Prefix(prefix)) => {
                Selector::new(Some(namespace.clone()), Scope::Prefix(prefix.clone()))
            }
            ServicePattern::Within(namespace, Pattern::Exact(name)) => Selector::new(
                Some(namespace.clone()),
                Scope::Services(name.parse().into_iter().collect()),
            ),
        };
        let is_first = |instance: &Instance| {
            let (key, mut earlier) = (instance.key(), patterns[..index].iter());
            !earlier.any(|pattern| pattern.covers_service(Some(&key.namespace), &key.service))
        };
        count += state
            .select(&selector, None)
            .filter(|it| is_first(it) && is_counted(it))
            .count() as u64;
    }
    count
}

/// Returns the size of the stored keys that any of the patterns matches.
fn count_key_bytes(patterns: &[&Pattern], state: &State) -> u64 {
    let mut bytes = 0;
    for (index, pattern) in patterns.iter().enumerate() {
        let range = match pattern {
            Pattern::Prefix(prefix) => KeyRange::with_prefix(prefix.as_bytes()),
            Pattern::Exact(key) => KeyRange::new(key.as_bytes(), &[]),
        };
        let is_first = |key: &[u8]| !patterns[..index].iter().any(|earlier| earlier.matches(key));
        let keys = state.keys().range(&range).filter(|stored| is_first(&stored.key));
        bytes += keys.map(|stored| stored.size_bytes()).sum::<u64>();
    }
    bytes
}
