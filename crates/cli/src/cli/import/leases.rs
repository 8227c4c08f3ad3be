//! Copies the source's leases, and keeps them and the leases of copied instances alive in Roster.
//!
//! The import never revokes a lease. When a client moves over, its lease expires at the source, which looks just like
//! the client's death. The import then stops renewing the copy, which lives on only if the client renews it.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use futures_util::{StreamExt as _, TryStreamExt as _, future::join_all, stream};
use parking_lot::Mutex;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{
    journal::{Journal, Kind},
    owners::Owners,
    source::{Lease, Source},
    target::Target,
    verdict::Entry,
};
use crate::{
    cli::failure::Failure,
    model::limits::{LONG_TTL_MAX_MS, RENEWAL_IDS_MAX},
    mount::etcd::lease_from_etcd,
    wire::v1::renew_result::Outcome,
};

const TICK: Duration = Duration::from_millis(200);
const CONCURRENT_CALLS: usize = 32;
/// Limits the load of many leases. A late read only makes a revocation look like an expiry.
const CHECKS_PER_TICK: usize = 40;
/// The usual longest time between two reads of a lease at the source.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// A lease with a longer TTL is only renewed after its owner has renewed it, because many of those are meant to expire.
const SHORT_TTL_MAX: Duration = Duration::from_secs(60);
const TTL_MAX: Duration = Duration::from_millis(LONG_TTL_MAX_MS);
/// The TTL for a lease that ended before its keys were copied. Their deletion follows, but watchers should see them.
const ENDED_TTL: Duration = Duration::from_secs(10);
/// The number of ticks to wait for a lease in its last second to be renewed or removed.
const LAST_SECOND_TICKS: usize = 10;
/// The deadline of a lease that is known not to have ended because its owner moved.
const NEVER: u64 = u64::MAX;

/// All ids are those of etcd's API.
pub(super) struct Leases {
    source: Arc<dyn Source>,
    target: Target,
    is_dry_run: bool,
    state: Mutex<State>,
    owners: Owners,
}

#[derive(Default)]
struct State {
    held: BTreeMap<i64, Held>,
    /// See [`Journal::deadlines`].
    deadlines: BTreeMap<i64, u64>,
    /// The leases that can't be copied, each with the reason.
    rejected: BTreeMap<i64, String>,
    has_lapsed: bool,
}

/// A lease that the import keeps alive.
struct Held {
    ttl: Duration,
    /// The earliest time at which it can expire in Roster.
    expires_at: Instant,
    /// The same for the source, or `None` if that is unknown.
    source_expires_at: Option<Instant>,
    /// The time at which to read it at the source, or `None` for the lease of an instance.
    check_at: Option<Instant>,
    /// True if a client has revoked it in Roster, so that it must not be granted again.
    is_revoked: bool,
    /// True if its owner seems to have stopped renewing it at the source.
    is_overdue: bool,
}

impl Held {
    fn needs_renewal(&self, now: Instant, is_last: bool) -> bool {
        match self.source_expires_at {
            _ if self.is_revoked => false,
            // If the read is late, the owner may have renewed it.
            Some(at_source) if self.ttl > SHORT_TTL_MAX => {
                at_source > self.expires_at
                    || (self.expires_at < now + CHECK_INTERVAL_MAX
                        && self.check_at.is_some_and(|at| at + CHECK_INTERVAL_MAX < now))
            }
            _ => is_last || self.expires_at < now + self.ttl * 3 / 4,
        }
    }
}

impl Leases {
    pub(super) fn new(source: Arc<dyn Source>, target: Target, journal: &Journal, is_dry_run: bool) -> Self {
        let state = Mutex::new(State {
            deadlines: journal.deadlines().clone(),
            ..State::default()
        });
        Self {
            source,
            target,
            is_dry_run,
            state,
            owners: Owners::default(),
        }
    }

