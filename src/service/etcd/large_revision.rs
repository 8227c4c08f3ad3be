//! Encodes the events of a large revision in chunks (docs/design/watches.md).
//!
//! Clients resume after the last revision that they have seen, so all events of a revision must arrive in one message.
//! Deleting a range or revoking a lease can make that message far too large to buffer for each watcher. The node
//! therefore encodes the message in two passes. The first pass computes the length for gRPC's message header, and the
//! second streams the chunks at the rate at which the client reads them. The second pass rereads each chunk from the
//! history, so a client that stops reading doesn't pin old records in memory.

use std::sync::Arc;

use tonic::Status;

use super::{
    encoded_events::EncodedEvents,
    error,
    events::{EventFilter, RevisionRange},
};
use crate::{
    model::Revision,
    node::{Node, NodeError},
    service::limits::Limits,
    watch::KeyCursor,
};

/// The target size of a chunk. Events are added until the chunk reaches or exceeds this size.
const CHUNK_TARGET_BYTES: usize = 1 << 20;
/// The target size of a chunk of instance events. It is larger than the target for stored keys, because building each
/// chunk requires a scan of the affected services.
const MOUNTED_CHUNK_TARGET_BYTES: usize = 4 << 20;
/// The maximum total size of the events in one response. It is just below Protobuf's 2 GiB message limit, to leave
/// space for the other fields.
const EVENTS_MAX_BYTES: usize = 2_047 << 20;

/// The index of an event within its revision. Instance events come before events for stored keys.
#[derive(Clone, Copy)]
enum EventIndex {
    Mounted(usize),
    Stored(usize),
}

/// Consecutive events, and the start of the next chunk if there is one.
type Chunk = (EncodedEvents, Option<EventIndex>);

/// The error for a revision that the history no longer has. A new watch must start after `until`.
struct Compacted {
    until: Revision,
}

/// The events of one revision that a watch has yet to send.
pub(super) struct LargeRevision {
    reader: ChunkReader,
    /// The index of each remaining chunk's first event, and the chunk's encoded size.
    chunks: std::vec::IntoIter<(EventIndex, usize)>,
}

pub(super) enum Measurement {
    /// The events fit into one chunk, so they needn't be encoded again.
    Whole(EncodedEvents),
    Chunked(LargeRevision),
    /// The events have been compacted, or they exceed the maximum message size. A new watch must start after `until`.
    Unavailable {
        until: Revision,
    },
}

impl LargeRevision {
    /// Computes the encoded size of the events in the revision that follows `revisions.after`.
    pub(super) async fn measure(
        limits: &'static Limits,
        node: &Node,
        filter: &Arc<EventFilter>,
        revisions: RevisionRange,
    ) -> Result<Measurement, Status> {
        let reader = ChunkReader {
            limits,
            node: node.clone(),
            filter: Arc::clone(filter),
            after: revisions.after,
        };
        let mut next = Some(if revisions.instances_changed_after == Some(revisions.after) {
            EventIndex::Mounted(0)
        } else {
            EventIndex::Stored(0)
        });
        let (mut chunks, mut total_bytes) = (Vec::new(), 0);
        while let Some(start) = next {
            let events;
            (events, next) = match reader.read(start).await? {
                Ok(chunk) => chunk,
                Err(Compacted { until }) => return Ok(Measurement::Unavailable { until }),
            };
            total_bytes += events.as_bytes().len();
            if total_bytes > EVENTS_MAX_BYTES {
                return Ok(Measurement::Unavailable {
                    until: revisions.after.next(),
                });
            } else if chunks.is_empty() && next.is_none() {
                return Ok(Measurement::Whole(events));
            } else if events.count() > 0 {
                chunks.push((start, events.as_bytes().len()));
            }
        }
        let chunks = chunks.into_iter();
        Ok(Measurement::Chunked(Self { reader, chunks }))
    }

    pub(super) fn remaining_bytes(&self) -> usize {
        self.chunks.as_slice().iter().map(|(_, bytes)| bytes).sum()
    }

