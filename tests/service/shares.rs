//! Tests that one token can't exhaust the resources that it shares with other tokens. The connection limit is tested in
//! `abuse`, and the space for keys in `key_shares`.

use std::time::Duration;

use futures_util::{StreamExt as _, future::join_all, stream};
use roster_api::limits::{WATCHES_PER_NODE_MAX, WATCHES_PER_STREAM_MAX};
use roster_client::{Client, Token};
use roster_core::wire::{
    Reason,
    v1::{self, register_request::Hold, watch_response::Kind},
};
use tonic::Request;

use crate::service::{
    harness::{in_process::eventually, processes::Cluster},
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

pub(crate) async fn change_settings(secured: &SecuredCluster, change: impl FnOnce(&mut v1::Settings)) {
    let mut settings = v1::Settings::default();
    change(&mut settings);
    secured
        .admin
        .change_settings(settings)
        .await
        .expect("the settings are valid");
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
async fn one_token_gets_half_of_the_watches_of_a_node() {
    let mut cluster = Cluster::stopped(1);
    cluster.nodes[0].flags.push(format!("--watches={WATCHES_PER_NODE_MAX}"));
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready().await;
    let secured = SecuredCluster::new(cluster).await;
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
