//! Tests that a watch id on a WatchMany stream can be reused immediately after the client receives CANCELED.

use roster_core::{
    watch::HubLimits,
    wire::v1::{WatchRequest, WatchResponse, watch_response::Kind},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::fixture::{TestCluster, in_process_client, put, run_test};
use crate::service::support::{cancel_watch_request, create_watch_request, next_message, service_selector};

/// The number of times the watch id is reused. Creating the new watch races with cleaning up the old one, so repeat
/// often enough to hit both orders.
const REUSE_ITERATIONS: usize = 200;

async fn reuse_watch_id(cluster: &TestCluster) {
    let node = &cluster.nodes[0];
    put(node, 0, "there").await;
    let watch = WatchRequest {
        selector: Some(service_selector("web")),
        ..WatchRequest::default()
    };
    let (requests, received) = mpsc::channel(8);
    let stream = in_process_client(node).watch_many(ReceiverStream::new(received)).await;
    let mut stream = stream.unwrap().into_inner();
    for iteration in 0..REUSE_ITERATIONS {
        requests.send(create_watch_request(7, watch.clone())).await.unwrap();
        let first = next_watch_message(&mut stream).await;
        assert_eq!(first.kind(), Kind::Snapshot, "iteration {iteration}: {first:?}");
        requests.send(cancel_watch_request(7)).await.unwrap();
        let end = next_watch_message(&mut stream).await;
        assert_eq!(
            (end.kind(), end.status.map(|status| status.code)),
            (Kind::Canceled, Some(0))
        );
    }
}

async fn next_watch_message(stream: &mut Streaming<WatchResponse>) -> WatchResponse {
    let message = next_message(stream).await.unwrap();
    assert_eq!(message.watch_id, 7);
    message
}

#[test]
fn canceled_watch_id_can_be_reused() {
    run_test(1, HubLimits::default(), 2, reuse_watch_id);
}
