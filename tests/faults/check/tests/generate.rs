//! Generates correct histories, with the naive model (a simple reference implementation of the registry) acting as the
//! cluster. The histories include concurrent calls, lost responses, retries and watches.

use std::collections::{BTreeMap, VecDeque};

use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom as _};
use roster_core::{
    model::LeaseInfo,
    registry::{ApplyResult, Outcome, RenewalOutcome, Settings},
};

use crate::{
    history::{
        Call, CallResult, Change, Entry, History, LeaseMode, NodeLogEntry, Overview, Payload, Record, RenewOutcome,
        RenewResult, Reply, Request, Row, Run, RunNanos, Selector, Start, Step, StepKind, WatchStream,
    },
    replay::{ExpectedRecord, NaiveModel, decode_entry, reason_name, rejection_name},
};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const KEYS: [&str; 6] = [
    "default/api/1",
    "default/api/2",
    "default/web/1",
    "default/web/2",
    "default/web/3",
    "default/web-2/1",
];
/// The maximum number of open watches.
const MAX_WATCHES: usize = 8;
const NANOS_PER_MS: u64 = 1_000_000;
/// The interval at which an empty entry is appended to an idle log. These entries advance the clock that drives lease
/// expiry.
const TICK_INTERVAL_NS: u64 = 200 * NANOS_PER_MS;

/// A change that the model reported.
struct ModelChange {
    revision: i64,
    key: String,
    put: Option<Record>,
    existed: bool,
    reason: Option<&'static str>,
}

/// An in-flight call.
struct PendingCall {
    call: Call,
    /// The response, once the call has taken effect.
    answer: Option<CallResult>,
    /// True if the client has stopped waiting for the response.
    abandoned: bool,
}

struct ActiveWatch {
    stream: WatchStream,
    position: i64,
    view: BTreeMap<String, i64>,
}

struct Generator {
    rng: StdRng,
    now: RunNanos,
    model: NaiveModel,
    index: u64,
    term: u64,
    last_entry_at: RunNanos,
    revision: i64,
    /// The time, the revision, the records and the leases after each log entry.
    versions: Vec<(RunNanos, i64, Vec<Record>, Vec<LeaseInfo>)>,
    changes: Vec<ModelChange>,
    pending: Vec<PendingCall>,
    watches: VecDeque<ActiveWatch>,
    history: History,
    last_id: u64,
    incarnations: BTreeMap<&'static str, i64>,
    leases: Vec<i64>,
}

/// Returns a correct history. The same arguments always return the same history.
pub(super) fn generate(seed: u64, iterations: usize) -> History {
    let run = Run {
        harness: "generated".into(),
        seed,
        nodes: 3,
        replay: format!("generate({seed}, {iterations})"),
    };
    let mut generator = Generator {
        rng: StdRng::seed_from_u64(seed),
        now: 1,
        model: NaiveModel::new(Settings::default()),
        index: 0,
        term: 1,
        last_entry_at: 0,
        revision: 0,
        versions: vec![(0, 0, Vec::new(), Vec::new())],
        changes: Vec::new(),
        pending: Vec::new(),
        watches: VecDeque::new(),
        history: History::new(run),
        last_id: 1,
        incarnations: BTreeMap::new(),
        leases: Vec::new(),
    };
    generator.append_to_logs(&Payload::Membership(Default::default()));
    for _ in 0..iterations {
        generator.random_action();
    }
    generator.finish();
    generator.history
}

impl Generator {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn random_action(&mut self) {
        self.now += self.rng.random_range(0..20 * NANOS_PER_MS);
        match self.rng.random_range(0..100) {
            0..30 => {
                if self.pending.len() < 5 {
                    self.send_random_call();
                }
            }
            30..62 => self.execute_random_call(),
            62..80 => self.deliver_response(),
            80..82 => self.abandon_call(),
            82..84 => self.start_watch(),
            84..99 => self.advance_next_watch(),
            _ => {
                self.term += 1;
                self.append_to_logs(&Payload::Blank);
            }
        }
        if self.now >= self.last_entry_at + TICK_INTERVAL_NS {
            self.apply(Vec::new(), None);
        }
    }

