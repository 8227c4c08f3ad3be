//! Watches keys, and fails over between nodes without missing or repeating an event.

use std::{sync::Arc, time::Duration};

use roster_api::{
    error::Reason,
    etcd::{
        errors::mark_definite_errors,
        rpc::{
            Event, RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest, WatchResponse, kv_client::KvClient,
            watch_client::WatchClient, watch_request::RequestUnion,
        },
    },
};
use tokio::{
    sync::{Notify, mpsc},
    time::sleep,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Extensions, Request, Response, Status, Streaming,
    metadata::{MetadataMap, MetadataValue},
    transport::Channel,
};

use super::{
    liveness::{Liveness, PROBE},
    requests::{KeySpan, watch_request},
};
use crate::{Client, Endpoint, Error, ErrorKind};

/// The delay before reopening a broken stream. It prevents a busy loop if the nodes close every new stream immediately.
const REOPEN_DELAY: Duration = Duration::from_millis(50);

pub enum Update {
    /// The events of one or more complete revisions. Empty if the revision has advanced without any events.
    Events(Vec<Event>),
    /// The stream failed. The next call resumes the watch, on another node if necessary.
    Interrupted(Error),
    /// The watch has resumed on the given endpoint.
    Resumed(Endpoint),
    /// The requested revision has been compacted. Holds the first revision that can be watched. No updates follow.
    Compacted(i64),
}

/// The reason why a watch can't continue.
pub enum WatchEnded {
    Call(Error),
    Other(String),
}

pub struct KeyWatch {
    client: Client,
    /// The request that resumes the watch.
    request: WatchCreateRequest,
    /// The cluster that the revisions refer to.
    cluster_id: u64,
    /// The probes also tell the revision. An idle watch would otherwise resume from one that was compacted long ago.
    stream: Option<(Stream, Liveness)>,
    wants_progress: Arc<Notify>,
    stale: bool,
}

impl KeyWatch {
    /// Opens a watch that starts at `start_revision`. If `start_revision` is 0, the watch starts after the current
    /// revision.
    pub async fn open(client: &Client, keys: &impl KeySpan, start_revision: i64, prev_kv: bool) -> Result<Self, Error> {
        Self::open_with(client, keys, start_revision, prev_kv, false).await
    }

    /// Like [`Self::open`]. A watch that is `stale` also works on a node without a quorum, which may miss changes.
    pub async fn open_with(
        client: &Client,
        keys: &impl KeySpan,
        start_revision: i64,
        prev_kv: bool,
        stale: bool,
    ) -> Result<Self, Error> {
        let request = WatchCreateRequest {
            prev_kv,
            ..watch_request(keys, start_revision)
        };
        let (stream, endpoint) = Stream::open(client, &request, stale).await?;
        Ok(Self {
            stale,
            client: client.clone(),
            request: WatchCreateRequest {
                start_revision: stream.start_revision,
                ..request
            },
            cluster_id: stream.cluster_id,
            stream: Some((stream, Liveness::new(client, endpoint))),
            wants_progress: Arc::default(),
        })
    }

    /// Makes the watch also ask for the node's progress whenever `wants_progress` is notified.
    pub fn with_progress_on_demand(self, wants_progress: Arc<Notify>) -> Self {
        Self { wants_progress, ..self }
    }

    /// Returns the first revision whose events haven't been returned yet.
    pub fn next_revision(&self) -> i64 {
        self.request.start_revision
    }

    pub async fn next(&mut self) -> Result<Update, WatchEnded> {
        let Some((stream, liveness)) = &mut self.stream else {
            return self.resume().await;
        };
        match stream.receive(liveness, &self.wants_progress).await {
            Ok(response) => self.on_response(response),
            Err(error) => {
                self.stream = None;
                on_error(error, true)
            }
        }
    }

    async fn resume(&mut self) -> Result<Update, WatchEnded> {
        sleep(REOPEN_DELAY).await;
        match Stream::open(&self.client, &self.request, self.stale).await {
            Ok((stream, endpoint)) if stream.cluster_id == self.cluster_id => {
                self.stream = Some((stream, Liveness::new(&self.client, endpoint.clone())));
                Ok(Update::Resumed(endpoint))
            }
            Ok((_, endpoint)) => Err(WatchEnded::Other(format!(
                "cannot resume the watch: {endpoint} belongs to another cluster; read the keys again"
            ))),
            Err(error) => on_error(error, false),
        }
    }

