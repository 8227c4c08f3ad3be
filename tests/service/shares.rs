//! Tests that one token can't exhaust the resources that it shares with other tokens. The connection limit is tested in
//! `abuse`.

use std::time::Duration;

use etcd_client::{ConnectOptions, DeleteOptions, GetOptions, Txn, TxnOp};
use futures_util::{StreamExt as _, future::join_all, stream};
use roster::wire::{
    Reason,
    v1::{self, register_request::Hold, watch_response::Kind},
};
use roster_api::limits::{WATCHES_PER_NODE_MAX, WATCHES_PER_STREAM_MAX};
use roster_client::{Client, Token};
use tonic::{Code, Request};

use crate::{
    harness::in_process::eventually,
    support::{create_watch_request, proto_duration, register_request, watch_service_request},
    tokens::SecuredCluster,
};

const TTL: Duration = Duration::from_secs(600);

/// Registers instances of `service`, with ids counting up from 0, until the node rejects a registration. Returns the
/// number of instances registered.
async fn register_until_rejected(client: &Client, service: &str, hold: Option<Hold>) -> usize {
    for count in 0.. {
        let request = v1::RegisterRequest {
            hold,
            ..register_request(service, &count.to_string())
        };
        if let Err(error) = client.register(request).await {
            assert_eq!(error.reason(), Some(Reason::ShareExceeded), "{error}");
            return count;
        }
    }
    unreachable!("the cluster has a limit")
}

async fn change_settings(secured: &SecuredCluster, change: impl FnOnce(&mut v1::Settings)) {
    let mut settings = v1::Settings::default();
    change(&mut settings);
    secured
        .admin
        .change_settings(settings)
        .await
        .expect("the settings are valid");
}

async fn connect_etcd(secured: &SecuredCluster, name: &str) -> etcd_client::Client {
    let secret = secured.create_token(name, &[&format!("--write-keys={name}/*")]);
    connect_etcd_as(secured, name, &secret).await
}

async fn connect_etcd_as(secured: &SecuredCluster, name: &str, secret: &str) -> etcd_client::Client {
    let options = ConnectOptions::new().with_user(name, secret);
    let client = etcd_client::Client::connect([secured.cluster.nodes[0].url()], Some(options)).await;
    client.expect("the token is valid")
}

