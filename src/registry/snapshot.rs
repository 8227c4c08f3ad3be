//! Converts a state to a sequence of snapshot items and back.
//!
//! The order is canonical: the format (omitted for format 1), the counters and settings, leases by id, instances by
//! key, fences by key, remembered requests oldest first. Equal states have equal sequences, so nodes can compare hashes
//! of them. Everything that can be derived from the items is left out: summaries, the instances of each lease, and the
//! heap of deadlines.
//!
//! Snapshots come from disk and from other nodes, so restoring rejects any sequence that a state machine couldn't have
//! written.

use std::{iter, sync::Arc};

use super::{
    FirstOutcome, Format, RememberedRequest, Settings, State,
    fences::{self, Fence},
    leases::Lease,
    leases::LeaseKeys,
    leases::Leases,
};
use crate::model::{Incarnation, Instance, InstanceKey, LeaseId, LeaseTime, Revision, Ttl};

/// A snapshot whose items contradict each other.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid snapshot: {0}")]
pub struct InvalidSnapshot(pub String);

/// The highest revision that is accepted. A registry with a million revisions per second would take more than 100,000
/// years to reach it. The limit leaves headroom below the API's `int64` maximum.
const REVISION_MAX: Revision = Revision(1 << 62);

/// An item of a snapshot. The variants are in the canonical order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotItem {
    /// The format of all other items. Omitted for format 1.
    Format(Format),
    /// The state's counters and settings.
    State {
        /// The registry's revision.
        revision: Revision,
        /// Lease time.
        clock: LeaseTime,
        /// The next lease id to assign.
        next_lease_id: LeaseId,
        /// The replicated settings.
        settings: Settings,
    },
    /// A lease.
    Lease {
        /// The lease's id.
        lease_id: LeaseId,
        /// The lease's TTL.
        ttl: Ttl,
        /// True if the lease belongs to a single instance and is removed with it.
        own: bool,
        /// The lease time after which the lease may expire.
        deadline: LeaseTime,
    },
    /// An instance record.
    Instance(Arc<Instance>),
    /// A tombstone that rejects stale incarnations of a removed instance.
    Fence {
        /// The key that is fenced.
        key: InstanceKey,
        /// The highest incarnation that is rejected.
        incarnation: Incarnation,
        /// The lease time after which the fence expires.
        until: LeaseTime,
    },
    /// A recent request and its outcome.
    Request(RememberedRequest),
}

impl State {
    /// Returns the items of the state, in canonical order.
    #[must_use]
    pub fn items(&self) -> Box<dyn Iterator<Item = SnapshotItem> + Send + '_> {
        let format = (self.format.number > Format::FIRST).then(|| SnapshotItem::Format(self.format.clone()));
        let state = SnapshotItem::State {
            revision: self.revision,
            clock: self.clock,
            next_lease_id: self.leases.next_id(),
            settings: self.settings.clone(),
        };
        let lease = |(lease_id, keys, lease): (LeaseId, &LeaseKeys, &Lease)| SnapshotItem::Lease {
            lease_id,
            ttl: lease.ttl,
            own: matches!(keys, LeaseKeys::Own(_)),
            deadline: lease.deadline,
        };
        let fence = |(key, fence): (&InstanceKey, &Fence)| SnapshotItem::Fence {
            key: key.clone(),
            incarnation: fence.incarnation,
            until: fence.until,
        };
        Box::new(
            format
                .into_iter()
                .chain(iter::once(state))
                .chain(self.leases.after(None).map(lease))
                .chain(self.instances.values().cloned().map(SnapshotItem::Instance))
                .chain(self.fences.iter().map(fence))
                .chain(self.requests.iter().cloned().map(SnapshotItem::Request)),
        )
    }

    /// Restores a state from items in canonical order. Fails with [`InvalidSnapshot`] if they are inconsistent.
    pub fn from_items<E>(mut items: impl Iterator<Item = Result<SnapshotItem, E>>) -> Result<Self, E>
    where
        E: From<InvalidSnapshot>,
    {
        let mut first = items.next().transpose()?;
        let mut format = Format::default();
        if let Some(SnapshotItem::Format(current)) = first {
            ensure(current.number > Format::FIRST, || {
                "unexpected format item for the initial format".into()
            })?;
            format = current;
            first = items.next().transpose()?;
        }
        let mut builder = match first {
            Some(SnapshotItem::State {
                revision,
                clock,
                next_lease_id,
                settings,
            }) => StateBuilder::new(format, revision, clock, next_lease_id, settings)?,
            Some(_) => return Err(InvalidSnapshot("missing state item".into()).into()),
            None => return Err(InvalidSnapshot("no items".into()).into()),
        };
        for item in items {
            builder.add(item?)?;
        }
        Ok(builder.finish()?)
    }
}

