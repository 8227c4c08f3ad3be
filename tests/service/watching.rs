//! Tests of Watch: one watch on one stream.

use std::time::Duration;

use prost::Message as _;
use roster_core::{
    model::limits::MESSAGE_MAX_BYTES,
    wire::{
        Reason,
        v1::{
            DeregisterRequest, ListRequest, Position, UpdateRequest, WatchRequest, change, instance, reset,
            watch_request::Start, watch_response::Kind,
        },
    },
};
use tokio::time::Instant;

use crate::service::{
    harness::processes::Cluster,
    support::{
        View, error_detail, key, new_instance, next_message, next_skipping_progress, proto_duration, put,
        service_selector, watch_service_request,
    },
};

#[tokio::test(flavor = "multi_thread")]
async fn watch_sends_existing_instances_then_changes() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.nodes[0].registry().await;
    let first = put(&mut client, new_instance("web", "a", 0)).await;
    let mut watch = client
        .watch(watch_service_request("web"))
        .await
        .expect("the watch starts")
        .into_inner();

    let snapshot = next_message(&mut watch).await.expect("the node sends a message");
    assert_eq!((snapshot.kind(), snapshot.more), (Kind::Snapshot, false));
    assert_eq!(snapshot.changes[0].instance, first.instance);
    let header = snapshot.header.clone().expect("the response has a header");
    assert!(header.stale && header.age.is_some(), "{header:?}");

    let second = put(&mut client, new_instance("web", "b", 0)).await;
    put(&mut client, new_instance("else", "c", 0)).await;
    let step = next_skipping_progress(&mut watch).await;
    assert_eq!((step.kind(), step.changes.len()), (Kind::Changes, 1));
    assert_eq!(step.changes[0].instance, second.instance);
    assert_eq!(
        step.position.expect("the step is complete").revision,
        second.header.expect("the response has a header").revision
    );

    let response = client
        .deregister(DeregisterRequest {
            key: Some(key("web", "a")),
            ..Default::default()
        })
        .await;
    let revision = response
        .expect("the deregistration succeeds")
        .into_inner()
        .header
        .expect("the response has a header")
        .revision;
    let step = next_skipping_progress(&mut watch).await;
    let change = &step.changes[0];
    assert_eq!(
        (change.kind(), change.reason()),
        (change::Kind::Remove, change::Reason::Deregistered)
    );
    assert_eq!(
        (change.removed.clone(), change.revision),
        (Some(in_default_namespace(key("web", "a"))), revision)
    );
}