    fn finish(&mut self) {
        while !self.pending.is_empty() {
            self.now += NANOS_PER_MS;
            self.execute_random_call();
            self.deliver_response();
            if self.rng.random_bool(0.1) {
                self.abandon_call();
            }
            // Some abandoned calls never reach the cluster.
            self.pending
                .retain(|pending| !pending.abandoned || self.rng.random_bool(0.5));
        }
        while let Some(watch) = self.watches.pop_front() {
            self.history.watches.push(watch.stream);
        }
    }

    /// Appends an entry to every node's log.
    fn append_to_logs(&mut self, payload: &Payload) {
        self.index += 1;
        for node in NODES {
            self.history.logs.push(NodeLogEntry {
                node: node.into(),
                index: self.index,
                term: self.term,
                payload: payload.clone(),
            });
        }
    }

    fn apply(&mut self, renewals: Vec<i64>, write: Option<&Call>) -> ApplyResult {
        self.last_entry_at = self.now;
        let entry = Entry {
            stamp_ns: self.now,
            renewals,
            commands: write.map(|call| call.request.clone()).into_iter().collect(),
            request_ids: write.and_then(|call| call.request_id.clone()).into_iter().collect(),
            ..Entry::default()
        };
        let applied = self.model.apply(&decode_entry(&entry).unwrap());
        self.append_to_logs(&Payload::Entry(entry));
        for change in &applied.changes {
            let record = |it: &std::sync::Arc<_>| ExpectedRecord::from_instance(it).record.clone();
            self.changes.push(ModelChange {
                revision: change.revision.as_i64(),
                key: change.key().to_string(),
                put: change.after.as_ref().map(record),
                existed: change.before.is_some(),
                reason: change.reason.map(reason_name),
            });
        }
        self.revision = applied.revision.as_i64();
        let records = self
            .model
            .records()
            .iter()
            .map(|it| ExpectedRecord::from_instance(it).record.clone())
            .collect();
        self.versions
            .push((self.now, self.revision, records, self.model.leases()));
        applied
    }

    fn send_random_call(&mut self) {
        let request = self.random_request();
        let id = self.next_id();
        let client = u32::try_from(id % 7).unwrap();
        let writes = !request.is_read() && !matches!(request, Request::Renew { .. });
        let request_id = (writes && self.rng.random_bool(0.6)).then(|| format!("r{id}"));
        self.start_attempt(id, 0, client, request, request_id);
    }

    fn start_attempt(&mut self, id: u64, attempt: u32, client: u32, request: Request, request_id: Option<String>) {
        let node = NODES.choose(&mut self.rng).map(|&node| node.to_owned());
        let call = Call {
            id,
            attempt,
            client,
            node,
            sent: self.now,
            ended: self.now,
            request_id,
            deadline_ns: 0,
            request,
            request_digest: 0,
            answer: CallResult::Unknown { reason: "LOST".into() },
        };
        self.pending.push(PendingCall {
            call,
            answer: None,
            abandoned: false,
        });
    }

