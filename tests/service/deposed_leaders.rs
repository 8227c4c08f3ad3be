//! Tests for leases on deposed leaders, based on bugs observed in other registries.
//!
//! In our tests of etcd 3.5, a partitioned leader kept acknowledging keep-alives for seconds, a deposed leader
//! confirmed renewals of revoked leases after resuming, and every leader change reset all TTLs.

use std::time::Duration;

use roster_core::wire::v1::{
    GrantLeaseRequest, OwnLease, RenewRequest, RenewResponse, RenewResult, RevokeLeaseRequest,
    leases_client::LeasesClient, register_request::Hold, renew_result::Outcome,
};
use tokio::{sync::mpsc, time::Instant};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Streaming, transport::Channel};

use crate::service::{
    harness::processes::{Cluster, Node, TIMEOUT},
    support::{list_all_request, next_message, proto_duration, register_request},
};

/// Grants `count` leases with no instances attached, and returns their ids.
async fn grant(client: &mut LeasesClient<Channel>, ttl: Duration, count: usize) -> Vec<i64> {
    let mut granted = Vec::new();
    for _ in 0..count {
        let request = GrantLeaseRequest {
            ttl: Some(proto_duration(ttl)),
            lease_id: 0,
            ..Default::default()
        };
        let response = client
            .grant_lease(request)
            .await
            .expect("the grant succeeds")
            .into_inner();
        granted.push(response.lease.expect("the response has a lease").lease_id);
    }
    granted
}

/// Opens a KeepAlive stream.
async fn open_keep_alive_stream(node: &Node) -> (mpsc::Sender<RenewRequest>, Streaming<RenewResponse>) {
    let (sender, requests) = mpsc::channel(1_000);
    let responses = node.leases().await.keep_alive(ReceiverStream::new(requests)).await;
    (sender, responses.expect("the stream opens").into_inner())
}