fn in_default_namespace(mut key: roster_core::wire::v1::InstanceKey) -> roster_core::wire::v1::InstanceKey {
    key.namespace = "default".to_owned();
    key
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_reports_instance_leaving_and_entering_selector() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.nodes[0].registry().await;
    put(&mut client, new_instance("web", "a", 0)).await;
    let mut request = watch_service_request("web");
    request.selector.as_mut().expect("the selector is set").serving = true;
    let mut watch = client.watch(request).await.expect("the watch starts").into_inner();
    assert_eq!(
        next_message(&mut watch)
            .await
            .expect("the node sends a snapshot")
            .changes
            .len(),
        1
    );

    let update = |status: instance::Status| UpdateRequest {
        key: Some(key("web", "a")),
        status: status.into(),
        ..UpdateRequest::default()
    };
    client
        .update(update(instance::Status::Draining))
        .await
        .expect("the update succeeds");
    let step = next_skipping_progress(&mut watch).await;
    assert_eq!(step.changes[0].reason(), change::Reason::LeftSelector);
    client
        .update(update(instance::Status::Up))
        .await
        .expect("the update succeeds");
    let step = next_skipping_progress(&mut watch).await;
    assert_eq!(step.changes[0].kind(), change::Kind::Put);
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_watch_sends_first_message_immediately() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.nodes[0].registry().await;
    let position = client
        .list(ListRequest {
            selector: Some(service_selector("none")),
            ..Default::default()
        })
        .await;
    let position = position
        .expect("the list succeeds")
        .into_inner()
        .position
        .expect("the response has a position");
    for (start, kind) in [
        (None, Kind::Snapshot),
        (Some(Start::Now(true)), Kind::Progress),
        (Some(Start::After(position)), Kind::Progress),
    ] {
        let request = WatchRequest {
            start,
            progress_interval: Some(proto_duration(Duration::from_secs(3_600))),
            ..watch_service_request("none")
        };
        let mut watch = client.watch(request).await.expect("the watch starts").into_inner();
        let first = next_message(&mut watch).await.expect("the node sends a message");
        assert_eq!((first.kind(), first.changes.len(), first.more), (kind, 0, false));
        assert!(first.position.is_some());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn progress_advances_position_of_idle_watch() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.nodes[0].registry().await;
    let mut watch = client
        .watch(watch_service_request("quiet"))
        .await
        .expect("the watch starts")
        .into_inner();
    let unrelated_revision = put(&mut client, new_instance("loud", "a", 0))
        .await
        .header
        .expect("the response has a header")
        .revision;
    let mut view = View::default();
    view.read_until_revision(&mut watch, unrelated_revision).await;
    assert!(view.records.is_empty());
    let started_at = Instant::now();
    for _ in 0..5 {
        assert_eq!(
            next_message(&mut watch).await.expect("the node sends a message").kind(),
            Kind::Progress
        );
    }
    assert!(
        started_at.elapsed() >= Duration::from_millis(350),
        "five messages arrived too early"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_resumes_only_from_valid_positions() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.nodes[0].registry().await;
    let page = client
        .list(ListRequest {
            selector: Some(service_selector("web")),
            ..Default::default()
        })
        .await;
    let position = page
        .expect("the list succeeds")
        .into_inner()
        .position
        .expect("the response has a position");
    for number in 0..5 {
        put(&mut client, new_instance("web", &format!("i{number}"), 0)).await;
    }
    let after = |position| WatchRequest {
        start: Some(Start::After(position)),
        ..watch_service_request("web")
    };
    let mut watch = client
        .watch(after(position.clone()))
        .await
        .expect("the watch starts")
        .into_inner();
    let mut view = View::default();
    view.read_until_revision(&mut watch, position.revision + 5).await;
    assert_eq!((view.records.len(), view.resets), (5, 0));

    let foreign = Position {
        cluster_id: "00000000deadbeef".to_owned(),
        ..position.clone()
    };
    let mut watch = client
        .watch(after(foreign))
        .await
        .expect("the watch starts")
        .into_inner();
    let first = next_message(&mut watch).await.expect("the node sends a snapshot");
    assert_eq!(
        first.reset.expect("the snapshot has a reset reason").reason(),
        reset::Reason::OtherCluster
    );
    assert_eq!(first.changes.len(), 5);

    let future = Position {
        revision: position.revision + 1_000,
        ..position
    };
    let rejected = client
        .watch(after(future))
        .await
        .expect_err("the position is in the future");
    assert_eq!(error_detail(&rejected).reason, Reason::RevisionInFuture);
}

#[tokio::test(flavor = "multi_thread")]
async fn large_snapshot_is_split_into_several_messages() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.nodes[0].registry().await;
    for number in 0..100 {
        put(&mut client, new_instance("large", &format!("i{number:03}"), 40_000)).await;
    }
    let mut watch = client
        .watch(watch_service_request("large"))
        .await
        .expect("the watch starts")
        .into_inner();
    let (mut view, mut messages) = (View::default(), 0);
    while view.position.is_none() {
        let message = next_message(&mut watch).await.expect("the snapshot is complete");
        assert!(message.encoded_len() <= MESSAGE_MAX_BYTES);
        view.apply(message);
        messages += 1;
    }
    assert_eq!(view.records.len(), 100);
    assert!(messages > 2, "4 MB in {messages} messages");
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_watcher_eventually_catches_up() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.nodes[0].registry().await;
    let mut watch = client
        .watch(watch_service_request("busy"))
        .await
        .expect("the watch starts")
        .into_inner();
    let mut last = 0;
    // Write 24 MB without reading the watch, which overflows the transport buffers and the watcher's queue.
    for number in 0..400 {
        let id = format!("i{:02}", number % 50);
        let mut instance = new_instance("busy", &id, 60_000);
        instance.version = number.to_string();
        last = put(&mut client, instance)
            .await
            .header
            .expect("the response has a header")
            .revision;
    }
    let mut view = View::default();
    view.read_until_revision(&mut watch, last).await;
    let request = ListRequest {
        selector: Some(service_selector("busy")),
        page_size: 100,
        ..Default::default()
    };
    let page = client
        .list(request.clone())
        .await
        .expect("the list succeeds")
        .into_inner();
    let mut listed = page.instances;
    let mut token = page.next_page_token;
    while !token.is_empty() {
        let request = ListRequest {
            page_token: token,
            ..request.clone()
        };
        let page = client.list(request).await.expect("the list succeeds").into_inner();
        listed.extend(page.instances);
        token = page.next_page_token;
    }
    assert_eq!(view.records.into_values().collect::<Vec<_>>(), listed);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_watch_returns_reason() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.nodes[0].registry().await;
    let rejected = client
        .watch(WatchRequest::default())
        .await
        .expect_err("there is no selector");
    let detail = error_detail(&rejected);
    assert_eq!(
        (detail.reason, detail.violations[0].0.as_str()),
        (Reason::InvalidField, "selector")
    );
}
