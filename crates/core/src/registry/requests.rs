//! Deduplicates writes by request id. A retry changes nothing and receives the outcome of the first attempt.

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock},
};

use imbl::Vector;

use super::{Command, CommandReply, Outcome, RegisterEffect, Rejection, Request, State, limits::DEDUP_RETENTION};
use crate::model::{Instance, InstanceSpec, LeaseId, LeaseTime, Marks, RequestId, Revision, RuleKind, Ttl};

/// The total size limit for instance records and ZooKeeper's results in the deduplication table. Beyond the limit, the
/// oldest are evicted, but their requests are still deduplicated.
pub(super) const CACHED_RECORDS_MAX_BYTES: u64 = 64 << 20;
/// The typical size of a deduplication entry in a snapshot, excluding its instance record.
const DEDUP_ENTRY_BYTES: u64 = 64;
/// The size with which the result of one ZooKeeper operation counts as a cached record.
const NODE_RESULT_BYTES: u64 = 128;

/// An entry in the deduplication table: an applied request and its outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DedupEntry {
    pub id: RequestId,
    pub checksum: u32,
    /// The time on the replicated clock when the first attempt was applied.
    pub applied_at: LeaseTime,
    /// The registry's revision after the first attempt.
    pub revision: Revision,
    pub outcome: CachedOutcome,
}

/// The cached outcome of a request. To save memory, it omits any data that can be taken from the retried request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CachedOutcome {
    /// A successful Register. Holds all fields of the [`Instance`] except for the spec, which is taken from the retried
    /// request.
    Registered {
        effect: RegisterEffect,
        lease: Option<(LeaseId, Ttl)>,
        drained: bool,
        rule: Option<RuleKind>,
        share: u8,
        operator_weight: Option<u32>,
        owner_weight: Option<u32>,
        create_revision: Revision,
        mod_revision: Revision,
        registered_at_ms: u64,
        updated_at_ms: u64,
    },
    /// A successful Update.
    Updated {
        /// The record after the Update, or `None` if it was dropped to save memory. A retry then receives the current
        /// record, if the instance still exists.
        instance: Option<Arc<Instance>>,
        changed: bool,
    },
    Other(Result<Outcome, Rejection>),
}

/// The deduplication table, oldest request first.
#[derive(Clone, Debug, Default)]
pub(super) struct DedupTable {
    entries: Vector<DedupEntry>,
    /// The total size of the instance records that are cached in `entries`.
    record_bytes: u64,
    /// The sequence number of the oldest entry that may still hold an instance record. Record eviction resumes here.
    first_record_seq: u64,
    /// The sequence number of `entries[0]`, which equals the number of evicted entries.
    pub(super) first_seq: u64,
}

/// Maps request ids to their sequence numbers in the [`DedupTable`]. The index can be rebuilt from the table, so it
/// isn't replicated. Request ids are already SHA-256 hashes, so a fast hash function with a random seed is enough.
#[derive(Debug, Default)]
pub(super) struct DedupIndex(pub(super) HashMap<RequestId, u64, foldhash::fast::RandomState>);

impl DedupTable {
    pub(super) fn iter(&self) -> impl Iterator<Item = &DedupEntry> {
        self.entries.iter()
    }

    pub(super) fn newest(&self) -> Option<&DedupEntry> {
        self.entries.back()
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn push(&mut self, request: DedupEntry) {
        self.record_bytes += request.record_bytes();
        self.entries.push_back(request);
    }

    /// Evicts expired entries, and then the oldest entries until at most `limit` remain. Also trims the cached instance
    /// records to [`CACHED_RECORDS_MAX_BYTES`].
    pub(super) fn evict(&mut self, index: &mut DedupIndex, clock: LeaseTime, limit: u64) {
        while let Some(oldest) = self.entries.front() {
            let expired = oldest.applied_at.after(DEDUP_RETENTION) < clock;
            if !expired && self.entries.len() as u64 <= limit {
                break;
            }
            self.record_bytes -= oldest.record_bytes();
            index.0.remove(&oldest.id);
            self.entries.pop_front();
            self.first_seq += 1;
        }
        self.evict_records(CACHED_RECORDS_MAX_BYTES);
    }

    fn evict_records(&mut self, limit: u64) {
        self.first_record_seq = self.first_record_seq.max(self.first_seq);
        while self.record_bytes > limit {
            let offset = usize::try_from(self.first_record_seq - self.first_seq).expect("offset fits in usize");
            let Some(request) = self.entries.get_mut(offset) else {
                return;
            };
            self.record_bytes -= request.record_bytes();
            match &mut request.outcome {
                CachedOutcome::Updated { instance, .. } => *instance = None,
                CachedOutcome::Other(Ok(Outcome::Zookeeper { results, .. })) => *results = Vec::new(),
                _ => {}
            }
            self.first_record_seq += 1;
        }
    }
}

impl State {
    /// Estimates the size of the deduplication table in a snapshot.
    pub fn dedup_bytes(&self) -> u64 {
        self.requests.record_bytes + self.requests.len() as u64 * DEDUP_ENTRY_BYTES
    }

