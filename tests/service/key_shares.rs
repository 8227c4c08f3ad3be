//! Tests that one token can't exhaust the space for keys, or the time for deleting them.

use std::time::Duration;

use etcd_client::{ConnectOptions, DeleteOptions, GetOptions, Txn, TxnOp};
use futures_util::future::join_all;
use tonic::Code;

use crate::service::{shares::change_settings, tokens::SecuredCluster};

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
