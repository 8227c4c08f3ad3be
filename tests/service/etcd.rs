//! Tests the etcd API using the `etcd-client` crate. See `tests/clients/etcd` for many more tests that use other
//! clients.

use std::time::Duration;

use etcd_client::{
    Client, Compare, CompareOp, DeleteOptions, Error, EventType, GetOptions, PutOptions, SortOrder, SortTarget, Txn,
    TxnOp, WatchOptions, WatchResponse, WatchStream,
};
use futures_util::{
    FutureExt as _,
    future::{join_all, try_join_all},
};
use roster_core::wire::{
    etcd::{RangeRequest, RangeResponse},
    v1::{self, batch_register_request::Hold},
};
use tokio::time::timeout;
use tonic::{Code, Request, client::Grpc, transport::Endpoint};
use tonic_prost::ProstCodec;

use crate::service::{TIMEOUT, harness::processes::Cluster, support::new_instance};

const PREFIX: &str = "/roster/default/web/";
const VALUE: &str = r#"{"address": "10.0.0.7"}"#;

fn key(id: impl std::fmt::Display) -> String {
    format!("{PREFIX}{id}")
}

async fn connect(cluster: &Cluster, node: usize) -> Client {
    let client = Client::connect([cluster.nodes[node].url()], None).await;
    client.expect("the node is reachable")
}

