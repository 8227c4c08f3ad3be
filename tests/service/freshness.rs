//! Tests reads and watches on nodes that are lagging, were paused with SIGSTOP or have just started. The results must
//! include every write acknowledged before the request.

use std::time::Duration;

use roster_core::wire::v1::{
    GetRequest, Position, RenewRequest, WatchRequest, registry_client::RegistryClient, watch_request::Start,
    watch_response::Kind,
};
use tokio::time::Instant;
use tonic::{Request, transport::Channel};

use crate::service::{
    harness::processes::{Cluster, TIMEOUT},
    support::{View, key, list_all_request, new_instance, next_message, put, service_selector},
};

/// Reads an instance and returns its `mod_revision`, or `None` if the read fails.
async fn read_revision(client: &mut RegistryClient<Channel>, id: &str) -> Option<i64> {
    let request = GetRequest {
        key: Some(key("web", id)),
        ..GetRequest::default()
    };
    let instance = client.get(request).await.ok()?.into_inner().instance?;
    Some(instance.mod_revision)
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_on_all_nodes_see_acknowledged_writes() {
    let cluster = Cluster::start(3).await;
    let mut clients = Vec::new();
    for node in &cluster.nodes {
        clients.push(node.registry().await);
    }
    // Background readers keep a read index request in flight at all times. This checks that a new read doesn't
    // piggyback on an earlier request, whose result could be stale.
    let mut readers = Vec::new();
    for node in &cluster.nodes {
        let mut client = node.registry().await;
        readers.push(tokio::spawn(async move {
            while client.list(list_all_request()).await.is_ok() {}
        }));
    }
    for round in 0..150_usize {
        let mut instance = new_instance("web", "a", 0);
        instance.version = round.to_string();
        let written = put(&mut clients[round % 3], instance).await;
        let revision = written.header.expect("the response has a header").revision;
        for (node_index, client) in clients.iter_mut().enumerate() {
            let read = read_revision(client, "a").await;
            assert!(
                read >= Some(revision),
                "round {round}: revision {revision} was acknowledged, but n{} then read {read:?}",
                node_index + 1
            );
        }
    }
    for reader in readers {
        reader.abort();
        // Ignore the cancellation error caused by `abort`.
        let _aborted = reader.await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn resumed_leader_returns_no_stale_read() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let (old_leader, other) = (&cluster.nodes[leader], &cluster.nodes[(leader + 1) % 3]);
    let (mut old_leader_client, mut other_client) = (old_leader.registry().await, other.registry().await);
    put(&mut other_client, new_instance("web", "a", 0)).await;
    assert!(read_revision(&mut old_leader_client, "a").await.is_some());

    old_leader.pause();
    let deadline = Instant::now() + TIMEOUT;
    let mut newer = new_instance("web", "a", 0);
    newer.version = "2".to_owned();
    let revision = loop {
        let request = roster_core::wire::v1::RegisterRequest {
            instance: Some(newer.clone()),
            hold: Some(roster_core::wire::v1::register_request::Hold::Permanent(true)),
            ..Default::default()
        };
        match other_client.register(request).await {
            Ok(written) => break written.into_inner().header.expect("the response has a header").revision,
            Err(status) => assert!(Instant::now() < deadline, "{status:?}\n{}", cluster.logs()),
        }
    };
    // These reads queue up in the socket buffer, so the node handles them as soon as it resumes.
    let reads: Vec<_> = (0..50)
        .map(|_| {
            let mut client = old_leader_client.clone();
            tokio::spawn(async move {
                let mut request = Request::new(GetRequest {
                    key: Some(key("web", "a")),
                    ..GetRequest::default()
                });
                request.set_timeout(Duration::from_secs(5));
                client.get(request).await
            })
        })
        .collect();
    tokio::time::sleep(Duration::from_millis(100)).await;
    old_leader.resume();
    let mut rejected = 0;
    for read in reads {
        match read.await.expect("the task doesn't panic") {
            Ok(response) => {
                let instance = response.into_inner().instance.expect("the instance exists");
                assert!(
                    instance.mod_revision >= revision,
                    "a read after revision {revision} returned {}",
                    instance.mod_revision
                );
            }
            Err(_status) => rejected += 1,
        }
    }
    println!("50 reads, {rejected} failed, none stale");
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_node_returns_no_stale_read() {
    const INSTANCE_COUNT: usize = 3_000;
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let restarted = (leader + 1) % 3;
    let client = cluster.nodes[leader].registry().await;
    let mut writes = tokio::task::JoinSet::new();
    for number in 0..INSTANCE_COUNT {
        let mut client = client.clone();
        writes.spawn(async move { put(&mut client, new_instance("web", &format!("i{number}"), 0)).await });
        if writes.len() >= 100 {
            writes.join_next().await;
        }
    }
    while writes.join_next().await.is_some() {}
    cluster.nodes[restarted].kill();
    cluster.nodes[restarted].start();
    let (deadline, mut failures) = (Instant::now() + TIMEOUT, 0);
    let node = &cluster.nodes[restarted];
    let list = loop {
        assert!(
            Instant::now() < deadline,
            "{} didn't respond in time\n{}",
            node.name,
            cluster.logs()
        );
        let Ok(channel) = Channel::from_shared(node.url()).expect("a valid URL").connect().await else {
            continue;
        };
        match RegistryClient::new(channel).list(list_all_request()).await {
            Ok(response) => break response.into_inner(),
            Err(_status) => failures += 1,
        }
    };
    println!("{failures} reads failed before the first response");
    let header = list.header.expect("the response has a header");
    assert_eq!(list.instances.len(), INSTANCE_COUNT, "at revision {}", header.revision);
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_resumed_on_lagging_node_repeats_no_changes() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let (lagging, other) = (&cluster.nodes[(leader + 1) % 3], &cluster.nodes[leader]);
    let (mut lagging_client, mut leader_client) = (lagging.registry().await, other.registry().await);
    put(&mut leader_client, new_instance("web", "i0", 0)).await;
    let mut first = leader_client
        .watch(WatchRequest {
            selector: Some(service_selector("web")),
            start: Some(Start::Snapshot(true)),
            ..WatchRequest::default()
        })
        .await
        .expect("the watch starts")
        .into_inner();
    lagging.pause();
    let mut last = 0;
    for number in 1..=200 {
        let written = put(&mut leader_client, new_instance("web", &format!("i{number}"), 0)).await;
        last = written.header.expect("the response has a header").revision;
    }
    let mut view = View::default();
    view.read_until_revision(&mut first, last).await;
    let position: Position = view.position.clone().expect("the view has a position");
    lagging.resume();
    let resume = WatchRequest {
        selector: Some(service_selector("web")),
        start: Some(Start::After(position.clone())),
        ..WatchRequest::default()
    };
    let mut second = lagging_client
        .watch(resume)
        .await
        .expect("the watch starts")
        .into_inner();
    let written = put(&mut leader_client, new_instance("web", "later", 0)).await;
    let later = written.header.expect("the response has a header").revision;
    loop {
        let message = next_message(&mut second).await.expect("the watch is open");
        assert_ne!(
            message.kind(),
            Kind::Snapshot,
            "the node sent a snapshot instead of resuming from its history"
        );
        for change in &message.changes {
            assert!(
                change.revision > position.revision,
                "{change:?} after {}",
                position.revision
            );
        }
        if message.position.is_some_and(|position| position.revision >= later) {
            break;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn renewal_without_valid_ids_is_marked_stale() {
    let cluster = Cluster::start(1).await;
    let mut leases = cluster.nodes[0].leases().await;
    for lease_ids in [vec![], vec![0]] {
        let response = leases.renew(RenewRequest { seq: 0, lease_ids }).await;
        let header = response.expect("the node responds").into_inner().header;
        assert!(
            header.expect("the response has a header").stale,
            "the response must be marked stale, because no quorum confirmed it"
        );
    }
}