#[track_caller]
fn assert_error(error: &etcd_client::Error, code: Code, text: &str) {
    let etcd_client::Error::GRpcStatus(status) = error else {
        panic!("{error}")
    };
    assert!(status.code() == code && status.message().contains(text), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_token_gets_half_of_the_instances_that_are_left() {
    let secured = SecuredCluster::start(1).await;
    change_settings(&secured, |settings| settings.max_instances = Some(40)).await;
    let first = secured.client(&secured.create_token("first", &["--write=a*", "--write=ab", "--read=*"]));
    let second = secured.client(&secured.create_token("second", &["--write=b"]));
    let permanent = Some(Hold::Permanent(true));
    assert_eq!(register_until_rejected(&first, "ab", permanent).await, 20);
    assert_eq!(register_until_rejected(&second, "b", permanent).await, 10);
    assert_eq!(
        register_until_rejected(&first, "ab", permanent).await,
        20,
        "instances can register again"
    );
    secured
        .admin
        .register(register_request("ab", "by-admin"))
        .await
        .unwrap();

    change_settings(&secured, |settings| settings.max_instances = Some(80)).await;
    let register = |number| first.register(register_request("ab", &format!("more-{number}")));
    let added = join_all((0..100).map(register)).await.iter().flatten().count();
    assert!((1..=14).contains(&added), "{added} concurrent registrations succeeded");
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_and_dedicated_leases_count_towards_one_share() {
    let secured = SecuredCluster::start(1).await;
    change_settings(&secured, |settings| settings.max_leases = Some(40)).await;
    let client = secured.client(&secured.create_token("team", &["--write=web"]));
    let grant = || {
        client.grant_lease(v1::GrantLeaseRequest {
            ttl: Some(proto_duration(TTL)),
            ..Default::default()
        })
    };
    let mut lease_id = 0;
    for _ in 0..5 {
        lease_id = grant().await.unwrap().lease.unwrap().lease_id;
    }
    let own_lease = Some(Hold::OwnLease(v1::OwnLease {
        ttl: Some(proto_duration(TTL)),
    }));
    assert_eq!(register_until_rejected(&client, "web", own_lease).await, 15);
    assert_eq!(grant().await.unwrap_err().reason(), Some(Reason::ShareExceeded));
    client.revoke_lease(lease_id).await.unwrap();
    eventually("the token may have another lease", async || grant().await.ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_token_gets_half_of_the_space_for_keys() {
    let secured = SecuredCluster::start(1).await;
    change_settings(&secured, |settings| settings.max_total_key_bytes = Some(1 << 20)).await;
    let (mut greedy, mut other) = (
        connect_etcd(&secured, "greedy").await,
        connect_etcd(&secured, "other").await,
    );
    let (value, mut count) = (vec![7; 64 << 10], 0);
    let error = loop {
        match greedy.put(format!("greedy/{count}"), value.clone(), None).await {
            Ok(_) => count += 1,
            Err(error) => break error,
        }
    };
    assert_error(&error, Code::ResourceExhausted, "token greedy would exceed its share");
    assert_eq!(count, 7, "each key counts with some overhead");
    greedy.put("greedy/0", value.clone(), None).await.unwrap();
    other.put("other/0", value, None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn canceled_writes_count_towards_the_share() {
    let secured = SecuredCluster::start(1).await;
    change_settings(&secured, |settings| settings.max_total_key_bytes = Some(1 << 20)).await;
    let secret = secured.create_token("greedy", &["--write-keys=greedy/*"]);
    // A node closes a connection on which too many calls are canceled at once, so spread them over several.
    let clients = join_all((0..8).map(|_| connect_etcd_as(&secured, "greedy", &secret))).await;
    let put = async |mut client: etcd_client::Client, number: u64| {
        client.put(format!("greedy/{number}"), vec![7; 8 << 10], None).await
    };
    for round in 0..100 {
        let calls = clients.iter().cycle().zip(0..40).map(|(client, number)| {
            let timeout = Duration::from_millis(1 + number % 8);
            tokio::time::timeout(timeout, put(client.clone(), round * 40 + number))
        });
        join_all(calls).await;
    }
    // If the node has stalled, it may have closed those connections all the same.
    let mut reader = connect_etcd_as(&secured, "greedy", &secret).await;
    let options = GetOptions::new().with_prefix().with_count_only();
    let count = reader.get("greedy/", Some(options)).await.unwrap().count();
    assert!((1..64).contains(&count), "the token holds {count} keys of 8 KiB");
}

#[tokio::test(flavor = "multi_thread")]
async fn token_with_limited_grants_deletes_at_most_10_000_keys_at_once() {
    let secured = SecuredCluster::start(1).await;
    let mut client = connect_etcd(&secured, "team").await;
    for numbers in Vec::from_iter(0..=10_000).chunks(128) {
        let puts = numbers
            .iter()
            .map(|number| TxnOp::put(format!("team/{number}"), "", None));
        client.txn(Txn::new().and_then(Vec::from_iter(puts))).await.unwrap();
    }
    let prefix = Some(DeleteOptions::new().with_prefix());
    assert_error(
        &client.delete("team/", prefix.clone()).await.unwrap_err(),
        Code::InvalidArgument,
        "use smaller ranges",
    );
    client.delete("team/0", None).await.unwrap();
    assert_eq!(client.delete("team/", prefix).await.unwrap().deleted(), 10_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_token_gets_half_of_the_watches_of_a_node() {
    let secured = SecuredCluster::start(1).await;
    let watch = v1::WatchRequest {
        progress_interval: None,
        ..watch_service_request("web")
    };
    // Opens a stream and requests `count` watches on it. Returns the stream and the number of watches that the node
    // accepted.
    let open = async |secret: &str, count: usize| {
        let creates = Vec::from_iter((1..).take(count).map(|id| create_watch_request(id, watch.clone())));
        let mut request = Request::new(stream::iter(creates).chain(stream::pending()));
        Token::new(secret).unwrap().add_to(request.metadata_mut());
        // Use a new connection. On a shared connection, the other streams' unread messages would exhaust the flow
        // control window.
        let mut registry = secured.cluster.nodes[0].registry().await;
        let mut responses = registry.watch_many(request).await.unwrap().into_inner();
        let (mut started, mut canceled) = (0, 0);
        while started + canceled < count {
            let kind = responses.message().await.unwrap().unwrap().kind();
            started += usize::from(kind == Kind::Snapshot);
            canceled += usize::from(kind == Kind::Canceled);
        }
        (responses, started)
    };
    let [greedy, other] = ["greedy", "other"].map(|name| secured.create_token(name, &["--read=web"]));
    let mut streams = Vec::new();
    for _ in 0..=WATCHES_PER_NODE_MAX / 2 / WATCHES_PER_STREAM_MAX {
        streams.push(open(&greedy, WATCHES_PER_STREAM_MAX).await);
    }
    assert_eq!(
        streams.iter().map(|(_, started)| started).sum::<usize>(),
        WATCHES_PER_NODE_MAX / 2
    );
    assert_eq!(open(&other, 10).await.1, 10);
}
