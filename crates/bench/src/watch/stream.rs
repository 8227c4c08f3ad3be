//! Reads a multiplexed watch stream until its watchers have received every write.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::TryStreamExt as _;
use tokio::sync::oneshot;

use crate::{
    backend::{Connection, ResponseStream, WatchKind, WatchMessage},
    measure::{Anomalies, CallError, DeliveryTracker, Measurements, ProgressCounters, Schedule, WriteCounts, micros},
};

#[derive(Debug)]
struct Watcher {
    tracker: DeliveryTracker,
    /// True if the node has canceled the watch.
    is_canceled: bool,
}

/// An open stream with its watches.
pub(super) struct WatchStream<C: Connection> {
    messages: ResponseStream<WatchMessage<C::Changes>>,
    watchers: Vec<Watcher>,
}

/// The results of a stream's watchers.
#[derive(Debug)]
pub(super) struct StreamResult {
    pub(super) measurements: Measurements,
    pub(super) anomalies: Anomalies,
    /// The number of watches that were canceled by their node.
    pub(super) canceled_watches: u64,
}

/// The state that a stream shares with the rest of the run.
#[derive(Debug)]
pub(super) struct StreamContext {
    pub(super) schedule: Arc<Schedule>,
    pub(super) counters: Arc<ProgressCounters>,
    pub(super) write_counts: Arc<WriteCounts>,
    pub(super) writers_done: oneshot::Receiver<()>,
    /// The reference time for `WriteTag::sent_us`.
    pub(super) epoch: Instant,
    /// The maximum time to wait for the last changes after all writers are done.
    pub(super) timeout: Duration,
}

impl<C: Connection> WatchStream<C> {
    /// Opens `count` watches on an empty service, and waits until each has started.
    pub(super) async fn open(
        mut connection: C,
        count: usize,
        service: &str,
        tracker: &DeliveryTracker,
    ) -> Result<Self, CallError> {
        let messages = connection.watch(service, count).await?;
        let watcher = || Watcher {
            tracker: tracker.clone(),
            is_canceled: false,
        };
        Ok(Self {
            messages,
            watchers: std::iter::repeat_with(watcher).take(count).collect(),
        })
    }

    /// Reads until every watcher has received all writes, or until the timeout elapses.
    pub(super) async fn run(mut self, mut context: StreamContext) -> StreamResult {
        let mut measurements = Measurements::new();
        let mut drain = None;
        loop {
            if let Some(write_counts) = &drain
                && self.missing_change_count(write_counts) == 0
            {
                break;
            }
            let deadline = drain.as_ref().map(|(_, deadline)| *deadline);
            let message = tokio::select! {
                biased;
                message = self.messages.try_next() => message,
                _ = &mut context.writers_done, if drain.is_none() => {
                    drain = Some((context.write_counts.counts(), tokio::time::Instant::now() + context.timeout));
                    continue;
                }
                () = sleep_until(deadline), if deadline.is_some() => break,
            };
            match message {
                Ok(Some(message)) => self.on_message(&message, &context, &mut measurements),
                Ok(None) => {
                    self.on_error(&mut measurements, CallError::new("ENDED", "the node closed the stream"));
                    break;
                }
                Err(error) => {
                    self.on_error(&mut measurements, error);
                    break;
                }
            }
        }
        self.into_result(
            measurements,
            drain.as_ref().map(|(write_counts, _)| write_counts.as_slice()),
        )
    }

    fn on_message(
        &mut self,
        message: &WatchMessage<C::Changes>,
        context: &StreamContext,
        measurements: &mut Measurements,
    ) {
        // A stream-wide progress message has watch id 0, which doesn't belong to any watcher.
        let index = usize::try_from(message.watch_id - 1).ok();
        let Some(watcher) = index.and_then(|index| self.watchers.get_mut(index)) else {
            return;
        };
        match &message.kind {
            WatchKind::Canceled(error) => {
                watcher.is_canceled = true;
                context.counters.record_error();
                measurements.record_error(error.clone());
                return;
            }
            WatchKind::Snapshot => watcher.tracker.start_snapshot(),
            WatchKind::Changes => {}
            WatchKind::Progress => return,
        }
        let now = Instant::now();
        let now_us = micros(now - context.epoch);
        let measurement_start_us = micros(context.schedule.measurement_start() - context.epoch);
        let mut new_changes = 0;
        for tag in C::parse_write_tags(&message.changes) {
            let Some(tag) = tag else {
                measurements.record_error(CallError::new("FOREIGN", "received a change from an unknown writer"));
                continue;
            };
            if watcher.tracker.record(tag) {
                new_changes += 1;
                if tag.sent_us >= measurement_start_us {
                    measurements.record(1, Duration::from_micros(now_us.saturating_sub(tag.sent_us)));
                }
            }
        }
        context.counters.record(new_changes);
        if !message.more {
            watcher.tracker.classify_gaps();
        }
    }

    /// Marks all watches as canceled after the stream has failed.
    fn on_error(&mut self, measurements: &mut Measurements, error: CallError) {
        for watcher in &mut self.watchers {
            watcher.is_canceled = true;
        }
        measurements.record_error(error);
    }

    /// Returns the number of changes that the remaining watchers have yet to receive.
    fn missing_change_count(&self, (write_counts, _): &(Vec<u64>, tokio::time::Instant)) -> u64 {
        let active = self.watchers.iter().filter(|watcher| !watcher.is_canceled);
        active.map(|watcher| watcher.tracker.missing_count(write_counts)).sum()
    }

    fn into_result(self, measurements: Measurements, write_counts: Option<&[u64]>) -> StreamResult {
        let mut result = StreamResult {
            measurements,
            anomalies: Anomalies::default(),
            canceled_watches: 0,
        };
        for watcher in self.watchers {
            result.anomalies.add(watcher.tracker.anomalies);
            if watcher.is_canceled {
                // A canceled watch isn't expected to receive further changes, so don't count them as lost.
                result.canceled_watches += 1;
            } else if let Some(write_counts) = write_counts {
                result.anomalies.lost += watcher.tracker.missing_count(write_counts);
            }
        }
        result
    }
}

async fn sleep_until(deadline: Option<tokio::time::Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