    /// Renews leases until the result is dropped. There are two tasks, so that a slow source delays no renewal.
    pub(super) fn keep_alive(self: &Arc<Self>) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        let leases = Arc::clone(self);
        tasks.spawn(async move {
            loop {
                // The next tick tries again, and notices if a lease has lapsed.
                leases.renew(false).await.ok();
                sleep(TICK).await;
            }
        });
        let leases = Arc::clone(self);
        tasks.spawn(async move {
            loop {
                leases.check_source().await;
                sleep(TICK).await;
            }
        });
        tasks
    }

    /// Grants those of the source's leases that Roster lacks, and starts renewing them. Without `overwrite`, that
    /// excludes the copies that a client has revoked: their keys would take back locks that others hold by now.
    pub(super) async fn copy(
        &self,
        ids: impl IntoIterator<Item = i64>,
        journal: &mut Journal,
        overwrite: bool,
    ) -> Result<(), Failure> {
        let mut ids = BTreeSet::from_iter(ids);
        ids.retain(|id| !self.state.lock().held.contains_key(id));
        let mut missing = BTreeMap::new();
        let mut results = stream::iter(ids)
            .map(|id| self.adopt(id))
            .buffer_unordered(CONCURRENT_CALLS);
        while let Some(lease) = results.try_next().await? {
            missing.extend(lease);
        }
        missing.retain(|id, lease| overwrite || !lease.is_some_and(|lease| self.note_revocation(*id, lease, journal)));
        if missing.is_empty() {
            return Ok(());
        }
        // Earlier copies of the keys have expired with their lease. Forget them, or they would look deleted on purpose.
        let expired = journal
            .entries(Kind::Key)
            .filter_map(|(key, entry)| missing.contains_key(&entry.copied?.lease).then_some(key).cloned());
        for key in Vec::from_iter(expired) {
            journal.set(Kind::Key, &key, None);
        }
        journal.flush()?;
        let ids = Vec::from_iter(missing.keys().copied());
        let grants = stream::iter(missing).map(|(id, lease)| self.grant(id, lease));
        grants.buffer_unordered(CONCURRENT_CALLS).try_collect::<()>().await?;
        // Without them, a run after a crash couldn't tell a revocation at the source from an expiry.
        let state = self.state.lock();
        let deadlines = ids.iter().filter_map(|id| Some((*id, *state.deadlines.get(id)?)));
        journal.add_deadlines(deadlines.collect());
        Ok(())
    }

    /// Returns true, and remembers it, if the copy of a lease has ended before it could expire.
    fn note_revocation(&self, id: i64, lease: Lease, journal: &Journal) -> bool {
        // A copy is renewed after a quarter of its TTL, so it may end that much earlier than the source's lease.
        let margin = lease.ttl.min(SHORT_TTL_MAX).as_secs().div_ceil(4);
        let deadline = journal.deadlines().get(&id).filter(|deadline| **deadline != NEVER);
        let is_revoked = journal.entry(Kind::Lease, &id.to_be_bytes()).is_some()
            || deadline.is_some_and(|deadline| unix_seconds() + margin < *deadline);
        if is_revoked {
            self.hold(id, lease, Instant::now(), Duration::ZERO);
            self.state
                .lock()
                .held
                .entry(id)
                .and_modify(|held| held.is_revoked = true);
        }
        is_revoked
    }

    /// Starts renewing a lease if Roster has it. Returns its id and its state at the source if it must be granted.
    async fn adopt(&self, id: i64) -> Result<Option<(i64, Option<Lease>)>, Failure> {
        let asked_at = Instant::now();
        self.state.lock().rejected.remove(&id);
        let reason = match (self.read_source(id).await?, self.target.lease(id).await?) {
            _ if lease_from_etcd(id).is_none() => "Roster has no such lease ids",
            (Some(lease), _) if lease.ttl > TTL_MAX => "the lease's TTL exceeds 49 days",
            (lease, None) => return Ok(Some((id, lease))),
            (None, Some(_)) => return Ok(None),
            (Some(lease), Some(copy)) if lease.ttl.as_secs() == copy.granted_ttl.unsigned_abs() => {
                let remaining = Duration::from_secs(copy.ttl.try_into().unwrap_or(0)).min(lease.ttl);
                self.hold(id, lease, asked_at, remaining);
                return Ok(None);
            }
            (Some(_), Some(_)) => "Roster has a lease with the same id and another TTL",
        };
        self.state.lock().rejected.insert(id, reason.into());
        Ok(None)
    }

    async fn grant(&self, id: i64, lease: Option<Lease>) -> Result<(), Failure> {
        let sent_at = Instant::now();
        let ttl = lease.map_or(ENDED_TTL, |lease| lease.ttl);
        self.owners.expect(id, None);
        if !self.is_dry_run {
            self.target.grant(id, ttl.as_secs().cast_signed()).await?;
        }
        if let Some(lease) = lease {
            self.hold(id, lease, sent_at, ttl);
        } else {
            self.state.lock().deadlines.insert(id, NEVER);
        }
        Ok(())
    }

    fn hold(&self, id: i64, lease: Lease, since: Instant, remaining: Duration) {
        let held = Held {
            ttl: lease.ttl,
            expires_at: since + remaining,
            source_expires_at: Some(since + lease.remaining),
            check_at: Some(since + check_interval(lease.ttl)),
            is_revoked: false,
            is_overdue: false,
        };
        self.state.lock().held.insert(id, held);
    }

    /// Renews the lease of a copied instance for as long as that lease exists.
    pub(super) fn hold_for_instance(&self, id: i64, ttl: Duration) {
        self.state.lock().held.entry(id).or_insert(Held {
            ttl,
            expires_at: Instant::now(),
            source_expires_at: None,
            check_at: None,
            is_revoked: false,
            is_overdue: false,
        });
    }

    /// Notes that the import has deleted a key with this lease, so its owner hasn't moved.
    pub(super) fn note_deletion(&self, id: i64) {
        self.state.lock().deadlines.insert(id, NEVER);
    }

    /// Returns true if a lease has ended at the source, and not provably before its deadline.
    pub(super) async fn may_have_expired(&self, id: i64) -> Result<bool, Failure> {
        for _ in 0..LAST_SECOND_TICKS {
            match self.read_source(id).await? {
                None => return Ok(self.state.lock().deadlines.get(&id) != Some(&NEVER)),
                // One server may report the deletion of the keys while another still has the lease.
                Some(lease) if lease.remaining.is_zero() => sleep(TICK).await,
                Some(_) => break,
            }
        }
        Ok(false)
    }

    /// Reads a lease at the source, and stops renewing it if it has ended.
    pub(super) async fn read_source(&self, id: i64) -> Result<Option<Lease>, Failure> {
        let asked_at = Instant::now();
        let asked_at_unix = unix_seconds();
        let result = self.source.lease(id).await;
        let mut state = self.state.lock();
        if let Some(held) = state.held.get_mut(&id) {
            let lease = result.as_ref().ok().copied().flatten();
            held.source_expires_at = lease.map(|lease| asked_at + lease.remaining.min(held.ttl));
            held.is_overdue = lease.is_some_and(|lease| lease.remaining < lease.ttl / 2);
            held.check_at = Some(Instant::now() + check_interval(held.ttl));
        }
        let Some(lease) = result? else {
            state.held.remove(&id);
            if let Some(deadline) = state.deadlines.get_mut(&id).filter(|it| unix_seconds() < **it) {
                *deadline = NEVER;
            }
            return Ok(None);
        };
        state
            .deadlines
            .insert(id, asked_at_unix.saturating_add(lease.remaining.as_secs()));
        Ok(Some(lease))
    }

    async fn check_source(&self) {
        let now = Instant::now();
        let is_due = |(id, held): (&i64, &Held)| Some((held.check_at.filter(|at| *at < now)?, *id));
        let mut due = Vec::from_iter(self.state.lock().held.iter().filter_map(is_due));
        if due.len() > CHECKS_PER_TICK {
            due.select_nth_unstable(CHECKS_PER_TICK);
            due.truncate(CHECKS_PER_TICK);
        }
        // While the source is unavailable, its leases count as alive.
        let check = |(_, id)| async move { drop(self.read_source(id).await) };
        stream::iter(due).for_each_concurrent(CONCURRENT_CALLS, check).await;
    }

    /// Renews the leases that are due. The last renewal of an import leaves their owners a full TTL.
    pub(super) async fn renew(&self, is_last: bool) -> Result<(), Failure> {
        let sent_at = Instant::now();
        let due = self.select(|held| held.needs_renewal(sent_at, is_last));
        let is_overdue = |id: &i64| self.state.lock().held.get(id).is_some_and(|held| held.is_overdue);
        // The renewal will hide those of the owners.
        let overdue = Vec::from_iter(due.iter().copied().filter(is_overdue).take(CONCURRENT_CALLS));
        timeout(TICK, join_all(overdue.into_iter().map(|id| self.has_moved(id))))
            .await
            .ok();
        for ids in due.chunks(RENEWAL_IDS_MAX) {
            ids.iter().for_each(|id| self.owners.expect(*id, None));
            let roster_ids = ids.iter().map(|id| lease_from_etcd(*id).unwrap_or_default().as_i64());
            let response = self.target.client.renew(roster_ids.collect()).await?;
            let mut state = self.state.lock();
            for (id, result) in ids.iter().zip(response.results) {
                let Some(held) = state.held.get_mut(id) else { continue };
                match result.outcome() {
                    Outcome::Renewed => {
                        held.expires_at = sent_at + held.ttl;
                        self.owners.expect(*id, Some(Instant::now() + held.ttl));
                    }
                    Outcome::NotFound if held.check_at.is_some() && Instant::now() < held.expires_at => {
                        held.is_revoked = true;
                    }
                    Outcome::NotFound => {
                        state.held.remove(id);
                        state.has_lapsed = true;
                    }
                    Outcome::Unconfirmed | Outcome::Unspecified => {}
                }
            }
        }
        Ok(())
    }

    /// Returns true if a lease has expired in Roster since the last call, so that its keys must be copied again.
    pub(super) fn take_lapse(&self) -> bool {
        mem::take(&mut self.state.lock().has_lapsed)
    }

    pub(super) async fn has_moved(&self, id: i64) -> Result<bool, Failure> {
        Ok(self.owners.has_moved(&self.target.client, id).await?)
    }

    /// Records the leases that a client has revoked in Roster, for as long as the source has them.
    pub(super) fn save_revocations(&self, journal: &mut Journal) {
        let revoked = BTreeSet::from_iter(
            self.select(|held| held.is_revoked)
                .iter()
                .map(|id| id.to_be_bytes().to_vec()),
        );
        let saved = BTreeSet::from_iter(journal.entries(Kind::Lease).map(|(name, _)| name.clone()));
        for name in revoked.symmetric_difference(&saved) {
            journal.set(Kind::Lease, name, revoked.contains(name).then(Entry::default));
        }
    }

    /// Records the deadlines of the leases that are still in use, and forgets the others.
    pub(super) fn save(&self, journal: &mut Journal) {
        let mut used = BTreeSet::from_iter(self.select(|_| true));
        used.extend(
            journal
                .entries(Kind::Key)
                .filter_map(|(_, entry)| Some(entry.copied?.lease)),
        );
        self.save_revocations(journal);
        self.owners.retain(&used);
        let mut state = self.state.lock();
        state.deadlines.retain(|id, _| used.contains(id));
        journal.set_deadlines(state.deadlines.clone());
    }

    pub(super) fn rejection(&self, id: i64) -> Option<String> {
        self.state.lock().rejected.get(&id).cloned()
    }

    pub(super) fn take_rejections(&self) -> BTreeMap<i64, String> {
        mem::take(&mut self.state.lock().rejected)
    }

    /// Returns the number of the source's leases that are kept alive.
    pub(super) fn count(&self) -> usize {
        self.select(|held| held.check_at.is_some() && !held.is_revoked).len()
    }

    fn select(&self, predicate: impl Fn(&Held) -> bool) -> Vec<i64> {
        let state = self.state.lock();
        state
            .held
            .iter()
            .filter(|(_, held)| predicate(held))
            .map(|(id, _)| *id)
            .collect()
    }
}

fn check_interval(ttl: Duration) -> Duration {
    (ttl / 4).min(CHECK_INTERVAL_MAX)
}

fn unix_seconds() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}
