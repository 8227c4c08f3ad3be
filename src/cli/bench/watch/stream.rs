//! A stream with many watches. It is opened before the first write, and read until all writes have arrived.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use roster_client::code_name;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Streaming, transport::Channel};

use super::super::measure::{CallError, Deliveries, Faults, LiveCounters, Mark, Schedule, Tally, WriteCounts, micros};
use crate::wire::{
    error::ApiError,
    raw,
    unread::registry_client::RegistryClient,
    v1::{self, watch_many_request::Request, watch_request::Start, watch_response::Kind},
};

/// The field numbers of the record in a change, and of the version, which contains the mark, in a record.
const RECORD: u32 = 2;
const VERSION: u32 = 7;

/// One watch of the stream.
#[derive(Debug)]
struct Watcher {
    seen: Deliveries,
    /// Whether the node has ended the watch.
    ended: bool,
}

/// An open stream with its watches.
#[derive(Debug)]
pub(super) struct StreamWatchers {
    /// Keeps the request side of the stream open. Closing it would only tell the node that no more watches follow.
    _requests: mpsc::Sender<v1::WatchManyRequest>,
    messages: Streaming<raw::WatchResponse>,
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

impl StreamWatchers {
    /// Opens `count` watches of an empty service, and waits until each has started.
    ///
    /// # Errors
    /// The node rejects a watch, or the service isn't empty.
    pub(super) async fn open(
        channel: Channel,
        count: usize,
        selector: &v1::Selector,
        nothing: &Deliveries,
    ) -> Result<Self, CallError> {
        let (requests, queue) = mpsc::channel(count);
        for watch_id in (1..).take(count) {
            let watch = v1::WatchRequest {
                selector: Some(selector.clone()),
                start: Some(Start::Snapshot(true)),
                ..Default::default()
            };
            let watch = Some(watch);
            let create = v1::WatchManyRequest {
                request: Some(Request::Create(v1::CreateWatch { watch_id, watch })),
            };
            requests.try_send(create).expect("the queue has room for all watches");
        }
        let mut client = RegistryClient::new(channel);
        let mut messages = client.watch_many(ReceiverStream::new(queue)).await?.into_inner();
        let mut begun = 0;
        while begun < count {
            let Some(message) = messages.message().await? else {
                return Err(CallError::new("ENDED", "the node ended the stream"));
            };
            match message.kind() {
                Kind::Canceled => return Err(canceled(&message)),
                Kind::Snapshot if message.changes.is_empty() => begun += 1,
                Kind::Snapshot | Kind::Changes | Kind::Unspecified => {
                    return Err(CallError::new("FOREIGN", "another client writes to this run's service"));
                }
                Kind::Progress => {}
            }
        }
        let watcher = || Watcher {
            seen: nothing.clone(),
            ended: false,
        };
        Ok(Self {
            _requests: requests,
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
                message = self.messages.message() => message,
                told = &mut around.all_written, if give_up.is_none() => {
                    // Receiving can't fail, because `around.written` keeps the sender alive.
                    let _told = told;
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
                Err(status) => {
                    self.broken(&mut tally, status.into());
                    break;
                }
            }
        }
        self.total(tally, give_up.as_ref().map(|(written, _)| written.as_slice()))
    }

    fn take(&mut self, message: &raw::WatchResponse, around: &StreamContext, tally: &mut Tally) {
        // Progress messages for the whole stream have id 0, which no watch uses.
        let place = usize::try_from(message.watch_id - 1).ok();
        let Some(watcher) = place.and_then(|place| self.watchers.get_mut(place)) else {
            return;
        };
        match message.kind() {
            Kind::Canceled => {
                watcher.ended = true;
                around.live.failed();
                tally.failed(canceled(message));
                return;
            }
            Kind::Snapshot => watcher.seen.snapshot(),
            Kind::Changes => {}
            Kind::Progress | Kind::Unspecified => return,
        }
        let now = Instant::now();
        let now_us = micros(now - around.epoch);
        let counts_from_us = micros(around.schedule.measured_from() - around.epoch);
        let mut news = 0;
        for change in &message.changes {
            let Some(mark) = parse_mark(change) else {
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

/// Returns the mark of a record that one of the run's writers has put. A removal contains no record.
fn parse_mark(change: &[u8]) -> Option<Mark> {
    Mark::read(field(field(change, RECORD)?, VERSION)?)
}

/// Returns a length-delimited field of an encoded message, without decoding the fields after it.
fn field(mut message: &[u8], wanted: u32) -> Option<&[u8]> {
    while !message.is_empty() {
        let (tag, wire_type) = decode_key(&mut message).ok()?;
        if wire_type == WireType::LengthDelimited {
            let length = decode_varint(&mut message).ok()?;
            let (field, rest) = message.split_at_checked(usize::try_from(length).ok()?)?;
            if tag == wanted {
                return Some(field);
            }
            message = rest;
        } else {
            skip_field(wire_type, tag, &mut message, DecodeContext::default()).ok()?;
        }
    }
    None
}

async fn sleep_until(deadline: Option<tokio::time::Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Returns the reason why a node has ended a watch.
fn canceled(message: &raw::WatchResponse) -> CallError {
    let status = message.status.clone().unwrap_or_default();
    match ApiError::from_proto(&status) {
        Some(detail) => CallError::new(detail.reason.name(), detail.message),
        None => CallError::new(code_name(status.code.into()), status.message),
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    #[test]
    fn mark_is_only_read_from_puts() {
        let mark = Mark {
            writer: 3,
            number: 41,
            sent_us: 1_234,
        };
        let put = |version: String| v1::Change {
            kind: v1::change::Kind::Put.into(),
            instance: Some(v1::Instance {
                key: Some(v1::InstanceKey::default()),
                weight: Some(1_000_000),
                version,
                tags: vec!["behind".into()],
                ..Default::default()
            }),
            revision: 9,
            ..Default::default()
        };
        assert_eq!(parse_mark(&put(mark.text()).encode_to_vec()), Some(mark));
        assert_eq!(parse_mark(&put("1.2.3".into()).encode_to_vec()), None);
        assert_eq!(parse_mark(&put(String::new()).encode_to_vec()), None);
        let removal = v1::Change {
            kind: v1::change::Kind::Remove.into(),
            removed: Some(v1::InstanceKey::default()),
            ..Default::default()
        };
        assert_eq!(parse_mark(&removal.encode_to_vec()), None);
        let whole = put(mark.text()).encode_to_vec();
        assert!((0..20).all(|length| parse_mark(&whole[..length]).is_none()));
    }
}
