//! The fixture for the watch tests: a registry connected to a watch hub, and watchers that check every delivery against
//! the expected state.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

pub(crate) use roster_core::watch::fixture::{select_all, services as select_services, spec_in_zone as spec};
use roster_core::{
    model::{
        Incarnation, Instance, InstanceId, InstanceKey, InstanceSpec, LeaseId, LeaseMode, LeaseTime, LogIndex, Match,
        MatchField, MatchOp, Namespace, Revision, Selector, ServiceName, Ttl,
    },
    registry::{ApplyResult, BatchRegister, Change, Command, Deregister, Entry, Register, Registry, State},
    watch::{ChangeKind, Delivery, Hub, HubLimits, RemovalReason, ResetReason, Start, Watch, WatchError},
};

/// All instances of a registry or of a watcher's view.
pub(crate) type InstanceMap = BTreeMap<InstanceKey, Arc<Instance>>;

/// The expected set of instances at every revision where it changed.
#[derive(Debug, Default)]
pub(crate) struct ExpectedStates {
    by_revision: BTreeMap<Revision, Arc<InstanceMap>>,
}

impl ExpectedStates {
    pub(crate) fn at_revision(&self, revision: Revision) -> Arc<InstanceMap> {
        let latest = self.by_revision.range(..=revision).next_back();
        latest.map(|(_, instances)| Arc::clone(instances)).unwrap_or_default()
    }

    /// Returns the instances that a selector matched at a revision.
    pub(crate) fn selected(&self, selector: &Selector, revision: Revision) -> InstanceMap {
        let mut instances = InstanceMap::clone(&self.at_revision(revision));
        instances.retain(|_, instance| selector.selects(instance));
        instances
    }

    /// Returns the revisions greater than `after` at which the selected instances changed.
    pub(crate) fn changed_revisions(&self, selector: &Selector, after: Revision) -> Vec<Revision> {
        let mut view = self.selected(selector, after);
        let mut steps = Vec::new();
        for &revision in self.by_revision.keys().filter(|&&revision| revision > after) {
            let next = self.selected(selector, revision);
            if next != view {
                steps.push(revision);
            }
            view = next;
        }
        steps
    }

    fn record(&mut self, changes: &[Change]) {
        for revision in changes.chunk_by(|one, next| one.revision == next.revision) {
            let mut instances = InstanceMap::clone(&self.at_revision(revision[0].revision));
            for change in revision {
                match &change.after {
                    Some(after) => instances.insert(change.key().clone(), Arc::clone(after)),
                    None => instances.remove(change.key()),
                };
            }
            self.by_revision.insert(revision[0].revision, Arc::new(instances));
        }
    }
}

/// A registry connected to a watch hub. Records the expected instances at every revision.
pub(crate) struct WatchFixture {
    pub(crate) hub: Arc<Hub>,
    pub(crate) expected: Arc<Mutex<ExpectedStates>>,
    registry: Registry,
    clock: LeaseTime,
    applied: LogIndex,
}

impl WatchFixture {
    pub(crate) fn new(limits: HubLimits) -> Self {
        Self {
            hub: Hub::new(limits),
            expected: Arc::default(),
            registry: Registry::new(),
            clock: LeaseTime(0),
            applied: LogIndex(0),
        }
    }

    /// Advances lease time by `elapsed_ms`, applies the commands as one entry, and publishes the changes.
    pub(crate) fn apply(&mut self, elapsed_ms: u64, commands: Vec<Command>) -> ApplyResult {
        let applied = self.apply_unpublished(elapsed_ms, commands);
        let state = self.registry.state().clone();
        self.hub
            .publish(state, self.applied, applied.changes.clone(), &applied.key_changes);
        applied
    }

    /// Applies one entry without publishing its changes. The hub only sees them after [`Self::install_snapshot`].
    pub(crate) fn apply_unpublished(&mut self, elapsed_ms: u64, commands: Vec<Command>) -> ApplyResult {
        self.clock.0 += elapsed_ms * 1_000_000;
        self.applied.0 += 1;
        let applied = self.registry.apply(&Entry {
            stamp: self.clock,
            wall_ms: 0,
            renewals: Vec::new(),
            requests: commands.into_iter().map(Into::into).collect(),
        });
        self.expected.lock().unwrap().record(&applied.changes);
        applied
    }

    /// Installs the registry's state in the hub as a snapshot.
    pub(crate) fn install_snapshot(&mut self) {
        let items = self
            .registry
            .state()
            .items()
            .map(Ok::<_, roster_core::registry::InvalidSnapshot>);
        let restored = State::from_items(items).expect("a snapshot of a valid state can be restored");
        self.hub.replace(restored, self.applied);
    }