    fn random_request(&mut self) -> Request {
        let key = *KEYS.choose(&mut self.rng).unwrap();
        let (mark, ttl_ms) = (format!("m{}", self.next_id()), 1_000);
        match self.rng.random_range(0..20) {
            0..6 => {
                let new = self.rng.random_bool(0.5);
                let latest = self.incarnations.entry(key).or_insert(1);
                *latest += i64::from(new);
                // Occasionally use the previous incarnation, as a stale process would.
                let incarnation = (*latest - i64::from(mark.ends_with('3'))).max(1);
                let hold = match self.leases.choose(&mut self.rng) {
                    Some(lease) if mark.ends_with('7') => LeaseMode::Lease(*lease),
                    _ if mark.ends_with('9') => LeaseMode::Permanent,
                    _ => LeaseMode::Own { ttl_ms },
                };
                Request::Register {
                    key: key.into(),
                    incarnation,
                    hold,
                    mark,
                    expected: None,
                }
            }
            6 => {
                let lease = (1 << 62) + i64::try_from(self.next_id()).unwrap();
                self.leases.push(lease);
                Request::Grant { lease, ttl_ms: 1_500 }
            }
            7 if !self.leases.is_empty() => {
                let hold = LeaseMode::Lease(*self.leases.choose(&mut self.rng).unwrap());
                let keys = KEYS[..3].iter().map(|&key| key.to_owned()).collect();
                let incarnation = self.incarnations.values().max().copied().unwrap_or(1);
                for key in &KEYS[..3] {
                    self.incarnations.insert(key, incarnation);
                }
                Request::BatchRegister {
                    keys,
                    incarnation,
                    hold,
                    mark,
                }
            }
            8 if self.leases.len() > 2 => Request::Revoke {
                lease: self.leases.remove(0),
            },
            9 | 10 => Request::Update {
                key: key.into(),
                incarnation: 0,
                mark,
                expected: self.rng.random_bool(0.3).then_some(self.revision),
            },
            // Deregister each incarnation at most once, so that the call can be identified in the log.
            11 => {
                let latest = self.incarnations.entry(key).or_insert(1);
                *latest += 1;
                Request::Deregister {
                    key: key.into(),
                    incarnation: *latest,
                    expected: None,
                }
            }
            12..15 => self.random_renewal(),
            15..17 => Request::Get {
                key: key.into(),
                stale: self.rng.random_bool(0.3),
                max_age_ns: None,
                min_revision: 0,
            },
            17 => Request::Overview {
                kind: self.random_overview(),
                stale: self.rng.random_bool(0.3),
                max_age_ns: None,
                min_revision: 0,
            },
            _ => Request::List {
                selector: self.random_selector(),
                stale: self.rng.random_bool(0.3),
                max_age_ns: None,
                min_revision: 0,
            },
        }
    }

    /// Returns a request to renew random leases, which may no longer exist.
    fn random_renewal(&mut self) -> Request {
        let leases = (0..2).map(|_| self.random_lease()).collect();
        Request::Renew { leases, stream: false }
    }

    /// Returns the id of a random lease, which may no longer exist.
    fn random_lease(&mut self) -> i64 {
        let records = self.model.records();
        let own = records.iter().filter_map(|it| it.lease_id());
        let own = own.map(roster_core::model::LeaseId::as_i64);
        let all: Vec<i64> = own.chain(self.leases.iter().copied()).collect();
        all.choose(&mut self.rng).copied().unwrap_or(1)
    }

    fn random_overview(&mut self) -> Overview {
        match self.rng.random_range(0..4) {
            0 => Overview::Lease(self.random_lease()),
            1 => Overview::Leases,
            2 => Overview::Services,
            _ => Overview::Namespaces,
        }
    }

    fn random_selector(&mut self) -> Selector {
        match self.rng.random_range(0..3) {
            0 => Selector::default(),
            1 => Selector {
                services: vec!["web".into()],
                ..Selector::default()
            },
            _ => Selector {
                prefix: Some("web".into()),
                ..Selector::default()
            },
        }
    }

    /// Executes a random in-flight call, even if its client has given up.
    fn execute_random_call(&mut self) {
        let waiting: Vec<usize> = (0..self.pending.len())
            .filter(|at| self.pending[*at].answer.is_none())
            .collect();
        let Some(&at) = waiting.choose(&mut self.rng) else {
            return;
        };
        let call = self.pending[at].call.clone();
        let answer = match &call.request {
            request if request.is_read() => self.read(request, request.is_stale_read()),
            Request::Renew { leases, .. } => {
                let applied = self.apply(leases.clone(), None);
                renewal_result(leases, &applied)
            }
            _ => write_result(&self.apply(Vec::new(), Some(&call))),
        };
        self.pending[at].answer = Some(answer);
        // Nobody is waiting for the response to an abandoned call, so drop it.
        let is_abandoned = self.pending[at].abandoned;
        if is_abandoned {
            self.pending.remove(at);
        }
    }

