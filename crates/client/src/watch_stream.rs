//! A WatchMany stream to one node, which the discoveries of a client share (docs/design/clients.md).
//!
//! The node sends one PROGRESS message for all idle watches. Each [`Subscription`] gets a copy, and thus sees the same
//! messages as on a stream of its own. The stream's clock dates the messages, so their age needs no further calls.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{Arc, Mutex},
    time::Duration,
};

use prost::Message as _;
use roster_api::{
    limits::WATCHES_PER_STREAM_MAX,
    time::{duration_from_proto, duration_to_proto},
    v1::{self, registry_client::RegistryClient, watch_many_request::Request as Action, watch_response::Kind},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Status, transport::Channel};

use crate::{
    Clock, ClockInstant, lock,
    stream::{next_message, stream_closed},
};

/// The stream's clock is restarted once it lags this far behind the arrival of the messages.
const CLOCK_LAG_MAX: Duration = Duration::from_millis(500);
/// On a congested link, a restart doesn't end the lag.
const CLOCK_RESTART_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// A message of a watch.
#[derive(Clone, Debug)]
pub(crate) struct Received {
    pub(crate) message: v1::WatchResponse,
    /// The node sent the message no earlier than this, if that is known.
    pub(crate) sent_after: Option<ClockInstant>,
}

/// A stream that stays open until it fails, or its last subscription is dropped.
#[derive(Debug)]
pub(crate) struct WatchStream {
    /// The number of watches bounds this channel.
    requests: mpsc::UnboundedSender<v1::WatchManyRequest>,
    watches: Arc<Mutex<Watches>>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug, Default)]
struct Watches {
    by_id: BTreeMap<i64, mpsc::Sender<Received>>,
    last_id: i64,
    /// True if further watches need a new stream.
    is_retired: bool,
    failure: Option<Status>,
}

impl WatchStream {
    /// Opens a stream with the metadata of `request`.
    pub(crate) fn spawn(channel: Channel, request: Request<()>, clock: Clock) -> Arc<Self> {
        let (requests, outgoing) = mpsc::unbounded_channel();
        let watches = Arc::<Mutex<Watches>>::default();
        let reader = Reader {
            clock: StreamClock::start(clock),
            requests: requests.clone(),
            watches: Arc::clone(&watches),
        };
        send(&requests, reader.clock.request());
        let request = request.map(|()| UnboundedReceiverStream::new(outgoing));
        Arc::new(Self {
            requests,
            watches,
            _task: AbortOnDropHandle::new(tokio::spawn(reader.run(channel, request))),
        })
    }

    /// Returns false if another watch needs a new stream.
    pub(crate) fn has_room(&self) -> bool {
        let watches = lock(&self.watches);
        // The node may not have ended the canceled watches yet, and counts them towards its limit.
        !watches.is_retired && watches.by_id.len() < WATCHES_PER_STREAM_MAX / 2
    }

    /// Starts a watch. `position_age` is the time since the client received the position in `watch`.
    pub(crate) fn subscribe(self: Arc<Self>, watch: v1::WatchRequest, position_age: Option<Duration>) -> Subscription {
        let (sender, messages) = mpsc::channel(1);
        let mut watches = lock(&self.watches);
        watches.last_id += 1;
        let watch_id = watches.last_id;
        if watches.failure.is_none() {
            watches.by_id.insert(watch_id, sender);
        }
        drop(watches);
        let resume = v1::ResumeWatch {
            create: Some(v1::CreateWatch {
                watch_id,
                watch: Some(watch),
            }),
            position_age: position_age.map(duration_to_proto),
        };
        send(&self.requests, Action::Resume(resume));
        Subscription {
            stream: self,
            watch_id,
            messages,
        }
    }
}

fn send(requests: &mpsc::UnboundedSender<v1::WatchManyRequest>, action: Action) {
    // If the stream has failed, its subscriptions report that.
    let _ = requests.send(v1::WatchManyRequest { request: Some(action) });
}

/// One watch on a [`WatchStream`]. Dropping it cancels the watch.
#[derive(Debug)]
pub(crate) struct Subscription {
    stream: Arc<WatchStream>,
    watch_id: i64,
    messages: mpsc::Receiver<Received>,
}

impl Subscription {
    /// Returns the watch's next message. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<Received, Status> {
        let Some(received) = self.messages.recv().await else {
            return Err(lock(&self.stream.watches).failure.clone().unwrap_or_else(stream_closed));
        };
        if received.message.kind() != Kind::Canceled {
            return Ok(received);
        }
        Err(match received.message.status.filter(|status| status.code != 0) {
            Some(it) => Status::with_details(it.code.into(), it.message.clone(), it.encode_to_vec().into()),
            None => stream_closed(),
        })
    }

    /// Keeps further watches from joining the stream. It may be dead, or have a token that has been replaced.
    pub(crate) fn retire_stream(&self) {
        lock(&self.stream.watches).is_retired = true;
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let watch_id = self.watch_id;
        lock(&self.stream.watches).by_id.remove(&watch_id);
        send(&self.stream.requests, Action::Cancel(v1::CancelWatch { watch_id }));
    }
}

/// The task that passes the node's messages to the subscriptions.
struct Reader {
    clock: StreamClock,
    requests: mpsc::UnboundedSender<v1::WatchManyRequest>,
    watches: Arc<Mutex<Watches>>,
}