/// A lease whose instances haven't all been restored yet.
struct PendingLease {
    ttl: Ttl,
    deadline: LeaseTime,
    /// `None` for a dedicated lease (`own_lease`) whose instance hasn't been restored yet.
    keys: Option<LeaseKeys>,
}

/// A state that is being restored.
struct StateBuilder {
    state: State,
    /// `lease_ids[i]` is the id of `leases[i]`. The ids are stored separately for fast binary search.
    lease_ids: Vec<LeaseId>,
    leases: Vec<PendingLease>,
    last_instance: Option<InstanceKey>,
    last_fence: Option<InstanceKey>,
    request_ids: Vec<u128>,
}

fn ensure(condition: bool, message: impl FnOnce() -> String) -> Result<(), InvalidSnapshot> {
    if condition {
        Ok(())
    } else {
        Err(InvalidSnapshot(message()))
    }
}

impl StateBuilder {
    fn new(
        format: Format,
        revision: Revision,
        clock: LeaseTime,
        next_lease_id: LeaseId,
        settings: Settings,
    ) -> Result<Self, InvalidSnapshot> {
        let in_range = next_lease_id >= LeaseId(1) && next_lease_id <= LeaseId::FIRST_CALLER_CHOSEN;
        ensure(in_range, || format!("invalid next lease id {next_lease_id}"))?;
        ensure(revision <= REVISION_MAX, || format!("revision {revision} is too large"))?;
        let allowed = settings.format_max == 0 || format.number <= settings.format_max;
        ensure(allowed, || format!("format {} exceeds format_max", format.number))?;
        let state = State {
            revision,
            clock,
            format,
            settings,
            leases: Leases::with_next_id(next_lease_id),
            ..State::default()
        };
        Ok(Self {
            state,
            lease_ids: Vec::new(),
            leases: Vec::new(),
            last_instance: None,
            last_fence: None,
            request_ids: Vec::new(),
        })
    }

    fn add(&mut self, item: SnapshotItem) -> Result<(), InvalidSnapshot> {
        let in_order = self.state.requests.len() == 0 || matches!(item, SnapshotItem::Request(_));
        ensure(in_order, || "unexpected item after the request items".into())?;
        match item {
            SnapshotItem::Format(_) => Err(InvalidSnapshot("format item is out of order".into())),
            SnapshotItem::State { .. } => Err(InvalidSnapshot("duplicate state item".into())),
            SnapshotItem::Lease {
                lease_id,
                ttl,
                own,
                deadline,
            } => self.add_lease(lease_id, ttl, own, deadline),
            SnapshotItem::Instance(instance) => self.add_instance(instance),
            SnapshotItem::Fence {
                key,
                incarnation,
                until,
            } => self.add_fence(key, incarnation, until),
            SnapshotItem::Request(request) => self.add_request(request),
        }
    }

    fn add_lease(
        &mut self,
        lease_id: LeaseId,
        ttl: Ttl,
        own: bool,
        deadline: LeaseTime,
    ) -> Result<(), InvalidSnapshot> {
        let in_order = self.last_instance.is_none()
            && self.last_fence.is_none()
            && self.lease_ids.last().is_none_or(|last| *last < lease_id);
        ensure(in_order, || format!("lease {lease_id} is out of order"))?;
        let assigned = lease_id >= LeaseId(1) && lease_id < self.state.leases.next_id();
        ensure(assigned || (!own && lease_id.is_caller_chosen()), || {
            format!("lease {lease_id} was never assigned")
        })?;
        let max_deadline = self.state.clock.after(ttl.as_duration());
        ensure(deadline <= max_deadline, || {
            format!("the deadline of lease {lease_id} is more than one TTL ahead")
        })?;
        self.lease_ids.push(lease_id);
        let keys = (!own).then(|| LeaseKeys::Shared(Arc::default()));
        self.leases.push(PendingLease { ttl, deadline, keys });
        Ok(())
    }

