//! The steps of an import: copy, follow, copy the rest, and compare.
//!
//! A step may be abandoned at any point, because the journal is ahead of every write. Recovering from an outage, a
//! signal and `kill -9` is therefore the same: synchronize again.

mod follow;
mod start;

use std::{collections::BTreeMap, mem, path::PathBuf, sync::Arc, time::Duration};

use futures_util::TryStreamExt as _;
use roster_api::{error::Reason, time::format_duration};
use tokio::time::{Instant, sleep};
use tonic::Code;

pub(super) use self::start::start;
use super::{
    copier::Copier,
    copy_back::CopyBack,
    journal::{Journal, Kind},
    leases::Leases,
    report::{Progress, Report},
    source::{Change, Part, Snapshot, Source, copy_host::ImportId},
    target::{ALL_NAMESPACES, Target},
    verdict::Verdict,
};
use crate::{
    cli::{failure::Failure, output::Output, signals::Signals},
    wire::etcd::HistoryGap,
};

const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The time without progress after which an import gives up, unless it is following.
const PATIENCE: Duration = Duration::from_secs(60);
/// The lag during an outage is printed in multiples of this.
const LAG_STEP_SECONDS: u64 = 10;

#[derive(Clone, Default)]
pub(super) struct Options {
    pub(super) prefix: Vec<u8>,
    /// The namespace of the instances, or `ALL_NAMESPACES`, or `None` to copy only keys.
    pub(super) namespace: Option<String>,
    pub(super) service_ttl: Duration,
    pub(super) dry_run: bool,
    pub(super) follow: bool,
    pub(super) copy_back: bool,
    pub(super) adopted_copies: Option<ImportId>,
    pub(super) journal: Option<PathBuf>,
    pub(super) overwrite: bool,
    pub(super) prune: bool,
    pub(super) drop_acls: bool,
    /// True to compact the revisions whose changes weren't copied one by one.
    pub(super) compact: bool,
}

/// An import into one cluster. A restore of Roster ends it.
struct Import<'a> {
    source: Arc<dyn Source>,
    copier: Copier<'a>,
    /// Set from the first snapshot on, until the copies at the source have been removed.
    copy_back: Option<CopyBack>,
    options: Options,
    ids: Ids,
    /// The last time at which Roster had all of the source's changes, as far as the import could tell.
    current_at: Option<Instant>,
    is_stopping: bool,
}

struct Ids {
    /// Names the import's gap in the history of keys.
    gap: ImportId,
    /// Marks the copies at the source.
    mark: ImportId,
    /// The marks that earlier runs may have used. The first snapshot shows whether one has, and then empties this.
    earlier_marks: Vec<ImportId>,
}

/// The parts of an import that depend on Roster's cluster.
struct Setup {
    target: Target,
    journal: Journal,
    ids: Ids,
}

impl<'a> Import<'a> {
    fn new(source: Arc<dyn Source>, setup: Setup, options: Options, output: &'a mut Output) -> Self {
        let Setup { target, journal, ids } = setup;
        let copier = Copier {
            source: Arc::clone(&source),
            leases: Arc::new(Leases::new(
                Arc::clone(&source),
                target.clone(),
                &journal,
                options.dry_run,
            )),
            target,
            journal,
            progress: Progress::new(output),
            overwrite: options.overwrite,
            writes: 0,
            skipped: Default::default(),
            waiting: Default::default(),
            copies_back: options.copy_back,
            awaits_return: false,

            swapped_hosts: Default::default(),
        };
        Self {
            source,
            copier,
            copy_back: None,
            options,
            ids,
            current_at: None,
            is_stopping: false,
        }
    }

    async fn run(&mut self, signals: &mut Signals) -> Result<(), Failure> {
        let report = if self.options.dry_run {
            unless_interrupted(signals, self.retry(PATIENCE, Self::preview)).await?
        } else {
            self.copy(signals).await?
        };
        self.source.close().await;
        // A closed pipe must not hide a failed comparison.
        let printed = report.print(self.copier.progress.output);
        self.judge(&report).and(printed)
    }

