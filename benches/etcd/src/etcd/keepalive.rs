//! Renews leases over a stream.
//!
//! In etcd, a message renews one lease. The server processes the messages of a stream one after another, so its
//! responses arrive in the same order. A response is therefore matched with the oldest unanswered message, and its
//! lease id is checked.

use futures_util::StreamExt as _;
use roster_bench::{
    backend::{Renewed, Responses},
    measure::CallError,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{client::Grpc, codegen::http::uri::PathAndQuery, transport::Channel};
use tonic_prost::ProstCodec;

use super::error::status_error;

/// A renewal of one lease. etcd has no `seq`, so it stays in the client.
#[derive(Clone, Copy)]
pub(super) struct Renewal {
    pub(super) seq: i64,
    pub(super) id: i64,
}

/// The message `etcdserverpb.LeaseKeepAliveRequest`.
#[derive(Clone, PartialEq, prost::Message)]
struct KeepAliveRequest {
    #[prost(int64, tag = "1")]
    id: i64,
}

/// The message `etcdserverpb.LeaseKeepAliveResponse`, without its header.
#[derive(Clone, PartialEq, prost::Message)]
struct KeepAliveResponse {
    #[prost(int64, tag = "2")]
    id: i64,
    /// The remaining TTL in seconds, or 0 if the lease doesn't exist.
    #[prost(int64, tag = "3")]
    ttl: i64,
}

/// Opens a stream of the method `etcdserverpb.Lease/LeaseKeepAlive`.
pub(super) async fn open(channel: Channel, requests: mpsc::Receiver<Renewal>) -> Result<Responses<Renewed>, CallError> {
    let (sent, unanswered) = std::sync::mpsc::channel();
    let requests = ReceiverStream::new(requests).map(move |renewal| {
        // This fails only if the responses are no longer read.
        let _ = sent.send(renewal);
        KeepAliveRequest { id: renewal.id }
    });
    let mut grpc = Grpc::new(channel);
    grpc.ready()
        .await
        .map_err(|error| CallError::new("UNREACHABLE", error.to_string()))?;
    let path = PathAndQuery::from_static("/etcdserverpb.Lease/LeaseKeepAlive");
    let opened = grpc
        .streaming(tonic::Request::new(requests), path, ProstCodec::default())
        .await;
    let responses = opened.map_err(|status| status_error(&status))?.into_inner();
    let responses = responses.map(move |response| {
        let KeepAliveResponse { id, ttl } = response.map_err(|status| status_error(&status))?;
        match unanswered.try_recv() {
            Ok(renewal) if renewal.id == id => Ok(Renewed {
                seq: renewal.seq,
                renewed: (ttl > 0).into(),
                not_found: (ttl <= 0).into(),
                unconfirmed: 0,
            }),
            _ => Err(CallError::new("FOREIGN", "received a response for another lease")),
        }
    });
    Ok(responses.boxed())
}