    pub(crate) fn revision(&self) -> Revision {
        self.registry.state().revision()
    }

    pub(crate) fn applied(&self) -> LogIndex {
        self.applied
    }

    pub(crate) fn open(&self, selector: Selector, start: Start) -> Result<CheckedWatcher, WatchError> {
        CheckedWatcher::open(&self.hub, &self.expected, selector, start, InstanceMap::new())
    }
}

/// A watcher that checks every delivery against the expected state.
pub(crate) struct CheckedWatcher {
    watch: Watch,
    expected: Arc<Mutex<ExpectedStates>>,
    pub(crate) view: InstanceMap,
    /// The revision of the last delivery.
    pub(crate) position: Revision,
    /// False until the initial snapshot arrives, if the watch starts with one.
    has_view: bool,
    /// True if the last delivery was a snapshot and the watcher hasn't caught up yet. The hub must not send a second
    /// snapshot in this state.
    after_snapshot: bool,
}

/// The result of polling a watch once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PollResult {
    Pending,
    Snapshot(Option<ResetReason>),
    /// A batch of changes that advanced the view to this revision.
    Step(Revision),
}

impl CheckedWatcher {
    /// Opens a watch. `view` is the watcher's existing view if it is resuming, and empty otherwise.
    pub(crate) fn open(
        hub: &Arc<Hub>,
        expected: &Arc<Mutex<ExpectedStates>>,
        selector: Selector,
        start: Start,
        view: InstanceMap,
    ) -> Result<Self, WatchError> {
        let watch = hub.watch(selector, start)?;
        let position = watch.position();
        let (view, has_view) = match start {
            // A real client would list the instances first. Seed the view from the expected state instead.
            Start::Now => (expected.lock().unwrap().selected(watch.selector(), position), true),
            Start::After(_) => (view, true),
            Start::Snapshot | Start::OtherCluster => (view, false),
        };
        Ok(Self {
            position,
            watch,
            expected: Arc::clone(expected),
            view,
            has_view,
            after_snapshot: false,
        })
    }

    /// Returns the watch's resume position, after checking that the view matches the registry at that revision.
    pub(crate) fn checked_position(&self) -> Revision {
        let position = self.watch.position();
        assert!(position >= self.position, "the watch position moved backwards");
        if self.has_view {
            let expected = self.expected.lock().unwrap();
            assert_eq!(
                self.view,
                expected.selected(self.watch.selector(), position),
                "view differs from the registry at revision {position}"
            );
        }
        position
    }

    /// Polls the watch once.
    pub(crate) fn poll(&mut self) -> PollResult {
        match self.watch.try_next() {
            Some(delivery) => self.apply(delivery),
            None => {
                self.after_snapshot = false;
                PollResult::Pending
            }
        }
    }

    /// Polls the watch until nothing is ready, and returns the results.
    pub(crate) fn drain(&mut self) -> Vec<PollResult> {
        let mut all = Vec::new();
        loop {
            match self.poll() {
                PollResult::Pending => return all,
                outcome => all.push(outcome),
            }
        }
    }

    pub(crate) async fn next(&mut self) -> PollResult {
        let mut next = Box::pin(self.watch.next());
        let delivery = std::future::poll_fn(|cx| {
            let poll = next.as_mut().poll(cx);
            self.after_snapshot &= poll.is_ready();
            poll
        })
        .await;
        drop(next);
        self.apply(delivery)
    }

    /// Applies a delivery to the view, and checks that it satisfies all watch guarantees.
    fn apply(&mut self, delivery: Delivery) -> PollResult {
        let before = self.position;
        let selector = self.watch.selector().clone();
        let outcome = match delivery {
            Delivery::Snapshot { state, reset } => {
                assert!(!self.after_snapshot, "received two snapshots in a row");
                assert_eq!(
                    reset.is_some(),
                    self.has_view || reset == Some(ResetReason::OtherCluster)
                );
                assert!(state.revision() >= before, "the snapshot is older than the view");
                self.position = state.revision();
                self.view = state
                    .select(&selector, None)
                    .map(|instance| (instance.key().clone(), Arc::clone(instance)))
                    .collect();
                self.has_view = true;
                self.after_snapshot = true;
                PollResult::Snapshot(reset)
            }
            Delivery::Changes { changes, revision } => {
                assert!(self.has_view, "received changes before the initial snapshot");
                assert!(
                    revision > before,
                    "revision did not advance: got {revision} after {before}"
                );
                assert!(!changes.is_empty(), "received a delivery without changes");
                assert!(
                    changes.is_sorted_by_key(|change| change.revision),
                    "changes are not sorted by revision"
                );
                let mut keys = BTreeSet::new();
                for change in changes.iter() {
                    assert!(change.revision > before && change.revision <= revision);
                    let key = self.apply_change(change.kind.clone(), change.revision);
                    assert!(keys.insert(key.clone()), "{key} appears twice in one delivery");
                }
                self.position = revision;
                self.after_snapshot = false;
                PollResult::Step(revision)
            }
        };
        let expected = self.expected.lock().unwrap();
        assert_eq!(
            self.view,
            expected.selected(&selector, self.position),
            "view differs from the registry at revision {}",
            self.position
        );
        drop(expected);
        self.checked_position();
        outcome
    }

