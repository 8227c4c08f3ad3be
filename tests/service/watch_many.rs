//! Tests of WatchMany: many watches on one stream.

use std::collections::BTreeSet;

use roster_core::wire::{
    ApiError, Reason,
    v1::{WatchManyRequest, WatchRequest, WatchResponse, watch_response::Kind},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::service::{
    harness::processes::{Cluster, Node},
    support::{
        cancel_watch_request, create_watch_request, error_detail, new_instance, next_message, next_skipping_progress,
        put, watch_service_request,
    },
};

async fn open_stream(node: &Node) -> (mpsc::Sender<WatchManyRequest>, Streaming<WatchResponse>) {
    let (sender, requests) = mpsc::channel(2_000);
    // The node sends the response headers without waiting for a request.
    let stream = node.registry().await.watch_many(ReceiverStream::new(requests)).await;
    (sender, stream.expect("the stream opens").into_inner())
}

async fn next_cancellation(stream: &mut Streaming<WatchResponse>) -> (i64, Option<ApiError>) {
    loop {
        let message = next_skipping_progress(stream).await;
        if message.kind() == Kind::Canceled {
            let status = message.status.expect("CANCELED has a status");
            assert_eq!(status.code == 0, ApiError::from_proto(&status).is_none());
            return (message.watch_id, ApiError::from_proto(&status));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_continue_after_request_stream_closes() {
    let cluster = Cluster::start(1).await;
    let (sender, mut stream) = open_stream(&cluster.nodes[0]).await;
    for id in 1..=3 {
        sender
            .send(create_watch_request(id, watch_service_request(&format!("s{id}"))))
            .await
            .expect("the stream is open");
    }
    drop(sender);
    let mut started = BTreeSet::new();
    while started.len() < 3 {
        let message = next_skipping_progress(&mut stream).await;
        assert_eq!((message.kind(), message.more), (Kind::Snapshot, false));
        started.insert(message.watch_id);
    }
    let mut client = cluster.nodes[0].registry().await;
    for id in 1..=3 {
        put(&mut client, new_instance(&format!("s{id}"), "a", 0)).await;
        let message = next_skipping_progress(&mut stream).await;
        assert_eq!((message.watch_id, message.kind()), (id, Kind::Changes));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_watch_does_not_affect_others() {
    let cluster = Cluster::start(1).await;
    let (sender, mut stream) = open_stream(&cluster.nodes[0]).await;
    let send = |request| async { sender.send(request).await.expect("the stream is open") };
    send(create_watch_request(1, watch_service_request("web"))).await;
    assert_eq!(next_skipping_progress(&mut stream).await.kind(), Kind::Snapshot);

    for (request, watch_id, path) in [
        (
            create_watch_request(0, watch_service_request("web")),
            0,
            "create.watch_id",
        ),
        (
            create_watch_request(1, watch_service_request("web")),
            1,
            "create.watch_id",
        ),
        (
            create_watch_request(7, WatchRequest::default()),
            7,
            "create.watch.selector",
        ),
    ] {
        send(request).await;
        let (id, reason) = next_cancellation(&mut stream).await;
        let reason = reason.expect("the error has a reason");
        assert_eq!(
            (id, reason.reason, reason.violations[0].0.as_str()),
            (watch_id, Reason::InvalidField, path)
        );
    }
    let mut client = cluster.nodes[0].registry().await;
    put(&mut client, new_instance("web", "a", 0)).await;
    let step = next_skipping_progress(&mut stream).await;
    assert_eq!(
        (step.watch_id, step.kind()),
        (1, Kind::Changes),
        "the existing watch continues"
    );

    send(cancel_watch_request(99)).await;
    send(cancel_watch_request(1)).await;
    assert_eq!(next_cancellation(&mut stream).await, (1, None));
    send(create_watch_request(1, watch_service_request("web"))).await;
    assert_eq!(
        next_skipping_progress(&mut stream).await.kind(),
        Kind::Snapshot,
        "the id can be used again"
    );
    send(cancel_watch_request(1)).await;
    drop(sender);
    assert_eq!(next_cancellation(&mut stream).await, (1, None));
    let end = next_message(&mut stream).await.expect_err("no watch is left");
    assert_eq!(end.code(), tonic::Code::Ok);
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_is_limited_to_1000_watches() {
    let cluster = Cluster::start(1).await;
    let (sender, mut stream) = open_stream(&cluster.nodes[0]).await;
    for id in 1..=1_001 {
        sender
            .send(create_watch_request(id, watch_service_request("none")))
            .await
            .expect("the stream is open");
    }
    let (id, reason) = next_cancellation(&mut stream).await;
    let reason = reason.expect("the error has a reason");
    assert_eq!((id, reason.reason), (1_001, Reason::TooManyWatches));
    assert!(reason.quota.is_some() && reason.retry_after.is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_request_ends_the_stream() {
    let cluster = Cluster::start(1).await;
    let (sender, mut stream) = open_stream(&cluster.nodes[0]).await;
    sender
        .send(WatchManyRequest::default())
        .await
        .expect("the stream is open");
    let end = next_message(&mut stream).await.expect_err("the stream has ended");
    assert_eq!(error_detail(&end).violations[0].0, "request");
}