impl Reader {
    async fn run(mut self, channel: Channel, request: Request<UnboundedReceiverStream<v1::WatchManyRequest>>) {
        let Err(status) = self.distribute(channel, request).await;
        let mut watches = lock(&self.watches);
        (watches.failure, watches.is_retired) = (Some(status), true);
        watches.by_id.clear();
    }

    async fn distribute(
        &mut self,
        channel: Channel,
        request: Request<UnboundedReceiverStream<v1::WatchManyRequest>>,
    ) -> Result<Infallible, Status> {
        let mut responses = RegistryClient::new(channel).watch_many(request).await?.into_inner();
        loop {
            let mut message = next_message(&mut responses).await?;
            let sent_after = message.clock.and_then(|reading| self.clock.sent_after(reading));
            if message.clock.is_some() && self.clock.restart_if_off(sent_after) {
                send(&self.requests, self.clock.request());
            }
            let mut watch_ids = std::mem::take(&mut message.watch_ids);
            let last_id = watch_ids.pop().unwrap_or(message.watch_id);
            let received = Received { message, sent_after };
            for watch_id in watch_ids {
                self.deliver(watch_id, received.clone()).await;
            }
            self.deliver(last_id, received).await;
        }
    }

    async fn deliver(&self, watch_id: i64, received: Received) {
        let subscription = lock(&self.watches).by_id.get(&watch_id).cloned();
        if let Some(subscription) = subscription {
            // This fails if the subscription has just been dropped.
            let _ = subscription.send(received).await;
        }
    }
}

/// Converts the readings of the node's clock for a stream to the client's clock.
#[derive(Debug)]
struct StreamClock {
    clock: Clock,
    seq: i64,
    /// The time just before the request `seq` was sent.
    started_at: ClockInstant,
    /// The same for the request before, until the node has received `seq`.
    previous_start: Option<ClockInstant>,
}

impl StreamClock {
    fn start(clock: Clock) -> Self {
        Self {
            clock,
            seq: 1,
            started_at: clock.now(),
            previous_start: None,
        }
    }

    fn request(&self) -> Action {
        Action::ShareProgress(v1::ShareProgress {
            interval: None,
            seq: self.seq,
        })
    }

    fn sent_after(&mut self, reading: v1::StreamClock) -> Option<ClockInstant> {
        let started_at = if reading.seq == self.seq {
            self.previous_start = None;
            self.started_at
        } else {
            self.previous_start.filter(|_| reading.seq == self.seq - 1)?
        };
        // A reading from the future shows that the client's clock has stood still, as in a paused virtual machine.
        let elapsed = duration_from_proto(reading.elapsed?).filter(|it| *it <= started_at.elapsed())?;
        Some(started_at.after(elapsed))
    }

    /// Returns true if the caller must send a new [`Self::request`].
    fn restart_if_off(&mut self, sent_after: Option<ClockInstant>) -> bool {
        // The first start includes the time to connect.
        let may_restart = self.seq == 1 || self.started_at.elapsed() >= CLOCK_RESTART_INTERVAL_MIN;
        let is_off = sent_after.is_none_or(|it| it.elapsed() > CLOCK_LAG_MAX);
        let restarts = may_restart && self.previous_start.is_none() && is_off;
        if restarts {
            self.seq += 1;
            self.previous_start = Some(std::mem::replace(&mut self.started_at, self.clock.now()));
        }
        restarts
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// Returns the time that a message may have spent in transit, and whether it restarts the clock.
    fn receive(clock: &mut StreamClock, seq: i64, elapsed: Duration) -> Option<(Duration, bool)> {
        let elapsed = Some(duration_to_proto(elapsed));
        let sent_after = clock.sent_after(v1::StreamClock { seq, elapsed })?;
        Some((sent_after.elapsed(), clock.restart_if_off(Some(sent_after))))
    }

    #[tokio::test(start_paused = true)]
    async fn time_in_transit_counts_and_restarts_the_clock() {
        let mut clock = StreamClock::start(Clock::Runtime);
        advance(ms(1_000)).await;
        assert_eq!(receive(&mut clock, 1, ms(900)), Some((ms(100), false)));
        advance(ms(5_000)).await;
        assert_eq!(receive(&mut clock, 1, ms(2_000)), Some((ms(4_000), true)));

        advance(ms(20_000)).await;
        let unanswered = receive(&mut clock, 1, ms(3_000));
        assert_eq!(unanswered, Some((ms(23_000), false)));
        assert_eq!(receive(&mut clock, 2, ms(19_000)), Some((ms(1_000), true)));
        advance(ms(2_000)).await;
        let too_soon = receive(&mut clock, 3, ms(1_000));
        assert_eq!(too_soon, Some((ms(1_000), false)));
        assert_eq!(receive(&mut clock, 2, ms(1_000)), None);
    }

    #[tokio::test(start_paused = true)]
    async fn reading_from_the_future_dates_nothing() {
        let mut clock = StreamClock::start(Clock::Runtime);
        advance(ms(1_000)).await;
        assert_eq!(receive(&mut clock, 1, ms(6_000)), None);
        assert!(clock.restart_if_off(None));
        advance(ms(1_000)).await;
        assert_eq!(receive(&mut clock, 2, ms(900)), Some((ms(100), false)));
    }
}
