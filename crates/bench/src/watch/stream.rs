//! A stream with many watches. It is opened before the first write, and read until all writes have arrived.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::TryStreamExt as _;
use tokio::sync::oneshot;

use crate::{
    backend::{Connection, Responses, WatchKind, WatchMessage},
    measure::{CallError, Deliveries, Faults, LiveCounters, Schedule, Tally, WriteCounts, micros},
};

/// One watch of the stream.
#[derive(Debug)]
struct Watcher {
    seen: Deliveries,
    /// Whether the node has ended the watch.
    ended: bool,
}

/// An open stream with its watches.
pub(super) struct StreamWatchers<C: Connection> {
    messages: Responses<WatchMessage<C::Changes>>,
    watchers: Vec<Watcher>,
}

/// The results of a stream's watchers.
#[derive(Debug)]
pub(super) struct StreamResult {
    pub(super) tally: Tally,
    pub(super) faults: Faults,
    /// The number of watches that were ended by their node.
    pub(super) ended: u64,
}

/// The state that a stream shares with the rest of the run.
#[derive(Debug)]
pub(super) struct StreamContext {
    pub(super) schedule: Arc<Schedule>,
    pub(super) live: Arc<LiveCounters>,
    pub(super) written: Arc<WriteCounts>,
    pub(super) all_written: oneshot::Receiver<()>,
    /// The time from which the timestamps in marks are counted.
    pub(super) epoch: Instant,
    /// The maximum time to wait for the last changes after all writers are done.
    pub(super) timeout: Duration,
}

impl<C: Connection> StreamWatchers<C> {
    /// Opens `count` watches of an empty service, and waits until each has started.
    ///
    /// # Errors
    /// The node rejects a watch, or the service isn't empty.
    pub(super) async fn open(
        mut connection: C,
        count: usize,
        service: &str,
        nothing: &Deliveries,
    ) -> Result<Self, CallError> {
        let messages = connection.watch(service, count).await?;
        let watcher = || Watcher {
            seen: nothing.clone(),
            ended: false,
        };
        Ok(Self {
            messages,
            watchers: std::iter::repeat_with(watcher).take(count).collect(),
        })
    }

    /// Reads until every watcher has received all writes, or until the time for that is over.
    pub(super) async fn run(mut self, mut around: StreamContext) -> StreamResult {
        let mut tally = Tally::new();
        let mut give_up = None;
        loop {
            if let Some(written) = &give_up
                && self.behind(written) == 0
            {
                break;
            }
            let deadline = give_up.as_ref().map(|(_, deadline)| *deadline);
            let message = tokio::select! {
                biased;
                message = self.messages.try_next() => message,
                written = &mut around.all_written, if give_up.is_none() => {
                    // Receiving can't fail, because `around.written` keeps the sender alive.
                    let _written = written;
                    give_up = Some((around.written.counts(), tokio::time::Instant::now() + around.timeout));
                    continue;
                }
                () = sleep_until(deadline), if deadline.is_some() => break,
            };
            match message {
                Ok(Some(message)) => self.take(&message, &around, &mut tally),
                Ok(None) => {
                    self.broken(&mut tally, CallError::new("ENDED", "the node ended the stream"));
                    break;
                }
                Err(error) => {
                    self.broken(&mut tally, error);
                    break;
                }
            }
        }
        self.total(tally, give_up.as_ref().map(|(written, _)| written.as_slice()))
    }

    fn take(&mut self, message: &WatchMessage<C::Changes>, around: &StreamContext, tally: &mut Tally) {
        // Progress messages for the whole stream have id 0, which no watch uses.
        let place = usize::try_from(message.watch_id - 1).ok();
        let Some(watcher) = place.and_then(|place| self.watchers.get_mut(place)) else {
            return;
        };
        match &message.kind {
            WatchKind::Canceled(error) => {
                watcher.ended = true;
                around.live.failed();
                tally.failed(error.clone());
                return;
            }
            WatchKind::Snapshot => watcher.seen.snapshot(),
            WatchKind::Changes => {}
            WatchKind::Progress => return,
        }
        let now = Instant::now();
        let now_us = micros(now - around.epoch);
        let counts_from_us = micros(around.schedule.measured_from() - around.epoch);
        let mut news = 0;
        for mark in C::marks(&message.changes) {
            let Some(mark) = mark else {
                tally.failed(CallError::new(
                    "FOREIGN",
                    "received a change that no writer of this run made",
                ));
                continue;
            };
            if watcher.seen.put(mark) {
                news += 1;
                if mark.sent_us >= counts_from_us {
                    tally.done(1, Duration::from_micros(now_us.saturating_sub(mark.sent_us)));
                }
            }
        }
        around.live.done(news);
        if !message.more {
            watcher.seen.end_step();
        }
    }

    /// Marks all watches as ended after the stream has failed.
    fn broken(&mut self, tally: &mut Tally, trouble: CallError) {
        for watcher in &mut self.watchers {
            watcher.ended = true;
        }
        tally.failed(trouble);
    }

    /// Returns the number of changes that the remaining watchers have yet to receive.
    fn behind(&self, (written, _): &(Vec<u64>, tokio::time::Instant)) -> u64 {
        let on = self.watchers.iter().filter(|watcher| !watcher.ended);
        on.map(|watcher| watcher.seen.missing(written)).sum()
    }

    fn total(self, tally: Tally, written: Option<&[u64]>) -> StreamResult {
        let mut watched = StreamResult {
            tally,
            faults: Faults::default(),
            ended: 0,
        };
        for watcher in self.watchers {
            watched.faults.add(watcher.seen.faults);
            if watcher.ended {
                // The node reported the end, so the missing changes don't count as lost.
                watched.ended += 1;
            } else if let Some(written) = written {
                watched.faults.lost += watcher.seen.missing(written);
            }
        }
        watched
    }
}

async fn sleep_until(deadline: Option<tokio::time::Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