fn outcomes(response: &RenewResponse) -> Vec<Outcome> {
    response.results.iter().map(RenewResult::outcome).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: asserts a latency"]
async fn isolated_leader_answers_renewals_with_unconfirmed() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let node = &cluster.nodes[leader];
    let leases = grant(&mut node.leases().await, Duration::from_secs(4), 3).await;
    let (renewals, mut responses) = open_keep_alive_stream(node).await;
    let renew = |seq: i64| RenewRequest {
        seq,
        lease_ids: vec![leases[usize::try_from(seq).expect("the number fits into usize") % 3]],
    };
    renewals.send(renew(0)).await.expect("the stream is open");
    assert_eq!(
        outcomes(&next_message(&mut responses).await.expect("the node responds")),
        [Outcome::Renewed]
    );

    let others: Vec<&Node> = cluster.nodes.iter().filter(|other| other.name != node.name).collect();
    others.iter().for_each(|other| other.pause());
    // From here on, no follower can receive a renewal.
    let isolated_at = Instant::now();
    for seq in 1..=12 {
        renewals.send(renew(seq)).await.expect("the stream is open");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let mut answered = Vec::new();
    while answered.len() < 12 {
        let response = next_message(&mut responses).await.expect("the stream is open");
        assert_eq!(
            outcomes(&response),
            [Outcome::Unconfirmed],
            "unexpected renewal outcome; the followers were suspended {:?} ago",
            isolated_at.elapsed()
        );
        let header = response.header.expect("the response has a header");
        assert!(header.stale, "an unconfirmed renewal isn't marked as stale");
        answered.push(response.seq);
    }
    // Each renewal times out after a quarter of the TTL (1 s). The node must handle them concurrently, or the 12
    // renewals would take 12 s.
    let elapsed = isolated_at.elapsed();
    println!("12 renewals unconfirmed after {elapsed:?}");
    assert!(elapsed < Duration::from_secs(5), "{elapsed:?}");
    answered.sort_unstable();
    assert_eq!(answered, (1..=12).collect::<Vec<_>>());

    others.iter().for_each(|other| other.resume());
    let deadline = Instant::now() + TIMEOUT;
    for seq in 13.. {
        renewals.send(renew(seq)).await.expect("the stream is open");
        let response = next_message(&mut responses).await.expect("the stream is open");
        if outcomes(&response) == [Outcome::Renewed] {
            break;
        }
        assert!(
            Instant::now() < deadline,
            "timed out waiting for a confirmed renewal: {response:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deposed_leader_does_not_renew_revoked_leases() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let (old_leader, other) = (&cluster.nodes[leader], &cluster.nodes[(leader + 1) % 3]);
    let mut client = other.leases().await;
    let leases = grant(&mut client, Duration::from_secs(60), 100).await;
    let (renewals, mut responses) = open_keep_alive_stream(old_leader).await;
    let renew_all = |seq| RenewRequest {
        seq,
        lease_ids: leases.clone(),
    };
    renewals.send(renew_all(1)).await.expect("the stream is open");
    let before = next_message(&mut responses).await.expect("the node responds");
    assert!(outcomes(&before).iter().all(|outcome| *outcome == Outcome::Renewed));

    old_leader.pause();
    let deadline = Instant::now() + TIMEOUT;
    for &lease_id in &leases {
        while client
            .revoke_lease(RevokeLeaseRequest {
                lease_id,
                ..Default::default()
            })
            .await
            .is_err()
        {
            assert!(
                Instant::now() < deadline,
                "no revocation succeeded within {TIMEOUT:?}\n{}",
                cluster.logs()
            );
        }
    }
    // These renewals queue up in the socket of the paused node, which still thinks it is the leader.
    for seq in 2..=20 {
        renewals.send(renew_all(seq)).await.expect("the stream is open");
    }
    old_leader.resume();
    let mut counts = [0, 0];
    for _ in 2..=20 {
        let response = next_message(&mut responses).await.expect("the stream is open");
        for outcome in outcomes(&response) {
            match outcome {
                Outcome::NotFound => counts[0] += 1,
                Outcome::Unconfirmed => counts[1] += 1,
                other => panic!("seq {}: {other:?} for a revoked lease", response.seq),
            }
        }
    }
    println!("{} not found, {} unconfirmed, none confirmed", counts[0], counts[1]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: asserts a latency"]
async fn leader_change_does_not_reset_ttl() {
    const TTL: Duration = Duration::from_secs(8);
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let other = (leader + 1) % 3;
    let mut request = register_request("web", "dead-client");
    request.hold = Some(Hold::OwnLease(OwnLease {
        ttl: Some(proto_duration(TTL)),
    }));
    let mut client = cluster.nodes[other].registry().await;
    let sent = Instant::now();
    client.register(request).await.expect("the registration succeeds");
    let acknowledged = Instant::now();
    tokio::time::sleep_until(acknowledged + Duration::from_secs(5)).await;

    cluster.nodes[leader].kill();
    let killed = Instant::now();
    let mut downtime = None;
    let expired_at = loop {
        let sent_at = Instant::now();
        match client.list(list_all_request()).await {
            Ok(response) => {
                downtime.get_or_insert_with(|| killed.elapsed());
                if response.into_inner().instances.is_empty() {
                    break Instant::now();
                }
            }
            Err(status) => assert!(sent_at < killed + TIMEOUT, "{status:?}\n{}", cluster.logs()),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    let downtime = downtime.unwrap_or_default();
    let lifetime = expired_at - sent;
    println!("expired after {lifetime:?} (TTL {TTL:?}, leader killed after 5 s, unavailable for {downtime:?})");
    assert!(lifetime >= TTL, "expired after only {lifetime:?}");
    // A lease must expire within its TTL plus 1.25 s plus the cluster's downtime. Allow another second for a busy
    // machine. If the leader change had reset the TTL, the instance would live at least 5 s longer.
    let limit = TTL + Duration::from_millis(1_250) + downtime + Duration::from_secs(1);
    let since_ack = expired_at - acknowledged;
    assert!(since_ack <= limit, "expired after {since_ack:?}, limit {limit:?}");
}