    /// Returns the time on the replicated clock at which the newest deduplication entry expires, or `None` if the table
    /// is empty.
    pub fn dedup_expires_at(&self) -> Option<LeaseTime> {
        Some(self.requests.newest()?.applied_at.after(DEDUP_RETENTION))
    }
}

impl DedupIndex {
    pub(super) fn from_table(requests: &DedupTable) -> Self {
        let entries = requests.entries.iter().zip(requests.first_seq..);
        Self(entries.map(|(request, seq)| (request.id, seq)).collect())
    }

    pub(super) fn find<'a>(&self, requests: &'a DedupTable, id: RequestId) -> Option<&'a DedupEntry> {
        let offset = self.0.get(&id)? - requests.first_seq;
        requests.entries.get(usize::try_from(offset).ok()?)
    }
}

impl DedupEntry {
    pub(super) fn new(id: RequestId, checksum: u32, applied_at: LeaseTime, reply: &CommandReply) -> Self {
        let outcome = match &reply.result {
            Ok(Outcome::Registered { instance, effect }) => CachedOutcome::Registered {
                effect: *effect,
                lease: instance.lease,
                drained: instance.marks.drained,
                rule: instance.marks.rule,
                share: instance.marks.share,
                operator_weight: instance.marks.owner_weight.map(|_| instance.spec.weight),
                owner_weight: instance.marks.owner_weight,
                create_revision: instance.create_revision,
                mod_revision: instance.mod_revision,
                registered_at_ms: instance.registered_at_ms,
                updated_at_ms: instance.updated_at_ms,
            },
            Ok(Outcome::Updated { instance, changed }) => CachedOutcome::Updated {
                instance: instance.clone(),
                changed: *changed,
            },
            other => CachedOutcome::Other(other.clone()),
        };
        Self {
            id,
            checksum,
            applied_at,
            revision: reply.revision,
            outcome,
        }
    }

    /// Rebuilds the original reply. Returns `None` if `request` reuses the id for a different command.
    pub(super) fn reply(&self, request: &Request, state: &State) -> Option<CommandReply> {
        if request.checksum != self.checksum {
            return None;
        }
        let result = match (&self.outcome, &request.command) {
            (CachedOutcome::Other(result), _) => result.clone(),
            (
                CachedOutcome::Registered {
                    effect,
                    lease,
                    drained,
                    rule,
                    share,
                    operator_weight,
                    owner_weight,
                    create_revision,
                    mod_revision,
                    registered_at_ms,
                    updated_at_ms,
                },
                Command::Register(register),
            ) => Ok(Outcome::Registered {
                effect: *effect,
                instance: Arc::new(Instance {
                    spec: InstanceSpec {
                        weight: operator_weight.unwrap_or(register.instance.weight),
                        ..register.instance.clone()
                    },
                    lease: *lease,
                    marks: Marks {
                        drained: *drained,
                        kept: false,
                        rule: *rule,
                        share: *share,
                        owner_weight: *owner_weight,
                    },
                    create_revision: *create_revision,
                    mod_revision: *mod_revision,
                    registered_at_ms: *registered_at_ms,
                    updated_at_ms: *updated_at_ms,
                    encoded: OnceLock::new(),
                }),
            }),
            // A client can forge the checksum, so compare the keys too. Otherwise, the reply could leak a record that
            // the caller isn't authorized to read.
            (CachedOutcome::Updated { instance, changed }, Command::Update(update))
                if instance.as_ref().is_none_or(|it| *it.key() == update.key) =>
            {
                Ok(Outcome::Updated {
                    instance: instance.as_ref().or_else(|| state.instance(&update.key)).cloned(),
                    changed: *changed,
                })
            }
            (CachedOutcome::Registered { .. } | CachedOutcome::Updated { .. }, _) => return None,
        };
        Some(CommandReply {
            revision: self.revision,
            result,
        })
    }