    fn add_instance(&mut self, mut instance: Arc<Instance>) -> Result<(), InvalidSnapshot> {
        let key = instance.key();
        let in_order = self.last_fence.is_none() && self.last_instance.as_ref().is_none_or(|last| last < key);
        ensure(in_order, || format!("instance {key} is out of order"))?;
        let (create_revision, mod_revision) = (instance.create_revision, instance.mod_revision);
        let revisions_valid =
            Revision(1) <= create_revision && create_revision <= mod_revision && mod_revision <= self.state.revision;
        ensure(revisions_valid, || {
            format!(
                "instance {key} has create_revision {create_revision} and mod_revision {mod_revision} at revision {}",
                self.state.revision
            )
        })?;
        let key = self.state.summaries.intern_after(key, self.last_instance.as_ref());
        if let Some((lease_id, ttl)) = instance.lease {
            let Some(lease) = self.find_lease(lease_id) else {
                return Err(InvalidSnapshot(format!(
                    "instance {key} refers to lease {lease_id}, which doesn't exist"
                )));
            };
            ensure(lease.ttl == ttl, || {
                format!("instance {key} and its lease {lease_id} have different TTLs")
            })?;
            match &mut lease.keys {
                None => lease.keys = Some(LeaseKeys::Own(key.clone())),
                Some(LeaseKeys::Shared(keys)) => drop(Arc::make_mut(keys).insert(key.clone())),
                Some(LeaseKeys::Own(_)) => {
                    return Err(InvalidSnapshot(format!(
                        "dedicated lease {lease_id} has multiple instances"
                    )));
                }
            }
        }
        self.last_instance = Some(key.clone());
        // Use the interned key if the record is uniquely owned, as it is after decoding.
        if let Some(instance) = Arc::get_mut(&mut instance) {
            instance.spec.key = key;
        }
        self.state.put(&instance);
        Ok(())
    }

    fn find_lease(&mut self, id: LeaseId) -> Option<&mut PendingLease> {
        // Ids are assigned in sequence, so try the position that the lease has if none before it was removed.
        let guess = usize::try_from(id.0.checked_sub(self.lease_ids.first()?.0)?).ok();
        let guess = guess.filter(|index| self.lease_ids.get(*index) == Some(&id));
        let index = guess.or_else(|| self.lease_ids.binary_search(&id).ok())?;
        self.leases.get_mut(index)
    }

    fn add_fence(
        &mut self,
        key: InstanceKey,
        incarnation: Incarnation,
        until: LeaseTime,
    ) -> Result<(), InvalidSnapshot> {
        let in_order = self.last_fence.as_ref().is_none_or(|last| *last < key);
        ensure(in_order, || format!("fence for {key} is out of order"))?;
        ensure(self.state.instance(&key).is_none(), || {
            format!("{key} has both a record and a fence")
        })?;
        ensure(until <= self.state.clock.after(fences::FENCE_TTL), || {
            format!("fence for {key} exceeds the maximum lifetime")
        })?;
        self.state.fences.insert(key.clone(), Fence { incarnation, until });
        let within_limit =
            u64::try_from(self.state.fences.len()).is_ok_and(|len| len <= self.state.settings.max_fences);
        ensure(within_limit, || {
            format!("more than {} fences", self.state.settings.max_fences)
        })?;
        self.last_fence = Some(key);
        Ok(())
    }

    fn add_request(&mut self, mut request: RememberedRequest) -> Result<(), InvalidSnapshot> {
        let last = self.state.requests.newest();
        let in_order = last.is_none_or(|last| last.applied_at <= request.applied_at);
        ensure(in_order && request.applied_at <= self.state.clock, || {
            format!("request {:?} is out of order", request.id)
        })?;
        self.request_ids.push(u128::from_ne_bytes(request.id.0));
        // The registry usually still has the same record, so share its allocation.
        if let FirstOutcome::Updated {
            instance: Some(instance),
            ..
        } = &mut request.outcome
            && let Some(current) = self.state.instance(instance.key())
            && current == instance
        {
            *instance = Arc::clone(current);
        }
        self.state.requests.push(request);
        Ok(())
    }

    fn finish(mut self) -> Result<State, InvalidSnapshot> {
        for (lease_id, lease) in self.lease_ids.into_iter().zip(self.leases) {
            let empty = || InvalidSnapshot(format!("dedicated lease {lease_id} has no instance"));
            let keys = lease.keys.ok_or_else(empty)?;
            self.state.leases.insert(lease_id, keys, lease.ttl, lease.deadline);
        }
        self.request_ids.sort_unstable();
        ensure(self.request_ids.is_sorted_by(|a, b| a < b), || {
            "duplicate request id".into()
        })?;
        Ok(self.state)
    }
}

#[cfg(test)]
mod tests;