    async fn copy(&mut self, signals: &mut Signals) -> Result<Report, Failure> {
        let _renewals = self.copier.leases.keep_alive();
        let journal = self.copier.journal.path().display();
        self.copier.progress.print(format!("copying; the journal is {journal}"));
        let patience = if self.options.follow { Duration::MAX } else { PATIENCE };
        self.source.show_locks(self.options.follow);
        let snapshot = unless_interrupted(signals, self.retry(patience, Self::synchronize)).await?;
        // From now on, clients may move over, and their writes must stay.
        self.copier.overwrite = false;
        if self.options.follow {
            for warning in self.warnings_about(&snapshot) {
                self.copier.progress.print(warning);
            }
            self.copier
                .progress
                .print("following; press Ctrl-C after the switch".into());
            let signal = tokio::select! {
                Err(failure) = self.follow(snapshot) => return Err(failure),
                signal = signals.next() => signal,
            };
            self.is_stopping = true;
            let stop = async |this: &mut Self| this.stop_following(signal).await;
            if let Err(failure) = unless_interrupted(signals, self.retry(PATIENCE, stop)).await {
                self.copier
                    .progress
                    .print("copies may remain at the source: run this again, and press Ctrl-C".into());
                return Err(failure);
            }
        }
        self.copier
            .progress
            .print("copying the last changes, and comparing".into());
        unless_interrupted(signals, self.retry(PATIENCE, Self::finish)).await
    }

    async fn preview(&mut self) -> Result<Report, Failure> {
        let snapshot = self.snapshot().await?;
        self.copier.review_restore(self.options.namespace.as_deref()).await?;
        self.copy_leases(&snapshot.keys).await?;
        let mut report = self.compare(&snapshot).await?;
        let datacenter = self.copier.target.client.datacenters().await?.local;
        report.warnings.extend(self.source.obstacles(&datacenter).await?);
        Ok(report)
    }

    async fn snapshot(&mut self) -> Result<Snapshot, Failure> {
        let snapshot = self.source.snapshot(self.copier.target.key_bytes_max).await?;
        let position = self.copier.journal.position();
        // Consul's index also falls when it forgets old deletions, so only that and missing data are suspicious.
        let has_lost_data = || self.source.has_history() || self.copier.would_delete(&snapshot);
        if snapshot.revision < position
            && has_lost_data()
            && (self.copier.would_revert(&snapshot) || !self.source.has_reached(position).await?)
        {
            return Err(Failure::Other(format!(
                "the source has gone back from revision {position} to {}, so it has lost data or is another cluster; \
                 to import it anyway, delete {}",
                snapshot.revision,
                self.copier.journal.path().display()
            )));
        }
        if !self.options.dry_run {
            self.source.connections().note_success();
        }
        let is_in_use = |mark: &ImportId| snapshot.copies.values().any(|it| it == mark);
        let earlier_marks = mem::take(&mut self.ids.earlier_marks);
        if !is_in_use(&self.ids.mark) {
            self.ids.mark = earlier_marks.into_iter().find(is_in_use).unwrap_or(self.ids.mark);
        }
        if self.options.copy_back && self.copy_back.is_none() && !self.is_stopping {
            let namespace = self.options.namespace.as_deref().unwrap_or(ALL_NAMESPACES);
            self.copy_back = Some(CopyBack::new(self.ids.mark, namespace));
        }
        Ok(snapshot)
    }

    fn warnings_about(&self, snapshot: &Snapshot) -> Vec<String> {
        let mut counts = BTreeMap::<_, usize>::new();
        for mark in snapshot.copies.values().filter(|mark| **mark != self.ids.mark) {
            *counts.entry(mark).or_default() += 1;
        }
        let of_others = counts.into_iter().map(|(mark, count)| {
            format!(
                "the source lists copies of another import: {count}; if that has ended, run this one with \
                 --follow --copy-back --adopt-copies {mark}, and press Ctrl-C to remove them"
            )
        });
        Vec::from_iter(snapshot.warnings.iter().cloned().chain(of_others))
    }

    /// Takes a snapshot of the source, and brings Roster to that state.
    async fn synchronize(&mut self) -> Result<Snapshot, Failure> {
        let started_at = Instant::now();
        let snapshot = self.snapshot().await?;
        self.copier.review_restore(self.options.namespace.as_deref()).await?;
        // This fails without an admin token, before anything is written.
        self.copier.target.raise_above(self.copier.journal.position()).await?;
        self.copier.leases.renew(false).await?;
        self.copier.leases.take_lapse();
        self.copier.leases.take_rejections();
        self.copy_leases(&snapshot.keys).await?;
        let is_replayed = self.replay(snapshot.revision).await?;
        self.copier.target.raise_above(snapshot.revision).await?;
        if !is_replayed && self.options.compact {
            self.record_gap(snapshot.revision).await?;
        }
        self.copier.copy_keys(&snapshot).await?;
        self.copy_services(&snapshot).await?;
        self.copier.leases.save(&mut self.copier.journal);
        self.copier.journal.save_position(snapshot.revision)?;
        self.current_at = Some(started_at);
        Ok(snapshot)
    }