    fn record_bytes(&self) -> u64 {
        match &self.outcome {
            CachedOutcome::Updated {
                instance: Some(instance),
                ..
            } => instance.spec.encoded_bytes() as u64,
            CachedOutcome::Other(Ok(Outcome::Zookeeper { results, .. })) => results.len() as u64 * NODE_RESULT_BYTES,
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{LeaseMode, Revision, limits::REMEMBERED_REQUESTS_MAX_DEFAULT},
        registry::{
            Entry, Format, Register, Registry, Update,
            fixture::{RegistryHarness, dedicated_lease, deregister, key, spec, ttl, update},
        },
    };

    fn request(id: &str, command: Command) -> Request {
        Request {
            id: Some(RequestId::from_text(id)),
            checksum: 7,
            ..command.into()
        }
    }

    fn register(text: &str) -> Command {
        Command::Register(Register {
            instance: spec(text),
            lease_mode: dedicated_lease(5),
            expected_mod_revision: None,
        })
    }

    #[test]
    fn retry_returns_first_outcome_and_changes_nothing() {
        let mut harness = RegistryHarness::default();
        let first = harness.request(request("r1", register("api/a")));
        harness.run(Command::Deregister(deregister("api/a", 0))).unwrap();
        let retry = harness.request(request("r1", register("api/a")));
        assert_eq!(retry, first);
        assert!(matches!(
            first.result,
            Ok(Outcome::Registered {
                effect: RegisterEffect::Created,
                ..
            })
        ));
        assert_eq!(harness.instance("api/a"), None);
        assert_eq!(harness.revision(), Revision(2));
    }

    #[test]
    fn retried_register_renews_its_lease() {
        let mut harness = RegistryHarness::default();
        harness.request(request("r1", register("api/a"))).result.unwrap();
        harness.now_ms = 4_000;
        harness.request(request("r1", register("api/a"))).result.unwrap();
        assert!(harness.advance_to(9_000).is_empty());
        assert_eq!(harness.advance_to(9_001), [key("api/a")]);
        // A retry that arrives after the lease has expired must not recreate the instance.
        harness.request(request("r1", register("api/a"))).result.unwrap();
        assert_eq!(harness.instance("api/a"), None);
    }

    #[test]
    fn forged_checksum_cannot_access_other_instances_or_leases() {
        let mut harness = RegistryHarness::default();
        harness.register(spec("api/a"), dedicated_lease(9)).unwrap();
        harness
            .request(request("r1", Command::Update(update("api/a"))))
            .result
            .unwrap();
        harness
            .request(request("r1", Command::Update(update("web/a"))))
            .result
            .unwrap_err();

        let (lease_id, ttl) = (LeaseId::FIRST_CALLER_CHOSEN, ttl(5));
        let grant = |lease_id| request("r2", Command::GrantLease { lease_id, ttl });
        harness.request(grant(Some(lease_id))).result.unwrap();
        harness.register(spec("web/b"), LeaseMode::Shared { lease_id }).unwrap();
        harness.now_ms = 4_000;
        harness.request(grant(None)).result.unwrap();
        assert_eq!(harness.advance_to(5_001), [key("web/b")]);
    }

    #[test]
    fn only_updates_cache_the_record() {
        let mut harness = RegistryHarness::default();
        let bytes = |harness: &RegistryHarness| harness.registry.state().requests.record_bytes;
        harness.request(request("r1", register("api/a"))).result.unwrap();
        assert_eq!(bytes(&harness), 0);
        // Even a no-op Update caches a copy of the record.
        for id in ["r2", "r3"] {
            harness
                .request(request(id, Command::Update(update("api/a"))))
                .result
                .unwrap();
        }
        let record = harness.instance("api/a").unwrap().spec.encoded_bytes() as u64;
        assert_eq!(bytes(&harness), 2 * record);
    }

    #[test]
    fn update_is_deduplicated_after_record_eviction() {
        let mut harness = RegistryHarness::default();
        harness.register(spec("api/a"), dedicated_lease(5)).unwrap();
        let drain = || {
            Command::Update(Update {
                weight: Some(0),
                ..update("api/a")
            })
        };
        let restore_weight = Command::Update(Update {
            weight: Some(9),
            ..update("api/a")
        });
        harness.request(request("r1", drain())).result.unwrap();
        harness.request(request("r2", restore_weight)).result.unwrap();
        let mut state = harness.registry.state().clone();
        let limit = state.requests.record_bytes / 2;
        state.requests.evict_records(limit);
        assert_eq!(state.requests.record_bytes, limit);
        harness.registry = Registry::from_state(state);
        let retry = harness.request(request("r1", drain())).result.unwrap();
        let weight = |outcome| match outcome {
            Outcome::Updated {
                instance,
                changed: true,
            } => instance.map(|instance| instance.spec.weight),
            other => panic!("{other:?}"),
        };
        assert_eq!(weight(retry), Some(9));
        assert_eq!(harness.revision(), Revision(3));
        harness.run(Command::Deregister(deregister("api/a", 0))).unwrap();
        let retry = harness.request(request("r1", drain())).result.unwrap();
        assert_eq!(weight(retry), None, "the retry of an applied update must succeed");
    }

    #[test]
    fn retry_in_the_same_entry_is_deduplicated() {
        let mut harness = RegistryHarness::default();
        let attempt = || request("r1", register("api/a"));
        let applied = harness.apply_requests(&[], vec![attempt(), attempt()]);
        assert_eq!(applied.replies[0], applied.replies[1]);
        assert_eq!(applied.changes.len(), 1);
    }

    #[test]
    fn retry_returns_cached_rejection() {
        let mut harness = RegistryHarness::default();
        let drain = || request("r1", Command::Update(update("api/a")));
        assert_eq!(
            harness.request(drain()).result,
            Err(Rejection::InstanceNotFound(key("api/a")))
        );
        harness.register(spec("api/a"), dedicated_lease(5)).unwrap();
        assert_eq!(
            harness.request(drain()).result,
            Err(Rejection::InstanceNotFound(key("api/a")))
        );
    }

    #[test]
    fn reused_id_is_rejected() {
        let mut harness = RegistryHarness::default();
        harness.request(request("r1", register("api/a"))).result.unwrap();
        let reply = harness.request(Request {
            checksum: 8,
            ..request("r1", register("api/b"))
        });
        assert!(matches!(reply.result, Err(Rejection::InvalidField { path, .. }) if path == "request_id"));
        assert_eq!(harness.revision(), Revision(1));
    }

    #[test]
    fn outcome_expires_after_retention_period() {
        let mut harness = RegistryHarness::default();
        let remove = || request("r1", Command::Deregister(deregister("api/a", 0)));
        harness.request(remove()).result.unwrap();
        harness
            .register(spec("api/a"), crate::model::LeaseMode::Permanent)
            .unwrap();
        harness.now_ms = 65_000;
        assert_eq!(
            harness.request(remove()).result,
            Ok(Outcome::Deregistered { existed: false })
        );
        harness.now_ms = 65_001;
        assert_eq!(
            harness.request(remove()).result,
            Ok(Outcome::Deregistered { existed: true })
        );
    }

    #[test]
    fn other_writes_evict_no_recent_outcome() {
        let mut harness = RegistryHarness::default();
        harness.apply(&[], vec![Command::SetFormat(Format::of_this_version(Format::FIFTH))]);
        let remove = |id: &str| request(id, Command::Deregister(deregister("api/a", 0)));
        harness.request(remove("first"));
        let others = (0..=REMEMBERED_REQUESTS_MAX_DEFAULT).map(|number| remove(&number.to_string()));
        harness.apply_requests(&[], others.collect());
        harness.register(spec("api/a"), LeaseMode::Permanent).unwrap();
        assert_eq!(
            harness.request(remove("first")).result,
            Ok(Outcome::Deregistered { existed: false })
        );
    }

    #[test]
    fn oldest_outcomes_are_evicted_beyond_the_limit() {
        let mut requests = DedupTable::default();
        let mut index = DedupIndex::default();
        for seq in 0..5 {
            requests.push(DedupEntry {
                id: RequestId([seq; 16]),
                checksum: 0,
                applied_at: LeaseTime(0),
                revision: Revision(0),
                outcome: CachedOutcome::Other(Ok(Outcome::Deregistered { existed: false })),
            });
        }
        requests.evict(&mut index, LeaseTime(0), 3);
        let remaining: Vec<_> = requests.iter().map(|request| request.id.0[0]).collect();
        assert_eq!(remaining, [2, 3, 4]);
        let index = DedupIndex::from_table(&requests);
        assert_eq!(index.find(&requests, RequestId([1; 16])), None);
        assert!(index.find(&requests, RequestId([4; 16])).is_some());
    }

    #[test]
    fn restored_registry_deduplicates_retries() {
        let mut harness = RegistryHarness::default();
        let first = harness.request(request("r1", register("api/a")));
        let mut restored = Registry::from_state(harness.registry.state().clone());
        let applied = restored.apply(&Entry {
            requests: vec![request("r1", register("api/a"))],
            ..Entry::default()
        });
        assert_eq!(applied.replies, [first]);
        assert_eq!(
            restored.state().settings().max_remembered_requests,
            REMEMBERED_REQUESTS_MAX_DEFAULT
        );
    }
}
