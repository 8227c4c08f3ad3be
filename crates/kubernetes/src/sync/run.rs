//! The main loop of the sync, and its dry run.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    pin::pin,
    time::Duration,
};

use futures_util::{
    FutureExt as _, StreamExt as _,
    future::{join_all, select_all, try_join_all},
};
use roster_api::v1;
use roster_client::{Client, Step, WatchEvent};
use tokio::{
    net::TcpListener,
    sync::watch,
    time::{Instant, sleep_until},
};

use super::{
    Config, Error,
    leases::{self, Leases},
    monitoring::{self, Status},
    owners::Owners,
    plan::{Outcome, Plan},
    source::{Source, Update},
    target::Target,
    translate::{Translation, translate},
};
use crate::throttle::Throttle;

/// The time that the watch of Kubernetes gets to end a dispute, before a new list does.
const DISPUTE_GRACE: Duration = Duration::from_secs(1);
const CONCURRENT_WRITES: usize = 128;
/// The number of updates that may be handled at once, so that writes go on during a flood.
const UPDATES_PER_ROUND: usize = 256;
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Syncs until the future is dropped. Only fails if Roster refuses the first watch, or the configuration is invalid.
///
/// Each of `scopes` has a loop of its own, so that a namespace without a Role doesn't stop the others.
pub async fn run(scopes: &[Config], client: &Client, listener: Option<TcpListener>) -> Result<Infallible, Error> {
    let syncers = try_join_all(scopes.iter().map(|config| Syncer::new(Target { client, config }))).await?;
    let statuses: Vec<_> = syncers.iter().map(|sync| sync.published.subscribe()).collect();
    tokio::select! {
        (result, ..) = select_all(syncers.into_iter().map(|sync| Box::pin(sync.run_and_renew()))) => result,
        never = monitoring::serve(listener, &statuses) => Ok(never),
    }
}

/// The changes that a sync would make now.
#[derive(Debug, Default)]
pub struct DryRun {
    pub added: Vec<v1::Instance>,
    pub changed: Vec<v1::Instance>,
    pub removed: Vec<v1::Instance>,
    pub problems: Vec<String>,
}

pub async fn dry_run(scopes: &[Config], client: &Client) -> Result<DryRun, Error> {
    let mut report = DryRun::default();
    for config in scopes {
        preview(config, client, &mut report).await?;
    }
    Ok(report)
}

async fn preview(config: &Config, client: &Client, report: &mut DryRun) -> Result<(), Error> {
    let mut sync = Syncer::new(Target { client, config }).await?;
    sync.plan.reset_actual(sync.target.list().await?, Instant::now());
    sync.start_list();
    if let Update::Failed(error) = sync.source.next().await {
        return Err(error);
    }
    sync.on_listed();
    for write in sync.plan.writes(Instant::now()) {
        match (write.record, sync.plan.record(&write.key)) {
            (Some(record), None) => report.added.push(record),
            (Some(record), Some(_)) => report.changed.push(record),
            (None, record) => report.removed.extend(record.cloned()),
        }
    }
    report.problems.extend(sync.problems.into_values().flatten());
    Ok(())
}

struct Syncer<'a> {
    target: Target<'a>,
    source: Source,
    owners: Owners,
    plan: Plan,
    /// The problems of each Roster service that Kubernetes calls for. Most sets are empty.
    problems: BTreeMap<String, BTreeSet<String>>,
    /// The time at which the latest list began. The first begins after the first snapshot of the registry.
    listed_at: Option<Instant>,
    status: Status,
    published: watch::Sender<Status>,
    leases: watch::Sender<Leases>,
    has_new_lease: bool,
    kubernetes_warnings: Throttle,
    roster_warnings: Throttle,
}

impl<'a> Syncer<'a> {
    async fn new(target: Target<'a>) -> Result<Self, Error> {
        Ok(Self {
            target,
            source: Source::new(target.config).await?,
            owners: Owners::default(),
            plan: Plan::default(),
            problems: BTreeMap::new(),
            listed_at: None,
            status: Status::default(),
            published: watch::Sender::default(),
            leases: watch::Sender::default(),
            has_new_lease: false,
            kubernetes_warnings: Throttle::new(WARNING_INTERVAL),
            roster_warnings: Throttle::new(WARNING_INTERVAL),
        })
    }