    fn on_response(&mut self, response: WatchResponse) -> Result<Update, WatchEnded> {
        if response.compact_revision > 0 {
            return Ok(Update::Compacted(response.compact_revision));
        }
        if response.canceled {
            let reason = response.cancel_reason;
            return Err(WatchEnded::Other(format!("the node canceled the watch: {reason}")));
        }
        let reached = match response.events.last() {
            Some(event) => event.kv.as_ref().map(|kv| kv.mod_revision),
            // The `created` response is sent before any past events, so its revision doesn't count as progress.
            None if response.created => None,
            None => response.header.map(|header| header.revision),
        };
        self.request.start_revision = self.next_revision().max(reached.unwrap_or(0).saturating_add(1));
        Ok(Update::Events(response.events))
    }
}

fn on_error(error: Error, is_stream_error: bool) -> Result<Update, WatchEnded> {
    // If an open stream fails with an invalid token, reconnect: the token file may hold a new token by now.
    if error.is_permanent() && !(is_stream_error && error.reason() == Some(Reason::TokenInvalid)) {
        return Err(WatchEnded::Call(error));
    }
    Ok(Update::Interrupted(error))
}

/// A stream to one node that carries a single watch.
struct Stream {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
    cluster_id: u64,
    start_revision: i64,
    /// True while the watch starts in the future. The node answers no probe until then.
    is_ahead: bool,
}

impl Stream {
    async fn open(client: &Client, create: &WatchCreateRequest, stale: bool) -> Result<(Self, Endpoint), Error> {
        let attempt = |channel: Channel, probe: Request<RangeRequest>| {
            mark_definite_errors(async move {
                // Read first, to check that the node has a quorum. A node without a quorum would accept the watch and
                // then send nothing.
                let mut metadata = probe.metadata().clone();
                metadata.remove("grpc-timeout");
                if !stale {
                    // This makes the node end the stream when it loses the quorum.
                    metadata.insert("hasleader", MetadataValue::from_static("true"));
                }
                let read = KvClient::new(channel.clone()).range(probe).await?.into_inner();
                Self::open_after_read(channel, metadata, &read, create.clone())
                    .await
                    .map(Response::new)
            })
        };
        let probe = RangeRequest {
            key: create.key.clone(),
            keys_only: true,
            serializable: stale,
            ..Default::default()
        };
        client.call_idempotent(probe, attempt).await
    }

    async fn open_after_read(
        channel: Channel,
        metadata: MetadataMap,
        read: &RangeResponse,
        mut create: WatchCreateRequest,
    ) -> Result<Self, Status> {
        let next_revision = read.header.unwrap_or_default().revision.saturating_add(1);
        if create.start_revision == 0 {
            create.start_revision = next_revision;
        }
        let start_revision = create.start_revision;
        let (requests, queue) = mpsc::channel(2);
        let request_union = Some(RequestUnion::CreateRequest(create));
        for request in [WatchRequest { request_union }, PROBE] {
            requests.try_send(request).expect("the queue has room for both");
        }
        let request = Request::from_parts(metadata, Extensions::new(), ReceiverStream::new(queue));
        // Remove the message size limit, because all events of a revision arrive in one message, no matter how many
        // there are.
        let mut stub = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        Ok(Self {
            responses: stub.watch(request).await?.into_inner(),
            requests,
            cluster_id: read.header.as_ref().map_or(0, |header| header.cluster_id),
            start_revision,
            is_ahead: start_revision > next_revision,
        })
    }

    async fn receive(&mut self, liveness: &mut Liveness, wants_progress: &Notify) -> Result<WatchResponse, Error> {
        let probe = || {
            if let Err(error) = self.requests.try_send(PROBE) {
                tracing::debug!(%error, "cannot request the progress of a watch");
            }
        };
        let message = loop {
            let message = mark_definite_errors(self.responses.message());
            tokio::select! {
                message = liveness.wait(message, probe, !self.is_ahead) => break message?,
                () = wants_progress.notified() => probe(),
            }
        };
        let message = message.and_then(|it| it.ok_or_else(|| Status::from_error("the node closed the stream".into())));
        let message = message.map_err(|it| Error::new(&liveness.node, ErrorKind::from_status(&it, Duration::ZERO)))?;
        self.is_ahead &= message.created;
        Ok(message)
    }
}