    fn read(&mut self, request: &Request, stale: bool) -> CallResult {
        let lag = if stale { self.rng.random_range(0..4) } else { 0 };
        let at = self.versions.len() - 1 - lag.min(self.versions.len() - 1);
        let until = self.versions.get(at + 1).map_or(self.now, |(until, ..)| *until);
        let (_, revision, records, leases) = &self.versions[at];
        let (revision, records) = (*revision, records.clone());
        let mut rows = Vec::new();
        if let Request::Overview { kind, .. } = request {
            rows = overview_rows(*kind, &records, leases);
            if rows.is_empty() && matches!(kind, Overview::Lease(_)) {
                let reason = "LEASE_NOT_FOUND".into();
                return CallResult::Rejected { revision, reason };
            }
        }
        let records: Vec<Record> = match request {
            Request::Get { key, .. } => {
                let found: Vec<Record> = records.into_iter().filter(|record| record.key == *key).collect();
                if found.is_empty() {
                    // Cover both forms of the error: with a revision and without one.
                    return if self.rng.random_bool(0.5) {
                        CallResult::Rejected {
                            revision,
                            reason: "INSTANCE_NOT_FOUND".into(),
                        }
                    } else {
                        CallResult::Failed {
                            reason: "INSTANCE_NOT_FOUND".into(),
                        }
                    };
                }
                found
            }
            Request::List { selector, .. } => records.into_iter().filter(|it| selects(selector, &it.key)).collect(),
            _ => Vec::new(),
        };
        let age_ns = stale.then(|| self.now - until.min(self.now));
        CallResult::Done {
            revision,
            term: 1,
            reply: Reply::Read {
                stale,
                age_ns,
                records,
                rows,
                partial: false,
            },
        }
    }

    fn deliver_response(&mut self) {
        let done = self.pending.iter().position(|it| it.answer.is_some() && !it.abandoned);
        let Some(at) = done else { return };
        let mut pending = self.pending.remove(at);
        pending.call.ended = self.now;
        pending.call.answer = pending.answer.unwrap();
        self.history.calls.push(pending.call);
    }

    /// Makes a client abandon a call and possibly retry it. The abandoned attempt may still take effect.
    fn abandon_call(&mut self) {
        let Some(at) = (0..self.pending.len()).find(|at| !self.pending[*at].abandoned) else {
            return;
        };
        let mut call = self.pending[at].call.clone();
        call.ended = self.now;
        if call.request.is_read() {
            call.answer = CallResult::Failed { reason: "LOST".into() };
            self.pending.remove(at);
        } else if self.pending[at].answer.is_some() {
            self.pending.remove(at);
        } else if self.rng.random_bool(0.2) {
            // The node reports that the write was not applied.
            call.answer = CallResult::Failed {
                reason: "NO_LEADER".into(),
            };
            self.pending.remove(at);
        } else {
            self.pending[at].abandoned = true;
        }
        self.history.calls.push(call.clone());
        let is_retryable =
            call.request_id.is_some() || !matches!(call.request, Request::Update { .. } | Request::Renew { .. });
        if is_retryable && self.rng.random_bool(0.5) {
            self.start_attempt(call.id, call.attempt + 1, call.client, call.request, call.request_id);
        }
    }

    fn start_watch(&mut self) {
        let selector = self.random_selector();
        if self.watches.len() == MAX_WATCHES {
            let oldest = self.watches.pop_front().unwrap();
            self.history.watches.push(oldest.stream);
        }
        let (watcher, id) = (self.next_id(), self.next_id());
        self.open_stream(watcher, id, &selector, Start::Snapshot);
    }

    fn open_stream(&mut self, watcher: u64, id: u64, selector: &Selector, start: Start) {
        let position = match start {
            Start::After(revision) => revision,
            Start::Snapshot | Start::Now => 0,
        };
        let stream = WatchStream {
            id,
            watcher,
            node: Some("n1".into()),
            opened: self.now,
            selector: selector.clone(),
            start,
            max_age_ns: None,
            slow: false,
            steps: Vec::new(),
            ended: None,
        };
        let mut watch = ActiveWatch {
            stream,
            position,
            view: BTreeMap::new(),
        };
        if start == Start::Snapshot {
            self.deliver_snapshot(&mut watch, None);
        } else {
            // A resumed watcher already has the records as of its start position.
            let at = self
                .versions
                .iter()
                .rposition(|(_, revision, ..)| *revision <= position)
                .unwrap();
            let selected = self.versions[at].2.iter().filter(|it| selects(selector, &it.key));
            watch.view = selected
                .map(|record| (record.key.clone(), record.mod_revision))
                .collect();
        }
        self.watches.push_back(watch);
    }