    /// Like [`Self::synchronize`], for one part. Keeps the latest services in `services`. Returns false if a whole
    /// snapshot is needed instead.
    async fn synchronize_part(&mut self, part: Part, services: &mut Snapshot) -> Result<bool, Failure> {
        let started_at = Instant::now();
        let position = self.copier.journal.position();
        let max_bytes = self.copier.target.key_bytes_max;
        let Some(snapshot) = self.source.snapshot_of(part, position, max_bytes).await? else {
            return Ok(false);
        };
        let revision = snapshot.revision;
        self.copier.target.raise_above(revision).await?;
        match part {
            Part::Keys => {
                self.copy_leases(&snapshot.keys).await?;
                self.copier.copy_keys(&snapshot).await?;
            }
            Part::Services => {
                *services = snapshot;
                self.copy_services(services).await?;
            }
        }
        self.copier.journal.save_position(revision)?;
        self.current_at = Some(started_at);
        Ok(true)
    }

    async fn copy_services(&mut self, snapshot: &Snapshot) -> Result<(), Failure> {
        if let Some(copy_back) = &mut self.copy_back {
            copy_back.observe(snapshot);
        }
        self.exchange_instances(snapshot).await
    }

    async fn exchange_instances(&mut self, snapshot: &Snapshot) -> Result<(), Failure> {
        if let Some(namespace) = &self.options.namespace {
            self.copier
                .copy_instances(snapshot, namespace, self.options.service_ttl)
                .await?;
        }
        match &mut self.copy_back {
            Some(copy_back) => copy_back.update(&mut self.copier).await,
            None => Ok(()),
        }
    }

    /// Ends the watches that would miss one of the source's changes up to `revision`.
    async fn record_gap(&self, revision: i64) -> Result<(), Failure> {
        let target = &self.copier.target;
        let ranges = self.source.lost_history(revision).await?;
        Ok(target
            .record_gap(HistoryGap {
                id: self.ids.gap.0.into(),
                ranges,
            })
            .await?)
    }

    /// Copies each change from the journal's position to `end`. Returns false if the source can't tell them all.
    async fn replay(&mut self, end: i64) -> Result<bool, Failure> {
        let start = self.copier.journal.position();
        if start == end || start == 0 || !self.source.has_history() {
            return Ok(start == end);
        }
        let mut updates = self.source.watch(start).await?;
        while let Some(mut update) = updates.try_next().await? {
            update.changes.retain(|change| change.revision <= end);
            self.advance(&update.changes, update.revision.min(end)).await?;
            self.copier.progress.update(format!(
                "copied up to revision {} of the source",
                update.revision.min(end)
            ));
            if update.revision >= end {
                return Ok(true);
            }
        }
        self.copier
            .progress
            .print("the source has compacted changes that weren't copied yet; copying its current state".into());
        Ok(false)
    }

    async fn advance(&mut self, changes: &[Change], revision: i64) -> Result<(), Failure> {
        let writes_before = self.copier.writes;
        self.copier.copy_changes(changes).await?;
        let is_raised = !changes.is_empty() && self.copier.writes - writes_before == changes.len();
        if !is_raised && revision > self.copier.journal.position() {
            self.copier.target.raise_above(revision).await?;
        }
        self.copier.journal.save_position(revision)
    }

    async fn copy_leases(&mut self, keys: &[Change]) -> Result<(), Failure> {
        let mut ids = self.source.lease_ids().await?;
        ids.extend(keys.iter().filter_map(Change::lease));
        self.copier
            .leases
            .copy(ids, &mut self.copier.journal, self.copier.overwrite)
            .await
    }

    async fn finish(&mut self) -> Result<Report, Failure> {
        let snapshot = self.synchronize().await?;
        if self.options.prune {
            let extra = self.extra_keys(&snapshot).await?;
            self.copier
                .progress
                .print(format!("pruning {} keys that are only in Roster", extra.len()));
            self.copier.prune(&extra).await?;
        }
        let mut report = self.compare(&snapshot).await?;
        let revision = self.source.revision().await?;
        if revision > snapshot.revision {
            self.copier.target.raise_above(revision).await?;
            report.warnings.push(format!(
                "the source is still being written, and has reached revision {revision}; import again for the rest"
            ));
        }
        if !snapshot.instances.is_empty() {
            report.warnings.push(format!(
                "nothing checks the copied instances; they expire in {} unless their programs register with Roster",
                format_duration(self.options.service_ttl)
            ));
        }
        self.copier.leases.renew(true).await?;
        self.copier.journal.flush()?;
        Ok(report)
    }