    async fn run_and_renew(self) -> Result<Infallible, Error> {
        let renewals = leases::keep_renewing(self.target.client, self.leases.subscribe());
        tokio::select! {
            result = self.run() => result,
            never = renewals => Ok(never),
        }
    }

    async fn run(mut self) -> Result<Infallible, Error> {
        let mut events = pin!(self.target.watch());
        loop {
            let overdue = self
                .plan
                .move_deadlines()
                .filter(|(_, deadline)| *deadline <= Instant::now());
            for service in Vec::from_iter(overdue.map(|(service, _)| service.clone())) {
                self.translate(service);
            }
            let has_more_writes = self.write().await;
            let now = Instant::now();
            if self.next_list().is_some_and(|time| time <= now) {
                self.start_list();
            }
            let wake_times = [
                has_more_writes.then_some(now),
                self.plan.next_retry(now),
                self.next_list(),
                self.plan.move_deadlines().map(|(_, deadline)| deadline).min(),
            ];
            let wake_at = wake_times.into_iter().flatten().min();
            self.publish();
            tokio::select! {
                biased;
                Some(event) = events.next() => self.on_watch_event(event)?,
                update = self.source.next() => self.on_updates(update),
                () = sleep_until(wake_at.unwrap_or(now)), if wake_at.is_some() => {}
            }
            // Each write causes an event, so one event for each round would fall behind.
            while let Some(Some(event)) = events.next().now_or_never() {
                self.on_watch_event(event)?;
            }
        }
    }

    /// Sends one round of writes. Returns true if more may be due.
    async fn write(&mut self) -> bool {
        static LOG: Throttle = Throttle::with_burst(Duration::from_secs(10), 20);
        let mut writes: Vec<_> = self.plan.writes(Instant::now()).take(CONCURRENT_WRITES).collect();
        if writes.first().is_some_and(|write| write.record.is_some()) {
            // Removals wait for the next round, so that they can't overtake these.
            writes.retain(|write| write.record.is_some());
        }
        let outcomes = join_all(writes.iter().map(|write| self.target.write(write))).await;
        let has_written = !writes.is_empty();
        for (write, outcome) in writes.into_iter().zip(outcomes) {
            match &outcome {
                Outcome::Applied { .. } => self.status.writes += 1,
                Outcome::Refused(reason) if self.plan.refusal(&write.key).is_none() && LOG.allow() => {
                    let (service, id) = &write.key;
                    tracing::warn!(target: "roster::sync", service, id, reason, "cannot sync an instance");
                }
                Outcome::Refused(_) | Outcome::Retry => {}
            }
            self.plan.on_outcome(write.key, outcome, Instant::now());
        }
        has_written
    }

    fn on_watch_event(&mut self, event: Result<WatchEvent, roster_client::Error>) -> Result<(), Error> {
        match event {
            Ok(WatchEvent::Step(step)) => self.on_step(step),
            Ok(WatchEvent::Progress(_) | WatchEvent::Resumed(_)) => self.status.follows_roster = true,
            Ok(WatchEvent::Interrupted(error)) => self.on_roster_error(&error),
            Err(error) if self.listed_at.is_none() => return Err(error.into()),
            Err(error) => self.on_roster_error(&error),
        }
        Ok(())
    }

    fn on_roster_error(&mut self, error: &roster_client::Error) {
        self.status.follows_roster = false;
        if self.roster_warnings.allow() {
            tracing::warn!(target: "roster::sync", %error, "cannot watch Roster, trying again");
        }
    }