/// Registers instances of the service `web` through Roster's native API, and attaches them to a lease that was granted
/// through the etcd API.
async fn register_many(cluster: &Cluster, count: usize, bytes: usize, etcd_lease: i64) {
    let ids: Vec<usize> = (0..count).collect();
    for ids in ids.chunks(1_000.min(1_000_000 / bytes)) {
        let request = v1::BatchRegisterRequest {
            instances: ids
                .iter()
                .map(|id| new_instance("web", &id.to_string(), bytes))
                .collect(),
            hold: Some(Hold::LeaseId(etcd_lease ^ (1 << 62))),
            request_id: String::new(),
        };
        let response = cluster.nodes[0].registry().await.batch_register(request).await;
        response.expect("the batch is valid");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leased_key_is_seen_on_every_node() {
    let cluster = Cluster::start(3).await;
    let (mut writer, mut reader) = (connect(&cluster, 0).await, connect(&cluster, 1).await);
    let options = WatchOptions::new().with_prefix().with_prev_key().with_start_revision(1);
    let mut watch = connect(&cluster, 2).await.watch(PREFIX, Some(options)).await.unwrap();

    let lease = writer.lease_grant(60, None).await.unwrap().id();
    writer
        .put(key("a"), VALUE, Some(PutOptions::new().with_lease(lease)))
        .await
        .unwrap();
    let (mut keeper, mut renewals) = reader.lease_keep_alive(lease).await.unwrap();
    keeper.keep_alive().await.unwrap();
    assert_eq!(renewals.message().await.unwrap().unwrap().ttl(), 60);
    let found = reader.get(PREFIX, Some(GetOptions::new().with_prefix())).await.unwrap();
    let found: Vec<_> = found
        .kvs()
        .iter()
        .map(|kv| (kv.key_str().unwrap(), kv.lease()))
        .collect();
    assert_eq!(found, [(key("a").as_str(), lease)]);
    assert_eq!(reader.member_list().await.unwrap().members().len(), 3);

    writer.lease_revoke(lease).await.unwrap();
    let mut events = Vec::new();
    while events.len() < 2 {
        let response = timeout(TIMEOUT, watch.message()).await.unwrap().unwrap().unwrap();
        events.extend(
            response
                .events()
                .iter()
                .map(|event| (event.event_type(), event.prev_kv().is_some())),
        );
    }
    assert_eq!(events, [(EventType::Put, false), (EventType::Delete, true)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_concurrent_create_succeeds() {
    let cluster = Cluster::start(3).await;
    let create = async |node| {
        let is_absent = Compare::create_revision(key("a"), CompareOp::Equal, 0);
        let txn = Txn::new()
            .when([is_absent])
            .and_then([TxnOp::put(key("a"), VALUE, None)]);
        connect(&cluster, node).await.txn(txn).await.unwrap().succeeded()
    };
    let results = join_all((0..12).map(|index| create(index % 3))).await;
    assert_eq!(results.iter().filter(|succeeded| **succeeded).count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_transaction_changes_nothing() {
    let cluster = Cluster::start(1).await;
    let mut client = connect(&cluster, 0).await;
    let future = Some(GetOptions::new().with_revision(1 << 30));
    for (read, code) in [
        (TxnOp::get(key("b"), None), Code::Unimplemented),
        (TxnOp::get("", None), Code::InvalidArgument),
        (TxnOp::get("stored", None), Code::InvalidArgument),
        (TxnOp::get(key("a"), future), Code::Unimplemented),
    ] {
        let result = client
            .txn(Txn::new().and_then([TxnOp::put(key("a"), VALUE, None), read]))
            .await;
        assert!(
            matches!(&result, Err(Error::GRpcStatus(status)) if status.code() == code),
            "{result:?}"
        );
    }
    assert_eq!(client.get(key("a"), None).await.unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn range_delete_counts_keys_that_change_meanwhile() {
    let cluster = Cluster::start(1).await;
    let (mut deleter, mut writer) = (connect(&cluster, 0).await, connect(&cluster, 0).await);
    let lease = writer.lease_grant(600, None).await.unwrap().id();
    register_many(&cluster, 300, 10, lease).await;
    let delete = deleter.delete(PREFIX, Some(DeleteOptions::new().with_prefix()));
    let (deleted, written) = tokio::join!(delete, writer.put(key(99), VALUE, None));
    written.unwrap();
    assert_eq!(deleted.unwrap().deleted(), 300);
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_on_a_new_cluster_has_a_revision_to_resume_from() {
    let cluster = Cluster::start(1).await;
    let mut watch = connect(&cluster, 0).await.watch(key("a"), None).await.unwrap();
    let created = watch.message().await.unwrap().unwrap();
    assert_eq!((created.created(), created.header().unwrap().revision()), (true, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_responses_are_refused() {
    let cluster = Cluster::start(1).await;
    let mut client = connect(&cluster, 0).await;
    let lease = client.lease_grant(600, None).await.unwrap().id();
    register_many(&cluster, 900, 20_000, lease).await;
    let options = DeleteOptions::new().with_prefix().with_prev_key();
    let result = client.delete(PREFIX, Some(options)).await;
    assert!(
        matches!(&result, Err(Error::GRpcStatus(status)) if status.code() == Code::ResourceExhausted),
        "{result:?}"
    );
    let count = GetOptions::new().with_prefix().with_count_only();
    assert_eq!(client.get(PREFIX, Some(count)).await.unwrap().count(), 900);
}

const LARGE_VALUE_BYTES: usize = 500_000;

async fn put_large_values(client: &mut Client, prefix: &str, count: u8, lease: i64) {
    for number in 0..count {
        let (key, value) = (format!("{prefix}{number:03}"), vec![number; LARGE_VALUE_BYTES]);
        let response = client.put(key, value, Some(PutOptions::new().with_lease(lease))).await;
        response.expect("the key fits");
    }
}

/// Opens a watch on all keys over a new connection. Its events include the previous values.
async fn watch_everything(cluster: &Cluster, start_revision: i64) -> WatchStream {
    let options = WatchOptions::new()
        .with_all_keys()
        .with_prev_key()
        .with_start_revision(start_revision);
    let mut client = connect(cluster, 0)
        .await
        .watch_client()
        .max_decoding_message_size(usize::MAX);
    let mut watch = client.watch("", Some(options)).await.expect("the watch is valid");
    assert!(next_response(&mut watch).await.created());
    watch
}

async fn next_response(watch: &mut WatchStream) -> WatchResponse {
    let result = timeout(3 * TIMEOUT, watch.message()).await.expect("a response arrives");
    result.expect("the watch succeeds").expect("the stream stays open")
}

#[tokio::test(flavor = "multi_thread")]
async fn large_revision_arrives_in_one_response() {
    let cluster = Cluster::start(1).await;
    let mut client = connect(&cluster, 0).await;
    for (instances, keys) in [(450, 20), (0, 40), (300, 0), (60, 2)] {
        let lease = client.lease_grant(600, None).await.unwrap().id();
        register_many(&cluster, instances, 20_000, lease).await;
        put_large_values(&mut client, "large/", keys, lease).await;
        let live = watch_everything(&cluster, 0).await;
        client.put("before", "", None).await.unwrap();
        let revoked = client.lease_revoke(lease).await.unwrap().header().unwrap().revision();
        client.put("after", "", None).await.unwrap();

        for mut watch in [live, watch_everything(&cluster, revoked - 1).await] {
            let keys_of = |response: &WatchResponse| {
                Vec::from_iter(
                    response
                        .events()
                        .iter()
                        .map(|it| it.kv().unwrap().key_str().unwrap().to_owned()),
                )
            };
            assert_eq!(keys_of(&next_response(&mut watch).await), ["before"]);
            let response = next_response(&mut watch).await;
            let mut expected = Vec::from_iter((0..instances).map(key));
            expected.sort();
            expected.extend((0..keys).map(|number| format!("large/{number:03}")));
            assert_eq!(keys_of(&response), expected);
            assert_eq!(response.header().unwrap().revision(), revoked);
            for (number, event) in (0..).zip(&response.events()[instances..]) {
                assert!(event.prev_kv().unwrap().value() == vec![number; LARGE_VALUE_BYTES]);
            }
            assert_eq!(keys_of(&next_response(&mut watch).await), ["after"]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn other_watches_get_a_turn_between_large_revisions() {
    const REVISIONS: usize = 20;
    let cluster = Cluster::start(1).await;
    let mut client = connect(&cluster, 0).await;
    put_large_values(&mut client, "large/", 4, 0).await;
    let start = client
        .put("small", "", None)
        .await
        .unwrap()
        .header()
        .unwrap()
        .revision();
    let touch = |number| {
        TxnOp::put(
            format!("large/{number:03}"),
            "",
            Some(PutOptions::new().with_ignore_value()),
        )
    };
    for _ in 0..REVISIONS {
        client.txn(Txn::new().and_then([0, 1, 2, 3].map(touch))).await.unwrap();
    }
    let mut stream = watch_everything(&cluster, start + 1).await;
    stream
        .watch("small", Some(WatchOptions::new().with_start_revision(start)))
        .await
        .unwrap();
    stream.request_progress().await.unwrap();
    stream.request_progress().await.unwrap();

    // The second watch is created and gets one event. The progress responses must not overtake the first watch's events.
    let mut counts = Vec::new();
    for _ in 0..REVISIONS + 2 {
        counts.push(next_response(&mut stream).await.events().len());
    }
    assert_eq!(
        (counts.iter().sum(), counts.last()),
        (4 * REVISIONS + 1, Some(&4)),
        "{counts:?}"
    );
    for _ in 0..2 {
        assert_eq!(next_response(&mut stream).await.watch_id(), -1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_responses_are_limited() {
    let mut cluster = Cluster::start(1).await;
    cluster.check_logs = false;
    let lease = connect(&cluster, 0).await.lease_grant(600, None).await.unwrap().id();
    register_many(&cluster, 500, 20_000, lease).await;
    let endpoint = Endpoint::from_shared(cluster.nodes[0].url()).unwrap();
    let mut grpc = Grpc::new(endpoint.connect().await.unwrap()).max_decoding_message_size(usize::MAX);
    let request = RangeRequest {
        key: PREFIX.into(),
        range_end: vec![0],
        ..Default::default()
    };
    // Send Range as a streaming call, which returns without reading the response message.
    let mut unread = Vec::new();
    while !cluster.logs().contains("closing connections with unread responses") {
        assert!(unread.len() < 60, "the node holds 600 MB of responses");
        grpc.ready().await.unwrap();
        let path = "/etcdserverpb.KV/Range".parse().unwrap();
        let codec = ProstCodec::<RangeRequest, RangeResponse>::default();
        unread.push(grpc.server_streaming(Request::new(request.clone()), path, codec).await);
    }
    let first = unread[0].as_mut().unwrap().get_mut();
    assert!(first.message().await.is_err(), "the connection is closed");
    assert_eq!(connect(&cluster, 0).await.get(key(1), None).await.unwrap().count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn burst_of_large_reads_takes_bounded_memory() {
    let mut cluster = Cluster::start(1).await;
    cluster.check_logs = false;
    let mut client = connect(&cluster, 0).await;
    for number in 0..30 {
        client
            .put(format!("large/{number}"), vec![0; 500_000], None)
            .await
            .unwrap();
    }
    let endpoint = Endpoint::from_shared(cluster.nodes[0].url()).unwrap();
    let channel = endpoint.initial_stream_window_size(0).connect().await.unwrap();
    let read = async |_| {
        let request = Request::new(RangeRequest {
            key: "large/".into(),
            range_end: "large0".into(),
            serializable: true,
            ..Default::default()
        });
        let (mut grpc, path) = (Grpc::new(channel.clone()), "/etcdserverpb.KV/Range".parse().unwrap());
        grpc.ready().await.unwrap();
        grpc.server_streaming(request, path, ProstCodec::<_, RangeResponse>::default())
            .await
    };
    let results = timeout(TIMEOUT, join_all((0..100).map(read))).await.unwrap();
    let built = results.iter().flatten().count();
    assert!(built < 25, "the node has built {built} responses of 15 MB");
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.nodes[0].pid())).unwrap();
    let peak = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
    assert!(peak.unwrap().parse::<u64>().unwrap() < 800 << 10, "{peak:?} KiB");
}

#[tokio::test(flavor = "multi_thread")]
async fn large_revocations_get_an_entry_each() {
    let cluster = Cluster::start(1).await;
    let mut client = connect(&cluster, 0).await;
    let mut leases = Vec::new();
    for number in 0..4 {
        let lease = client.lease_grant(600, None).await.unwrap().id();
        let put = |key| TxnOp::put(format!("{number}/{key}"), "", Some(PutOptions::new().with_lease(lease)));
        for start in (0..5_100).step_by(100) {
            client
                .txn(Txn::new().and_then(Vec::from_iter((start..start + 100).map(put))))
                .await
                .unwrap();
        }
        leases.push(lease);
    }
    let before = client.status().await.unwrap().raft_index();
    let revoke = async |lease| client.clone().lease_revoke(lease).await;
    try_join_all(leases.into_iter().map(revoke)).await.unwrap();
    assert!(client.status().await.unwrap().raft_index() >= before + 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn live_watch_is_not_blocked_by_history_replays() {
    let cluster = Cluster::start(1).await;
    let mut client = connect(&cluster, 0).await;
    let lease = client.lease_grant(600, None).await.unwrap().id();
    register_many(&cluster, 10_000, 10, lease).await;
    let live_key = "/roster/default/other/a";
    let mut live = client.watch(live_key, None).await.unwrap();
    assert!(live.message().await.unwrap().unwrap().created());
    let start_replay = async |_| {
        let options = WatchOptions::new().with_start_revision(1);
        let mut replay = client.clone().watch(key(0), Some(options)).await.unwrap();
        assert!(replay.message().await.unwrap().unwrap().created());
        replay
    };
    let mut replays = join_all((0..200).map(start_replay)).await;

    client.put(live_key, VALUE, None).await.unwrap();
    timeout(TIMEOUT, live.message()).await.unwrap().unwrap().unwrap();
    let finished = replays
        .iter_mut()
        .filter_map(|replay| tokio::task::unconstrained(replay.message()).now_or_never());
    assert!(finished.count() < 150, "the live watch waited for the replays");
}

/// If the node processed large requests on its async worker threads, it would stall and fail to confirm renewals within
/// a quarter of the TTL.
#[tokio::test(flavor = "multi_thread")]
async fn large_requests_do_not_stop_renewals() {
    let cluster = Cluster::start(1).await;
    let mut client = connect(&cluster, 0).await;
    let (large, renewed) = (
        client.lease_grant(600, None).await.unwrap().id(),
        client.lease_grant(60, None).await.unwrap().id(),
    );
    register_many(&cluster, 5_000, 1_000, large).await;
    let (mut keeper, mut renewals) = connect(&cluster, 0).await.lease_keep_alive(renewed).await.unwrap();
    let renew = async {
        loop {
            keeper.keep_alive().await.unwrap();
            timeout(Duration::from_secs(3), renewals.message())
                .await
                .expect("the node stalled")
                .unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let load = async {
        let sorted = GetOptions::new()
            .with_prefix()
            .with_limit(1)
            .with_sort(SortTarget::Value, SortOrder::Ascend);
        let sort = async |_| client.clone().get(PREFIX, Some(sorted.clone())).await;
        try_join_all((0..4).map(sort)).await.unwrap();

        let mut watch = client
            .watch(PREFIX, Some(WatchOptions::new().with_prefix()))
            .await
            .unwrap();
        let mut created = 0;
        for _ in 1..10 {
            watch
                .watch(PREFIX, Some(WatchOptions::new().with_prefix()))
                .await
                .unwrap();
        }
        while created < 10 {
            created += usize::from(watch.message().await.unwrap().unwrap().created());
        }
        client.lease_revoke(large).await.unwrap();
        let mut deletions = 0;
        while deletions < 10 * 5_000 {
            deletions += watch.message().await.unwrap().unwrap().events().len();
        }
    };
    tokio::select! {
        () = renew => {}
        result = timeout(4 * TIMEOUT, load) => result.unwrap(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sorting_by_value_has_a_size_limit() {
    let cluster = Cluster::start(1).await;
    let mut client = connect(&cluster, 0).await;
    let lease = client.lease_grant(600, None).await.unwrap().id();
    register_many(&cluster, 5_000, 4_000, lease).await;
    let first_by = |target| {
        Some(
            GetOptions::new()
                .with_prefix()
                .with_limit(1)
                .with_sort(target, SortOrder::Ascend),
        )
    };
    client.get(PREFIX, first_by(SortTarget::Mod)).await.unwrap();
    let error = client.get(PREFIX, first_by(SortTarget::Value)).await.unwrap_err();
    assert!(error.to_string().contains("read a smaller range"), "{error}");
}
