//! Renews leases over a stream.
//!
//! In etcd, each request renews one lease, and the server responds to the requests on a stream in order. Each response
//! is therefore matched to the oldest in-flight request, with the lease id as a sanity check.

use futures_util::StreamExt as _;
use roster_bench::{
    backend::{RenewalCounts, ResponseStream},
    measure::CallError,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{client::Grpc, codegen::http::uri::PathAndQuery, transport::Channel};
use tonic_prost::ProstCodec;

use super::error::status_to_call_error;

/// A request to renew one lease. etcd's protocol has no sequence number, so `seq` is only tracked client-side.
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

/// Opens an `etcdserverpb.Lease/LeaseKeepAlive` stream.
pub(super) async fn open(
    channel: Channel,
    requests: mpsc::Receiver<Renewal>,
) -> Result<ResponseStream<RenewalCounts>, CallError> {
    let (in_flight_tx, in_flight_rx) = std::sync::mpsc::channel();
    let requests = ReceiverStream::new(requests).map(move |renewal| {
        // This fails only if the response stream has been dropped.
        let _ = in_flight_tx.send(renewal);
        KeepAliveRequest { id: renewal.id }
    });
    let mut grpc = Grpc::new(channel);
    grpc.ready()
        .await
        .map_err(|error| CallError::new("UNREACHABLE", error.to_string()))?;
    let path = PathAndQuery::from_static("/etcdserverpb.Lease/LeaseKeepAlive");
    let result = grpc
        .streaming(tonic::Request::new(requests), path, ProstCodec::default())
        .await;
    let responses = result.map_err(|status| status_to_call_error(&status))?.into_inner();
    let responses = responses.map(move |response| {
        let KeepAliveResponse { id, ttl } = response.map_err(|status| status_to_call_error(&status))?;
        match in_flight_rx.try_recv() {
            Ok(renewal) if renewal.id == id => Ok(RenewalCounts {
                seq: renewal.seq,
                renewed: (ttl > 0).into(),
                not_found: (ttl <= 0).into(),
                unconfirmed: 0,
            }),
            _ => Err(CallError::new(
                "FOREIGN",
                "keep-alive response has an unexpected lease id",
            )),
        }
    });
    Ok(responses.boxed())
}