    fn deliver_snapshot(&self, watch: &mut ActiveWatch, reset: Option<String>) {
        let (_, revision, records, _) = self.versions.last().unwrap();
        let selected = records.iter().filter(|it| selects(&watch.stream.selector, &it.key));
        let changes: Vec<Change> = selected.map(|record| put(record, record.mod_revision)).collect();
        watch.position = *revision;
        watch.view = changes
            .iter()
            .map(|change| (change.key.clone(), change.revision))
            .collect();
        watch.stream.steps.push(Step {
            at: self.now,
            kind: StepKind::Snapshot,
            revision: *revision,
            age_ns: Some(0),
            reset,
            changes,
        });
    }

    /// Picks the next watch in round-robin order. Either delivers an update to it, or closes its stream and resumes on
    /// a new one.
    fn advance_next_watch(&mut self) {
        let Some(mut watch) = self.watches.pop_front() else {
            return;
        };
        let (roll, through): (u32, i64) = (self.rng.random_range(0..20), self.random_end_revision(watch.position));
        if roll == 0 {
            let (watcher, selector) = (watch.stream.watcher, watch.stream.selector.clone());
            let start = Start::After(watch.position);
            self.history.watches.push(watch.stream);
            let id = self.next_id();
            return self.open_stream(watcher, id, &selector, start);
        }
        if roll == 1 {
            self.deliver_snapshot(&mut watch, Some("LAGGED".into()));
        } else {
            self.deliver_changes(&mut watch, through, roll == 2);
        }
        self.watches.push_back(watch);
    }

    /// Picks a random revision for a watch to advance to, between `position` and the current revision.
    fn random_end_revision(&mut self, position: i64) -> i64 {
        let lowest = position.min(self.revision);
        self.rng.random_range(lowest..=self.revision)
    }

    fn deliver_changes(&self, watch: &mut ActiveWatch, through: i64, after_install: bool) {
        if through < watch.position {
            return;
        }
        let mut last: BTreeMap<&str, &ModelChange> = BTreeMap::new();
        let from = self.changes.partition_point(|it| it.revision <= watch.position);
        let to = self.changes.partition_point(|it| it.revision <= through);
        for change in self.changes[from..to]
            .iter()
            .filter(|it| selects(&watch.stream.selector, &it.key))
        {
            last.insert(&change.key, change);
        }
        let mut changes: Vec<Change> = Vec::new();
        for change in last.values() {
            let revision = if after_install { through } else { change.revision };
            match &change.put {
                Some(record) => {
                    watch.view.insert(change.key.clone(), record.mod_revision);
                    changes.push(put(record, revision));
                }
                None if watch.view.remove(&change.key).is_some() => changes.push(Change {
                    revision,
                    key: change.key.clone(),
                    put: None,
                    reason: (change.existed && !after_install).then(|| change.reason.unwrap().to_owned()),
                }),
                None => {}
            }
        }
        changes.sort_by_key(|change| {
            let parts: Vec<String> = change.key.split('/').map(str::to_owned).collect();
            (change.revision, parts)
        });
        watch.position = through;
        watch.stream.steps.push(Step {
            at: self.now,
            kind: if changes.is_empty() {
                StepKind::Progress
            } else {
                StepKind::Changes
            },
            revision: through,
            age_ns: Some(0),
            reset: None,
            changes,
        });
    }
}

fn put(record: &Record, revision: i64) -> Change {
    Change {
        revision,
        key: record.key.clone(),
        put: Some(record.clone()),
        reason: None,
    }
}

fn selects(selector: &Selector, key: &str) -> bool {
    let service = key.split('/').nth(1).unwrap();
    (selector.services.is_empty() || selector.services.iter().any(|it| it == service))
        && selector
            .prefix
            .as_ref()
            .is_none_or(|prefix| service.starts_with(prefix.as_str()))
}

