//! Tests of how calls and streams end when the quorum is lost or the node stops.

use std::time::Duration;

use roster_core::wire::{
    Reason, WriteOutcome,
    v1::{
        GetRequest, GrantLeaseRequest, ListRequest, ReadOptions, RenewRequest, WatchRequest, WatchResponse,
        read_options::Consistency, registry_client::RegistryClient, renew_result, watch_response::Kind,
    },
};
use tokio::{sync::mpsc, time::Instant};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Request, Status, Streaming, transport::Channel};
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};

use crate::service::{
    harness::processes::{Cluster, Node, TIMEOUT},
    support::{
        error_detail, key, new_instance, next_message, proto_duration, put, register_request, service_selector,
        watch_service_request,
    },
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: asserts a latency"]
async fn node_in_minority_reports_no_quorum() {
    let mut cluster = Cluster::start(3).await;
    let mut registry = cluster.nodes[0].registry().await;
    let mut leases = cluster.nodes[0].leases().await;
    put(&mut registry, new_instance("web", "a", 0)).await;
    let ttl = Some(proto_duration(Duration::from_secs(4)));
    let granted = leases
        .grant_lease(GrantLeaseRequest {
            ttl,
            lease_id: 0,
            ..Default::default()
        })
        .await
        .expect("the grant succeeds");
    let lease_id = granted.into_inner().lease.expect("the response has a lease").lease_id;
    let mut watch_with_limit = watch_with_max_age(&mut registry, Duration::from_secs(1)).await;
    let mut watch_without_limit = watch_with_max_age(&mut registry, Duration::ZERO).await;
    let (renewals, requests) = mpsc::channel(8);
    let mut responses = leases
        .keep_alive(ReceiverStream::new(requests))
        .await
        .expect("the stream opens")
        .into_inner();

    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let end = final_status(&mut watch_with_limit).await;
    assert_eq!(
        (end.code(), error_detail(&end).reason),
        (Code::Unavailable, Reason::NoQuorum)
    );

    let lease_ids = vec![lease_id, 1 << 50];
    renewals
        .send(RenewRequest { seq: 8, lease_ids })
        .await
        .expect("the stream is open");
    let started_at = Instant::now();
    let response = next_message(&mut responses).await.expect("the node responds");
    // A renewal times out after a quarter of the lease's TTL. The node doesn't know the second lease, so it must assume
    // the minimum TTL and respond quickly.
    assert!(
        started_at.elapsed() < Duration::from_millis(900),
        "UNCONFIRMED after {:?}",
        started_at.elapsed()
    );
    assert_eq!(
        (response.seq, response.results[0].outcome()),
        (8, renew_result::Outcome::Unconfirmed)
    );

    assert_calls_fail_within_timeout(&mut registry).await;
    assert_stale_lists_succeed(&mut registry).await;
    let message = next_message(&mut watch_without_limit)
        .await
        .expect("a watch with max_age 0 doesn't end");
    assert!(matches!(message.kind(), Kind::Snapshot | Kind::Progress));
    wait_for_health(&cluster.nodes[0], "", ServingStatus::Serving).await;
    wait_for_health(&cluster.nodes[0], "roster.v1.Registry", ServingStatus::NotServing).await;
}

async fn watch_with_max_age(client: &mut RegistryClient<Channel>, max_age: Duration) -> Streaming<WatchResponse> {
    let request = WatchRequest {
        max_age: Some(proto_duration(max_age)),
        ..watch_service_request("web")
    };
    client.watch(request).await.expect("the watch starts").into_inner()
}

async fn final_status(watch: &mut Streaming<WatchResponse>) -> Status {
    loop {
        if let Err(status) = next_message(watch).await {
            return status;
        }
    }
}

/// Checks that a call without a deadline fails within 5 s, and that a call with a deadline fails by that deadline.
async fn assert_calls_fail_within_timeout(client: &mut RegistryClient<Channel>) {
    let started_at = Instant::now();
    let rejected = client
        .register(register_request("web", "b"))
        .await
        .expect_err("there is no quorum");
    let detail = error_detail(&rejected);
    assert!(
        matches!(detail.reason, Reason::NoQuorum | Reason::NoLeader),
        "{detail:?}"
    );
    assert_eq!(detail.outcome, Some(WriteOutcome::NotApplied));
    let mut with_deadline = Request::new(GetRequest {
        key: Some(key("web", "a")),
        ..Default::default()
    });
    with_deadline.set_timeout(Duration::from_secs(1));
    let rejected = client.get(with_deadline).await.expect_err("there is no quorum");
    assert!(
        matches!(error_detail(&rejected).reason, Reason::NoQuorum | Reason::NoLeader),
        "{rejected:?}"
    );
    // If the second call ignored its deadline, both would take 10 s.
    assert!(
        started_at.elapsed() < Duration::from_secs(9),
        "the calls exceeded their timeouts of 5 s and 1 s: took {:?}",
        started_at.elapsed()
    );
}

async fn assert_stale_lists_succeed(client: &mut RegistryClient<Channel>) {
    let read = |max_age| ReadOptions {
        consistency: Consistency::Stale.into(),
        max_age,
        ..Default::default()
    };
    let list = |read| ListRequest {
        selector: Some(service_selector("web")),
        read: Some(read),
        ..Default::default()
    };
    let page = client
        .list(list(read(None)))
        .await
        .expect("the stale list succeeds")
        .into_inner();
    let header = page.header.expect("the response has a header");
    assert!(
        header.stale && header.age.is_some_and(|age| age.seconds >= 1),
        "{header:?}"
    );
    assert_eq!(page.instances.len(), 1);
    let rejected = client
        .list(list(read(Some(proto_duration(Duration::from_secs(1))))))
        .await
        .expect_err("the state is too old");
    assert_eq!(error_detail(&rejected).reason, Reason::TooStale);
}

async fn wait_for_health(node: &Node, service: &str, status: ServingStatus) {
    let channel = Channel::from_shared(node.url()).expect("a valid URL").connect().await;
    let mut health = HealthClient::new(channel.expect("the node accepts connections"));
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let response = health
            .check(HealthCheckRequest {
                service: service.to_owned(),
            })
            .await
            .expect("the node responds");
        if response.into_inner().status() == status {
            return;
        }
        assert!(Instant::now() < deadline, "{service:?} is not {status:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_ends_streams_with_reason() {
    let mut cluster = Cluster::start(1).await;
    let mut registry = cluster.nodes[0].registry().await;
    let mut watches = Vec::new();
    for _ in 0..20 {
        watches.push(
            registry
                .watch(watch_service_request("web"))
                .await
                .expect("the watch starts")
                .into_inner(),
        );
    }
    let (_renewals, requests) = mpsc::channel(8);
    let mut leases = cluster.nodes[0].leases().await;
    let mut responses = leases
        .keep_alive(ReceiverStream::new(requests))
        .await
        .expect("the stream opens")
        .into_inner();
    assert_eq!(cluster.nodes[0].terminate().await, Some(0));
    for watch in &mut watches {
        let end = final_status(watch).await;
        assert_eq!(error_detail(&end).reason, Reason::ShuttingDown);
    }
    let end = next_message(&mut responses).await.expect_err("the stream has ended");
    assert_eq!(error_detail(&end).reason, Reason::ShuttingDown);
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_follower_logs_no_warnings() {
    let mut cluster = Cluster::start(3).await;
    // Keep writing while the nodes restart. A leader steps down before it exits, so each node stops as a follower with
    // appends in flight. The harness fails the test if a node logs a warning.
    let writers: Vec<_> = (0..8)
        .map(|writer| {
            let urls: Vec<String> = cluster.nodes.iter().map(Node::url).collect();
            AbortOnDropHandle::new(tokio::spawn(keep_writing(urls, writer)))
        })
        .collect();
    for _round in 0..3 {
        for node in &mut cluster.nodes {
            assert_eq!(node.terminate().await, Some(0), "{}", node.name);
            node.start();
            node.wait_ready().await;
        }
    }
    assert!(
        writers.iter().all(|writer| !writer.is_finished()),
        "a writer has stopped"
    );
}

/// Registers instances round-robin across the nodes until the task is aborted.
async fn keep_writing(urls: Vec<String>, writer: usize) {
    let channels: Vec<Channel> = urls
        .into_iter()
        .map(|url| Channel::from_shared(url).expect("a valid URL").connect_lazy())
        .collect();
    for number in writer.. {
        let mut client = RegistryClient::new(channels[number % channels.len()].clone());
        // Calls to a stopped node fail, and the next call uses another node.
        let _ignored = client
            .register(register_request("web", &format!("w{writer}-{number}")))
            .await;
    }
}