    /// Returns the next chunk. After an error, the message can't be completed, so the stream must end.
    pub(super) async fn next_chunk(&mut self) -> Result<Option<EncodedEvents>, Status> {
        let Some((start, bytes)) = self.chunks.next() else {
            return Ok(None);
        };
        match self.reader.read(start).await? {
            Ok((events, _)) if events.as_bytes().len() == bytes => Ok(Some(events)),
            Ok(_) => Err(Status::internal(
                "watch closed: the size of a revision's events changed while they were being sent",
            )),
            Err(_) => Err(Status::unavailable(
                "watch closed: a revision was compacted while it was being sent",
            )),
        }
    }
}

/// Reads the events of the revision that follows `after`.
#[derive(Clone)]
struct ChunkReader {
    limits: &'static Limits,
    node: Node,
    filter: Arc<EventFilter>,
    after: Revision,
}

impl ChunkReader {
    async fn read(&self, start: EventIndex) -> Result<Result<Chunk, Compacted>, Status> {
        // Encoding a chunk of stored keys costs about as much as encoding the largest ordinary response, so the chunk
        // doesn't need to queue behind scans.
        let queue = match start {
            EventIndex::Mounted(_) => &self.limits.queues.bulk_events,
            EventIndex::Stored(_) => &self.limits.queues.live_events,
        };
        loop {
            // Drop the guard returned by `wait_for_memory` before waiting in `queue`. Otherwise, a client with a
            // backlog in `queue` could block all other clients that are waiting for memory.
            drop(self.limits.wait_for_memory().await);
            let reader = self.clone();
            let chunk = queue.run(move || match start {
                _ if reader.limits.is_memory_exhausted() => None,
                EventIndex::Mounted(index) => Some(reader.encode_mounted(index)),
                EventIndex::Stored(index) => Some(reader.encode_stored(index, EncodedEvents::default())),
            });
            if let Some(chunk) = chunk.await.map_err(|_| error::from_node(NodeError::ShuttingDown))? {
                return Ok(chunk);
            }
        }
    }

    /// Encodes the events for instances, then fills the rest of the chunk with the events for stored keys.
    fn encode_mounted(&self, start: usize) -> Result<Chunk, Compacted> {
        let Self {
            node, filter, after, ..
        } = self;
        let (range, mut events) = (&filter.range, EncodedEvents::default());
        if !filter.overlaps_mount {
            return self.encode_stored(0, events);
        }
        let history = node.hub().changes_after(*after, &range.selector(node.mounts()));
        let (changes, state) = history.map_err(|until| Compacted { until })?;
        let count = changes.partition_point(|change| change.revision == after.next());
        let candidates = range.events(node.mounts(), &state, &changes, count, filter.with_previous);
        for (index, render) in candidates.enumerate().skip(start) {
            if events.as_bytes().len() >= MOUNTED_CHUNK_TARGET_BYTES {
                return Ok((events, Some(EventIndex::Mounted(index))));
            }
            let event = render();
            if filter.wants_event(&event) {
                events.push(&event);
            }
        }
        self.encode_stored(0, events)
    }

    fn encode_stored(&self, start: usize, mut events: EncodedEvents) -> Result<Chunk, Compacted> {
        let Self {
            node, filter, after, ..
        } = self;
        if !filter.may_have_stored_keys {
            return Ok((events, None));
        }
        let (history, revision) = (node.hub().key_history(), after.next());
        let changes = history.changes_from(KeyCursor { revision, index: start });
        let changes = changes.map_err(|until| Compacted { until })?;
        let changes = (start..).zip(changes.take_while(|change| change.revision == revision));
        for (index, change) in changes.filter(|(_, change)| filter.wants_change(node, change)) {
            if events.as_bytes().len() >= CHUNK_TARGET_BYTES {
                return Ok((events, Some(EventIndex::Stored(index))));
            }
            events.push_change(change, filter.shows_previous(change));
        }
        Ok((events, None))
    }
}