fn renewal_result(leases: &[i64], applied: &ApplyResult) -> CallResult {
    let mut sorted_ids = leases.to_vec();
    sorted_ids.sort_unstable();
    sorted_ids.dedup();
    let result = |lease: &i64| {
        let at = sorted_ids.binary_search(lease).unwrap();
        let (outcome, instances) = match applied.renewals[at] {
            RenewalOutcome::Renewed { instances, .. } => (RenewOutcome::Renewed, instances),
            RenewalOutcome::NotFound => (RenewOutcome::NotFound, 0),
        };
        RenewResult {
            lease: *lease,
            outcome,
            instances,
            stale: Some(false),
        }
    };
    CallResult::Done {
        revision: applied.revision.as_i64(),
        term: 1,
        reply: Reply::Renewed(leases.iter().map(result).collect()),
    }
}

fn write_result(applied: &ApplyResult) -> CallResult {
    let reply = &applied.replies[0];
    let outcome = match &reply.result {
        Ok(outcome) => outcome,
        Err(rejection) => {
            let revision = match rejection {
                roster_core::registry::Rejection::RevisionMismatch { current, .. } => current.as_i64(),
                _ => reply.revision.as_i64(),
            };
            return CallResult::Rejected {
                revision,
                reason: rejection_name(rejection).into(),
            };
        }
    };
    let body = match outcome {
        Outcome::Registered { instance, .. }
        | Outcome::Updated {
            instance: Some(instance),
            ..
        } => Reply::Record(ExpectedRecord::from_instance(instance).record.clone()),
        Outcome::BatchRegistered { changed } => Reply::Batch { changed: *changed },
        Outcome::Deregistered { existed } | Outcome::Revoked { existed, .. } => Reply::Removed { existed: *existed },
        Outcome::Granted(lease) => Reply::Lease {
            lease: lease.lease_id.as_i64(),
            ttl_ms: lease.ttl.as_ms(),
        },
        Outcome::Updated { instance: None, .. }
        | Outcome::AccessChanged { .. }
        | Outcome::FormatSet { .. }
        | Outcome::SettingsChanged(_)
        | Outcome::DrainChanged { .. }
        | Outcome::Dismissed { .. }
        | Outcome::Compacted { .. }
        | Outcome::Zookeeper { .. }
        | Outcome::Txn { .. } => {
            panic!("no request has the outcome {outcome:?}")
        }
    };
    CallResult::Done {
        revision: reply.revision.as_i64(),
        term: 1,
        reply: body,
    }
}

/// Returns the items that the RPC `kind` would return, in the API's order. All instances are `UP`.
fn overview_rows(kind: Overview, records: &[Record], leases: &[LeaseInfo]) -> Vec<Row> {
    let parts = |key: &str| -> Vec<String> { key.split('/').map(str::to_owned).collect() };
    let lease = |it: &LeaseInfo| Row::Lease {
        lease: it.lease_id.as_i64(),
        own: it.own,
        ttl_ms: it.ttl.as_ms(),
        remaining_ns: it.remaining.as_nanos().try_into().unwrap(),
        instances: it.instances,
    };
    match kind {
        Overview::Leases => leases.iter().map(lease).collect(),
        Overview::Lease(id) => {
            let mut held: Vec<_> = records
                .iter()
                .filter(|it| it.lease == id)
                .map(|it| parts(&it.key))
                .collect();
            held.sort();
            let requested = leases.iter().filter(|it| it.lease_id.as_i64() == id);
            let held = held.into_iter().map(|key| Row::Instance(key.join("/")));
            requested.map(lease).chain(held).collect()
        }
        Overview::Services => {
            let mut services: BTreeMap<Vec<String>, (u32, i64)> = BTreeMap::new();
            for record in records {
                let (instances, newest) = services.entry(parts(&record.key)[..2].to_vec()).or_default();
                *instances += 1;
                *newest = record.mod_revision.max(*newest);
            }
            let row = |(name, (instances, mod_revision)): (Vec<String>, _)| Row::Service {
                service: name.join("/"),
                by_status: [0, instances, 0, 0],
                mod_revision,
            };
            services.into_iter().map(row).collect()
        }
        Overview::Namespaces if records.is_empty() => Vec::new(),
        Overview::Namespaces => {
            let services: std::collections::BTreeSet<&str> =
                records.iter().map(|it| it.key.rsplit_once('/').unwrap().0).collect();
            vec![Row::Namespace {
                namespace: "default".into(),
                services: services.len().try_into().unwrap(),
                instances: records.len().try_into().unwrap(),
            }]
        }
    }
}
