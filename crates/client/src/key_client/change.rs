//! Waits for the next change of many ranges on one stream. Unlike a [`super::watch::KeyWatch`], it neither reads first
//! nor resumes.

use std::collections::VecDeque;

use roster_api::etcd::{
    errors::mark_definite_errors,
    rpc::{
        WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Request, Streaming, metadata::MetadataValue};

use super::{
    liveness::{Liveness, PROBE},
    requests::{KeySpan, watch_request},
};
use crate::Client;

/// The first thing that happens to a watch.
#[derive(Clone, Debug)]
pub enum Outcome {
    /// A key has changed in this revision.
    Changed(i64),
    /// The node no longer knows whether a key has changed.
    Compacted,
    Refused(String),
}

/// The reason why a stream has failed.
pub type Broken = String;

/// Dropping it ends the requests, and thereby the stream.
pub struct ChangeStream {
    requests: mpsc::UnboundedSender<WatchRequest>,
    responses: Streaming<WatchResponse>,
    /// The watches that the node has yet to confirm. A refusal has no id, but comes in this order.
    unconfirmed: VecDeque<i64>,
    liveness: Liveness,
}

impl ChangeStream {
    pub async fn open(client: &Client) -> Result<Self, Broken> {
        let send = |channel, mut request: Request<()>| {
            request.metadata_mut().remove("grpc-timeout");
            // This makes the node end the stream when it loses the quorum.
            request
                .metadata_mut()
                .insert("hasleader", MetadataValue::from_static("true"));
            let (requests, queue) = mpsc::unbounded_channel();
            // A proxy may hold back the headers until there is a message.
            drop(requests.send(PROBE));
            let request = request.map(|()| UnboundedReceiverStream::new(queue));
            let mut stub = WatchClient::new(channel);
            mark_definite_errors(async move { Ok(stub.watch(request).await?.map(|responses| (requests, responses))) })
        };
        let opened = client.call_idempotent((), send).await;
        let ((requests, responses), node) = opened.map_err(|error| error.to_string())?;
        Ok(Self {
            requests,
            responses,
            unconfirmed: VecDeque::new(),
            liveness: Liveness::new(client, node),
        })
    }

    /// Watches for a change after `revision`. `id` must be positive, and new to this stream.
    pub fn watch(&mut self, id: i64, keys: &impl KeySpan, revision: i64) {
        self.unconfirmed.push_back(id);
        let request = WatchCreateRequest {
            watch_id: id,
            fragment: true,
            ..watch_request(keys, revision + 1)
        };
        self.send(RequestUnion::CreateRequest(request));
    }

    pub fn cancel(&self, id: i64) {
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: id }));
    }

    fn send(&self, request: RequestUnion) {
        // `next` reports the end of the stream.
        drop(self.requests.send(WatchRequest {
            request_union: Some(request),
        }));
    }

    /// Returns the id and the outcome of a watch, which may have been cancelled since. Cancel-safe.
    pub async fn next(&mut self) -> Result<(i64, Outcome), Broken> {
        loop {
            let response = self.receive().await?;
            let id = if response.created {
                self.unconfirmed
                    .pop_front()
                    .ok_or("the node confirmed an unknown watch")?
            } else {
                response.watch_id
            };
            if let Some(event) = response.events.last() {
                let key = event.kv.as_ref().ok_or("the node sent an event without a key")?;
                return Ok((id, Outcome::Changed(key.mod_revision)));
            } else if response.compact_revision > 0 {
                return Ok((id, Outcome::Compacted));
            } else if response.canceled {
                return Ok((id, Outcome::Refused(response.cancel_reason)));
            }
        }
    }

    async fn receive(&mut self) -> Result<WatchResponse, Broken> {
        let probe = || drop(self.requests.send(PROBE));
        let response = self.liveness.wait(self.responses.message(), probe, true).await;
        let response = response.map_err(|_| "the node doesn't answer")?;
        let response = response.map_err(|status| status.message().to_owned())?;
        response.ok_or_else(|| "the node ended the stream".into())
    }
}