    async fn extra_keys(&self, snapshot: &Snapshot) -> Result<Vec<Change>, Failure> {
        if !self.source.has_keys() {
            return Ok(Vec::new());
        }
        let mut extra = self.copier.extra_keys(snapshot, &self.options.prefix).await?;
        extra.retain(|change| self.source.can_hold(&change.key));
        Ok(extra)
    }

    /// Reads everything back from Roster, and compares it with a snapshot.
    async fn compare(&mut self, snapshot: &Snapshot) -> Result<Report, Failure> {
        let mut report = Report::default();
        self.copier.compare_keys(snapshot, &mut report).await?;
        let verdict = if self.options.prune {
            Verdict::Delete
        } else {
            Verdict::Extra
        };
        for extra in self.extra_keys(snapshot).await? {
            report.add(Kind::Key, &extra.key, verdict, "");
        }
        if let Some(namespace) = &self.options.namespace {
            self.copier.compare_instances(snapshot, namespace, &mut report).await?;
        }
        for (id, reason) in self.copier.leases.take_rejections() {
            report.add(Kind::Lease, format!("{id:x}").as_bytes(), Verdict::Rejected, &reason);
        }
        report.source_revision = snapshot.revision;
        report.writes = self.copier.writes;
        report.leases = self.copier.leases.count();
        report.warnings = self.warnings_about(snapshot);
        if let count @ 1.. = snapshot.copies.values().filter(|id| **id == self.ids.mark).count() {
            report.warnings.push(format!(
                "the source still lists copies of Roster's instances: {count}; an import with --follow --copy-back \
                 keeps them current, and removes them after Ctrl-C"
            ));
        }
        Ok(report)
    }

    fn judge(&self, report: &Report) -> Result<(), Failure> {
        // Clients move over while the import follows, so their changes are expected.
        let is_conflict = |verdict| verdict == Verdict::Conflict || (verdict == Verdict::Newer && !self.options.follow);
        let reason = if report.has(is_conflict) && self.options.follow {
            "both have been written; check the conflicts, as --overwrite would undo the writes of moved programs"
        } else if report.has(is_conflict) {
            "others have written to Roster; --overwrite replaces their changes"
        } else if report.has(|verdict| verdict == Verdict::Rejected) {
            "Roster rejects some of the data"
        } else if report.has(Verdict::is_write) && !self.options.dry_run {
            "Roster changed during the comparison; run the import again"
        } else {
            return Ok(());
        };
        Err(Failure::Other(format!("the two sides differ: {reason}")))
    }

    /// Repeats a step while either side is unavailable, until it has written nothing for `patience`.
    async fn retry<T>(
        &mut self,
        patience: Duration,
        step: impl AsyncFn(&mut Self) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut failing_since = None;
        loop {
            let writes_before = self.copier.writes;
            let failure = match step(self).await {
                Ok(result) => return Ok(result),
                Err(failure) => failure,
            };
            if self.copier.writes > writes_before {
                failing_since = None;
            }
            if failing_since.get_or_insert_with(Instant::now).elapsed() > patience {
                return Err(failure);
            }
            self.pause_after(failure).await?;
        }
    }

    /// Waits before the next attempt, or returns the failure if it is permanent.
    async fn pause_after(&mut self, failure: Failure) -> Result<(), Failure> {
        // A restore may have dropped the import's token, which an operator can add again.
        let has_lost_token = self.current_at.is_some() && is_unknown_token(&failure);
        if !is_temporary(&failure) && !has_lost_token {
            return Err(failure);
        }
        let seconds = self.current_at.map_or(0, |at| at.elapsed().as_secs());
        let lag = match seconds - seconds % LAG_STEP_SECONDS {
            0 => String::new(),
            seconds => format!("; {seconds} s behind"),
        };
        self.copier
            .progress
            .print(format!("{}; trying again{lag}", failure.message()));
        sleep(RETRY_DELAY).await;
        Ok(())
    }
}

fn is_temporary(failure: &Failure) -> bool {
    match failure {
        Failure::Unavailable(_) => true,
        Failure::Call(error) => {
            matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Aborted)
                || error.reason() == Some(Reason::Overloaded)
        }
        _ => false,
    }
}

fn is_unknown_token(failure: &Failure) -> bool {
    matches!(failure, Failure::Call(error) if error.reason() == Some(Reason::TokenInvalid))
}

async fn unless_interrupted<T>(
    signals: &mut Signals,
    step: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    tokio::select! {
        result = step => result,
        _ = signals.next() => Err(Failure::Other("the import was interrupted: run it again to continue".into())),
    }
}