    fn apply_change(&mut self, kind: ChangeKind, revision: Revision) -> InstanceKey {
        match kind {
            ChangeKind::Put(instance) => {
                let key = instance.key().clone();
                assert!(
                    self.watch.selector().selects(&instance),
                    "{key} doesn't match the selector"
                );
                let previous = self.view.insert(key.clone(), Arc::clone(&instance));
                assert_ne!(previous, Some(instance), "{key} was delivered twice");
                key
            }
            ChangeKind::Remove(key, reason) => {
                assert!(
                    self.view.remove(&key).is_some(),
                    "{key} was removed, but isn't in the view"
                );
                let exists = self.expected.lock().unwrap().at_revision(revision).contains_key(&key);
                if let Some(reason) = reason {
                    assert_eq!(exists, reason == RemovalReason::LeftSelector, "{key}");
                }
                key
            }
        }
    }

    /// Closes the watch, and returns the selector, position and view needed to resume it.
    pub(crate) fn close(self) -> (Selector, Revision, InstanceMap) {
        assert!(self.has_view, "a watcher without a view can't resume");
        let position = self.checked_position();
        (Selector::clone(self.watch.selector()), position, self.view)
    }

    pub(crate) fn has_view(&self) -> bool {
        self.has_view
    }
}

pub(crate) fn key(namespace: &str, service: &str, id: &str) -> InstanceKey {
    InstanceKey::new(
        Namespace::parse(namespace).unwrap(),
        ServiceName::parse(service).unwrap(),
        InstanceId::parse(id).unwrap(),
    )
}

/// Returns a command that registers a permanent instance in the default namespace.
pub(crate) fn put(service: &str, id: &str, zone: &str) -> Command {
    register(spec(key("default", service, id), zone), LeaseMode::Permanent)
}

pub(crate) fn register(instance: InstanceSpec, lease_mode: LeaseMode) -> Command {
    Command::Register(Register {
        instance,
        lease_mode,
        expected_mod_revision: None,
    })
}

pub(crate) fn batch(instances: Vec<InstanceSpec>) -> Command {
    Command::BatchRegister(BatchRegister {
        instances,
        lease_mode: LeaseMode::Permanent,
    })
}

pub(crate) fn deregister(key: InstanceKey) -> Command {
    Command::Deregister(Deregister {
        key,
        expected_mod_revision: None,
        incarnation: Incarnation(0),
        lease_id: None,
        failure: None,
    })
}

pub(crate) fn lease(number: u64) -> LeaseId {
    LeaseId(LeaseId::FIRST_CALLER_CHOSEN.0 + number)
}

pub(crate) fn grant(number: u64, ttl_ms: u64) -> Command {
    Command::GrantLease {
        lease_id: Some(lease(number)),
        ttl: ttl(ttl_ms),
    }
}

pub(crate) fn ttl(ms: u64) -> Ttl {
    Ttl::from_ms(ms).unwrap()
}

pub(crate) fn in_zone(selector: Selector, zone: &str) -> Selector {
    Selector {
        matches: vec![Match {
            field: MatchField::Zone,
            op: MatchOp::In(BTreeSet::from([zone.to_owned()])),
        }],
        ..selector
    }
}

/// Returns limits under which watchers receive one revision at a time.
pub(crate) fn one_revision_per_step() -> HubLimits {
    HubLimits {
        step_changes: 1,
        ..HubLimits::default()
    }
}

/// Waits until the hub has published a revision.
pub(crate) async fn wait_for_revision(hub: &Hub, revision: Revision) {
    let mut view = hub.view();
    while view.state.revision() < revision {
        hub.wait_applied(LogIndex(view.applied.0 + 1)).await;
        view = hub.view();
    }
}