    fn on_step(&mut self, step: Step) {
        let now = Instant::now();
        self.status.follows_roster = true;
        if step.snapshot {
            self.plan.reset_actual(self.target.snapshot(step), now);
            self.has_new_lease = true;
            return self.start_list();
        }
        for change in step.changes() {
            let (key, record) = self.target.changed_record(change);
            self.has_new_lease |= !leases::leases_of(record.iter()).is_subset(&self.leases.borrow());
            self.plan.set_actual(&key, record, change.revision, now);
        }
    }

    fn start_list(&mut self) {
        self.listed_at = Some(Instant::now());
        self.plan.on_list_started();
        self.source.list();
    }

    /// Returns the time at which a new list is needed.
    fn next_list(&self) -> Option<Instant> {
        let earliest = self.listed_at.filter(|_| !self.source.is_listing())? + self.source.list_interval;
        if !self.status.follows_kubernetes {
            return Some(earliest);
        }
        Some(earliest.max(self.plan.oldest_dispute()? + DISPUTE_GRACE))
    }

    /// Handles `first` and the updates that have already arrived behind it.
    fn on_updates(&mut self, first: Update) {
        let mut changed = BTreeSet::new();
        let mut next = Some(first);
        for remaining in (0..UPDATES_PER_ROUND).rev() {
            match next {
                Some(Update::Changed(services)) => changed.extend(services),
                Some(Update::Listed) => {
                    if !std::mem::replace(&mut self.status.follows_kubernetes, true) {
                        tracing::info!(target: "roster::sync", "following Kubernetes");
                    }
                    self.on_listed();
                }
                Some(Update::Failed(error)) => {
                    self.status.follows_kubernetes = false;
                    if self.kubernetes_warnings.allow() {
                        tracing::warn!(target: "roster::sync", %error, "keeping the instances for the TTL, and trying again");
                    }
                }
                None => break,
            }
            next = (remaining > 0).then(|| self.source.next().now_or_never()).flatten();
        }
        for service in changed {
            self.translate(service);
        }
    }

    fn on_listed(&mut self) {
        let services = self.source.objects.roster_services().chain(self.problems.keys());
        for service in services.cloned().collect::<BTreeSet<_>>() {
            self.translate(service);
        }
        self.plan.on_list_completed();
        self.status.lists += 1;
    }

    fn translate(&mut self, service: String) {
        let mut sources = self.source.objects.sources(&service);
        let has_sources = !sources.is_empty();
        let conflicts = self
            .owners
            .admit(&service, &mut sources, || self.plan.namespaces_of(&service));
        let Translation {
            mut instances,
            mut problems,
        } = translate(self.target.config, &service, &sources);
        problems.extend(conflicts);
        let may_move = sources.iter().any(|(_, slices)| slices.len() > 1);
        self.plan.add_moving(&service, &mut instances, may_move, Instant::now());
        // The deletion of a Service's slices may be seen before that of the Service.
        let is_synced = |namespace: &str, name: &str| {
            sources.iter().any(|(source, slices)| {
                let metadata = &source.metadata;
                !slices.is_empty()
                    && (metadata.namespace.as_deref(), metadata.name.as_deref()) == (Some(namespace), Some(name))
            })
        };
        self.plan.set_desired(&service, instances, is_synced);
        for problem in problems.difference(&self.problems.remove(&service).unwrap_or_default()) {
            tracing::warn!(target: "roster::sync", problem, "cannot sync all of a Service");
        }
        if has_sources {
            self.problems.insert(service, problems);
        }
    }

    fn publish(&mut self) {
        let follows = self.status.follows_kubernetes;
        if std::mem::take(&mut self.has_new_lease) || follows != self.published.borrow().follows_kubernetes {
            // This also drops the leases that no longer hold an instance. Without Kubernetes, nobody knows that the Pods
            // still run, so they only stay for the TTL.
            self.leases
                .send_replace(leases::leases_of(self.plan.registered().filter(|_| follows)));
        }
        self.status.instances = self.plan.registered().len();
        self.status.differences = self.plan.difference_count();
        self.status.problems = self.plan.refusal_count() + self.problems.values().map(BTreeSet::len).sum::<usize>();
        self.published.send_replace(self.status);
    }
}
