//! `--follow`: waits for changes on both sides, and shows how far the import is behind.

use std::{convert::Infallible, pin::pin, sync::Arc, time::Duration};

use futures_util::{
    TryStreamExt as _,
    stream::{self, FuturesUnordered},
};
use roster_client::{WatchEvent, Watcher};
use rustix::process::Signal;
use tokio::time::{Instant, sleep_until};

use super::Import;
use crate::{
    cli::{
        failure::Failure,
        import::{
            copy_back::CopyBack,
            source::{Change, Part, Snapshot},
            target::{ALL_NAMESPACES, all_services},
        },
    },
    wire::v1,
};

/// The interval of the work that no event announces, such as looking for leases without keys.
const TICK: Duration = Duration::from_secs(1);
const LEASE_SAVE_INTERVAL: Duration = Duration::from_secs(30);
/// The interval at which a following import takes a snapshot, which clears the journal of keys that have expired.
const SNAPSHOT_INTERVAL: Duration = Duration::from_hours(1);
/// After a comparison of the instances, the next one waits this many times as long as it took.
const PAUSE_FACTOR: u32 = 2;
/// The number of ticks within which a source without history reports that it has changed.
const QUIET_TICKS: u32 = 4;

impl Import<'_> {
    pub(super) async fn follow(&mut self, mut snapshot: Snapshot) -> Result<Infallible, Failure> {
        let request = v1::WatchRequest {
            selector: Some(all_services(
                self.options.namespace.as_deref().unwrap_or(ALL_NAMESPACES),
            )),
            ..Default::default()
        };
        let client = self.copier.target.client.clone();
        let watch_roster = || Watcher::new(client.clone(), request.clone()).without_view();
        let mut in_roster = watch_roster();
        loop {
            snapshot.keys = Vec::new();
            if let Err(failure) = self.follow_changes(&mut snapshot, &mut in_roster).await {
                if matches!(failure, Failure::Call(_)) {
                    in_roster = watch_roster();
                }
                self.pause_after(failure).await?;
            }
            let started_at = Instant::now();
            snapshot = self.retry(Duration::MAX, Self::synchronize).await?;
            self.print_lag(started_at);
        }
    }

    /// Copies changes as they happen, until a whole snapshot is needed.
    async fn follow_changes(&mut self, snapshot: &mut Snapshot, in_roster: &mut Watcher) -> Result<(), Failure> {
        let source = Arc::clone(&self.source);
        let mut updates = pin!(stream::once(source.watch(self.copier.journal.position())).try_flatten());
        // Each wait continues while the other part is copied, so that a busy part can't starve the other.
        let mut changed_parts = FuturesUnordered::from_iter(Part::ALL.map(|part| source.wait_for_part(part)));
        let has_instances = self.options.copy_back || self.options.namespace.is_some();
        let started_at = Instant::now();
        let (mut tick_at, mut exchange_at, mut saved_at) = (started_at + TICK, started_at, started_at);
        let (mut needs_exchange, mut ticks) = (false, 0);
        while !self.copier.leases.take_lapse() && started_at.elapsed() < SNAPSHOT_INTERVAL {
            tokio::select! {
                update = updates.try_next() => {
                    let Some(update) = update? else { break };
                    self.advance(&update.changes, update.revision).await?;
                    needs_exchange |= self.concerns_copies(&update.changes);
                }
                part = changed_parts.try_next() => {
                    let Some(part) = part? else { break };
                    let start = Instant::now();
                    if !self.synchronize_part(part, snapshot).await? {
                        break;
                    }
                    self.print_lag(start);
                    changed_parts.push(source.wait_for_part(part));
                    ticks = 0;
                }
                event = in_roster.next(), if has_instances => needs_exchange |= matches!(event?, WatchEvent::Step(_)),
                () = sleep_until(exchange_at), if needs_exchange => {
                    let start = Instant::now();
                    self.copier.retry_waiting().await?;
                    self.exchange_instances(snapshot).await?;
                    let pause_min = if self.options.copy_back { Duration::ZERO } else { TICK };
                    exchange_at = Instant::now() + (start.elapsed() * PAUSE_FACTOR).max(pause_min);
                    needs_exchange = false;
                }
                () = sleep_until(tick_at) => {
                    ticks += 1;
                    needs_exchange |= self.tick(ticks >= QUIET_TICKS).await?;
                    tick_at = Instant::now() + TICK;
                }
            }
            if saved_at.elapsed() >= LEASE_SAVE_INTERVAL {
                self.copier.leases.save(&mut self.copier.journal);
                saved_at = Instant::now();
            }
        }
        Ok(())
    }

    fn concerns_copies(&mut self, changes: &[Change]) -> bool {
        let Some(copy_back) = &mut self.copy_back else {
            return false;
        };
        changes.iter().for_each(|change| copy_back.observe_change(&change.key));
        let mounts = &self.copier.target.mounts;
        (changes.iter()).any(|change| mounts.is_mounted_key(&change.key) || mounts.shared_mount(&change.key).is_some())
    }

    /// Returns true if the instances should be compared again.
    async fn tick(&mut self, is_quiet: bool) -> Result<bool, Failure> {
        let started_at = Instant::now();
        // This fails after a restore, which nothing else would show while the source is idle.
        self.copier.target.revision().await?;
        self.copy_leases(&[]).await?;
        let waiting = self.copier.waiting.len();
        self.copier.retry_waiting().await?;
        self.copier.leases.save_revocations(&mut self.copier.journal);
        self.copier.journal.flush()?;
        if let Some(copy_back) = &mut self.copy_back {
            copy_back.renew(&self.copier).await?;
        }
        if self.source.has_history() {
            match self.source.revision().await? - self.copier.journal.position() {
                lag @ 1.. => self.print_position(&format!("{lag} behind")),
                _ => self.note_caught_up(started_at),
            }
        } else if is_quiet {
            self.note_caught_up(started_at);
        }
        Ok(self.copier.awaits_return
            || self.copier.waiting.len() < waiting
            || self.copy_back.as_ref().is_some_and(CopyBack::needs_retry))
    }

    fn note_caught_up(&mut self, at: Instant) {
        self.current_at = Some(at);
        self.print_position("caught up");
    }

    fn print_lag(&mut self, read_at: Instant) {
        self.print_position(&format!("{:.1} s behind", read_at.elapsed().as_secs_f64()));
    }

    fn print_position(&mut self, lag: &str) {
        let revision = self.copier.journal.position();
        let failures = self.copy_back.as_ref().map_or(0, CopyBack::failure_count);
        let unchecked = self.copier.swapped_hosts.kept_count();
        let parts = [
            (revision > 0).then(|| format!("copied up to revision {revision} of the source")),
            Some(lag.into()),
            self.copy_back
                .as_ref()
                .map(|it| format!("copied back: {}", it.copy_count())),
            (failures > 0).then(|| format!("not copied back: {failures}")),
            (unchecked > 0).then(|| {
                format!("instances that nothing checks, as their agents haven't taken them over: {unchecked}")
            }),
        ];
        self.copier
            .progress
            .update(Vec::from_iter(parts.into_iter().flatten()).join("; "));
    }

    /// Removes the copies at the source, and frees those of its locks, unless the import is probably being restarted.
    pub(super) async fn stop_following(&mut self, signal: Signal) -> Result<(), Failure> {
        if self.copy_back.is_some() && signal == Signal::TERM {
            let snapshot = self.snapshot().await?;
            let is_instance = |key: &Change| key.lease().is_some() && key.is_instance_in(&self.copier.target.mounts);
            let is_up = |instance: &v1::Instance| instance.status() != v1::instance::Status::Down;
            if snapshot.instances.iter().any(is_up) || snapshot.keys.iter().any(is_instance) {
                let note = "programs are still registered at the source, so SIGTERM leaves the copies there";
                self.copier.progress.print(note.into());
                return Ok(());
            }
        }
        if let Some(copy_back) = &mut self.copy_back {
            copy_back.remove_all(&mut self.copier).await?;
        }
        self.copy_back = None;
        self.source.show_locks(false);
        Ok(())
    }
}
