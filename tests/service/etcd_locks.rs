//! Tests etcd's Lock and Election services using the `etcd-client` crate. `tests/programs` compares them with etcd.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use etcd_client::{Client, ConnectOptions, GetOptions, ProclaimOptions, ResignOptions};
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::service::{TIMEOUT, harness::processes::Cluster};

const NAME: &str = "jobs";

/// Returns a client of a node, and a lease that outlasts the test.
async fn session(cluster: &Cluster, node: usize) -> (Client, i64) {
    let client = Client::connect([cluster.nodes[node % cluster.nodes.len()].url()], None).await;
    let mut client = client.expect("the node is reachable");
    let lease = client.lease_grant(600, None).await.expect("the cluster has a leader");
    (client, lease.id())
}

async fn lock(mut client: Client, lease: i64) -> Result<Vec<u8>, etcd_client::Error> {
    let options = etcd_client::LockOptions::new().with_lease(lease);
    Ok(client.lock(NAME, Some(options)).await?.key().to_vec())
}

/// Waits until a linearizable read finds `count` candidates.
async fn wait_for_candidates(client: &mut Client, count: i64) {
    let options = Some(GetOptions::new().with_prefix());
    let wait = async {
        while !client
            .get(NAME, options.clone())
            .await
            .is_ok_and(|it| it.count() == count)
        {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, wait)
        .await
        .expect("the number of candidates is reached");
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_has_one_holder_across_nodes() {
    let cluster = Cluster::start(3).await;
    let is_held = AtomicBool::new(false);
    let contend = async |node| {
        let (mut client, lease) = session(&cluster, node).await;
        for _ in 0..5 {
            let key = lock(client.clone(), lease).await.unwrap();
            assert!(!is_held.swap(true, Ordering::SeqCst));
            client.put("work", "", None).await.unwrap();
            is_held.store(false, Ordering::SeqCst);
            client.unlock(key).await.unwrap();
        }
    };
    timeout(TIMEOUT, join_all((0..6).map(contend))).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn timeout_of_the_client_ends_its_wait() {
    let cluster = Cluster::start(1).await;
    let (mut holder, lease) = session(&cluster, 0).await;
    lock(holder.clone(), lease).await.unwrap();
    let options = ConnectOptions::new().with_timeout(Duration::from_secs(1));
    let waiter = Client::connect([cluster.nodes[0].url()], Some(options)).await.unwrap();
    let (_, lease) = session(&cluster, 0).await;
    timeout(TIMEOUT, lock(waiter, lease)).await.unwrap().unwrap_err();
    wait_for_candidates(&mut holder, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for an election"]
async fn waiters_keep_their_order_when_the_leader_dies() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let (mut holder, lease) = session(&cluster, leader + 1).await;
    let key = lock(holder.clone(), lease).await.unwrap();
    let (client, second_lease) = session(&cluster, leader).await;
    let second = tokio::spawn(lock(client, second_lease));
    wait_for_candidates(&mut holder, 2).await;
    let (client, lease) = session(&cluster, leader + 2).await;
    let third = tokio::spawn(lock(client, lease));
    wait_for_candidates(&mut holder, 3).await;

    cluster.nodes[leader].kill();
    timeout(TIMEOUT, second).await.unwrap().unwrap().unwrap_err();
    wait_for_candidates(&mut holder, 3).await;
    let second = tokio::spawn(lock(holder.clone(), second_lease));
    holder.unlock(key).await.unwrap();
    let key = timeout(TIMEOUT, second).await.unwrap().unwrap().unwrap();
    assert!(!third.is_finished());
    holder.unlock(key).await.unwrap();
    timeout(TIMEOUT, third).await.unwrap().unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for an election"]
async fn election_continues_when_the_leader_dies() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let (mut first, lease) = session(&cluster, leader + 1).await;
    let key = first.campaign(NAME, "a", lease).await.unwrap().take_leader().unwrap();
    let (mut second, lease) = session(&cluster, leader + 2).await;
    let mut observer = second.observe(NAME).await.unwrap();
    let mut next_value = async || {
        let response = timeout(TIMEOUT, observer.message()).await.unwrap().unwrap().unwrap();
        response.kv().unwrap().value().to_vec()
    };
    assert_eq!(next_value().await, b"a");
    let campaign = tokio::spawn(async move { second.campaign(NAME, "b", lease).await });
    wait_for_candidates(&mut first, 2).await;

    cluster.nodes[leader].kill();
    wait_for_candidates(&mut first, 2).await;
    let as_leader = Some(ProclaimOptions::new().with_leader(key.clone()));
    first.proclaim("a2", as_leader.clone()).await.unwrap();
    assert_eq!(next_value().await, b"a2");
    assert!(!campaign.is_finished());
    first.resign(Some(ResignOptions::new().with_leader(key))).await.unwrap();
    timeout(TIMEOUT, campaign).await.unwrap().unwrap().unwrap();
    assert_eq!(next_value().await, b"b");
    first.proclaim("a3", as_leader).await.unwrap_err();
    assert_eq!(first.leader(NAME).await.unwrap().kv().unwrap().value(), b"b");
}
