//! Tests that a watch id on a WatchMany stream can be reused immediately after the client receives CANCELED.

use roster::{
    watch::HubLimits,
    wire::v1::{WatchRequest, WatchResponse, watch_response::Kind},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::fixture::{Nodes, put, registry, run_test};
use crate::support::{cancel, create, next, of};

/// The number of iterations. Creating the new watch races with cleaning up the old one, and either order must work.
const ATTEMPTS: usize = 200;

async fn reuse_watch_id(nodes: &Nodes) {
    let node = &nodes.nodes[0];
    put(node, 0, "there").await;
    let watch = WatchRequest {
        selector: Some(of("web")),
        ..WatchRequest::default()
    };
    let (requests, received) = mpsc::channel(8);
    let stream = registry(node).watch_many(ReceiverStream::new(received)).await;
    let mut stream = stream.unwrap().into_inner();
    for turn in 0..ATTEMPTS {
        requests.send(create(7, watch.clone())).await.unwrap();
        let first = message(&mut stream).await;
        assert_eq!(first.kind(), Kind::Snapshot, "turn {turn}: {first:?}");
        requests.send(cancel(7)).await.unwrap();
        let end = message(&mut stream).await;
        assert_eq!(
            (end.kind(), end.status.map(|status| status.code)),
            (Kind::Canceled, Some(0))
        );
    }
}

async fn message(stream: &mut Streaming<WatchResponse>) -> WatchResponse {
    let message = next(stream).await.unwrap();
    assert_eq!(message.watch_id, 7);
    message
}

#[test]
fn id_of_ended_watch_can_be_reused() {
    run_test(1, HubLimits::default(), 2, reuse_watch_id);
}
