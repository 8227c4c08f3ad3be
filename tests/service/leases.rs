//! Tests of lease renewals through Renew and KeepAlive.

use std::time::Duration;

use roster_core::{
    model::limits::RENEWAL_IDS_MAX,
    wire::{
        Reason, WriteOutcome,
        v1::{GrantLeaseRequest, RenewRequest, RenewResult, renew_result::Outcome},
    },
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::{
    client::subprocess::run_roster,
    service::{
        harness::processes::Cluster,
        support::{error_detail, next_message, proto_duration, waiting_for_commit},
    },
};

#[tokio::test(flavor = "multi_thread")]
async fn renewal_results_are_in_request_order() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.nodes[0].leases().await;
    let mut granted = Vec::new();
    for seconds in [30, 9] {
        let ttl = Some(proto_duration(Duration::from_secs(seconds)));
        let lease = client
            .grant_lease(GrantLeaseRequest {
                ttl,
                ..Default::default()
            })
            .await;
        granted.push(
            lease
                .expect("the grant succeeds")
                .into_inner()
                .lease
                .expect("the response has a lease")
                .lease_id,
        );
    }
    let lease_ids = vec![granted[0], -5, 0, granted[1], 1 << 50, granted[0]];
    let response = client
        .renew(waiting_for_commit(RenewRequest {
            seq: -3,
            lease_ids: lease_ids.clone(),
        }))
        .await
        .expect("the node responds");
    let response = response.into_inner();
    assert_eq!(response.seq, -3);
    let result_ids: Vec<_> = response.results.iter().map(|result| result.lease_id).collect();
    assert_eq!(result_ids, lease_ids);
    let outcomes: Vec<_> = response.results.iter().map(RenewResult::outcome).collect();
    use Outcome::{NotFound, Renewed};
    assert_eq!(outcomes, [Renewed, NotFound, NotFound, Renewed, NotFound, Renewed]);
    assert_eq!(
        response.renew_after,
        Some(proto_duration(Duration::from_secs(3))),
        "renew_after is a third of the shortest TTL"
    );
    assert!(response.header.is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn keep_alive_is_pipelined_and_echoes_seq() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.nodes[0].leases().await;
    let grant = GrantLeaseRequest {
        ttl: Some(proto_duration(Duration::from_secs(30))),
        ..Default::default()
    };
    let lease_id = client
        .grant_lease(grant)
        .await
        .expect("the grant succeeds")
        .into_inner()
        .lease
        .expect("the response has a lease")
        .lease_id;
    let (sender, requests) = mpsc::channel(1_000);
    for seq in 1..=500 {
        let lease_ids = if seq % 2 == 0 {
            vec![lease_id]
        } else {
            vec![lease_id, -1]
        };
        sender
            .send(RenewRequest { seq, lease_ids })
            .await
            .expect("the stream is open");
    }
    sender
        .send(RenewRequest {
            seq: 501,
            lease_ids: Vec::new(),
        })
        .await
        .expect("the stream is open");
    drop(sender);
    let mut responses = client
        .keep_alive(ReceiverStream::new(requests))
        .await
        .expect("the stream opens")
        .into_inner();
    let mut seqs = Vec::new();
    while let Ok(response) = next_message(&mut responses).await {
        if let Some(first) = response.results.first() {
            assert_eq!(first.outcome(), Outcome::Renewed);
        }
        seqs.push(response.seq);
    }
    seqs.sort_unstable();
    assert_eq!(seqs, (1..=501).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread")]
async fn too_many_lease_ids_are_rejected() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.nodes[0].leases().await;
    let request = RenewRequest {
        seq: 1,
        lease_ids: (1..).take(RENEWAL_IDS_MAX + 1).collect(),
    };
    let rejected = client.renew(request.clone()).await.expect_err("there are too many ids");
    let detail = error_detail(&rejected);
    assert_eq!(
        (detail.reason, detail.outcome),
        (Reason::InvalidField, Some(WriteOutcome::NotApplied))
    );
    assert_eq!(detail.violations[0].0, "lease_ids");
    let mut responses = client
        .keep_alive(tokio_stream::iter([request]))
        .await
        .expect("the stream opens")
        .into_inner();
    let rejected = next_message(&mut responses).await.expect_err("there are too many ids");
    assert_eq!(error_detail(&rejected).violations[0].0, "lease_ids");
}

#[tokio::test(flavor = "multi_thread")]
async fn new_and_restored_clusters_assign_distant_lease_ids() {
    let source = Cluster::start(1).await;
    let backup = source.directory.path().join("backup").display().to_string();
    run_roster(&source.endpoints(), &["snapshot", "save", &backup]).assert_success();
    let mut clusters = vec![source, Cluster::start(1).await];
    for _ in 0..2 {
        let mut restored = Cluster::stopped(1);
        restored.nodes[0].flags.push(format!("--restore={backup}"));
        restored.nodes[0].start();
        restored.nodes[0].wait_ready().await;
        clusters.push(restored);
    }
    let mut ids = Vec::new();
    for cluster in &clusters {
        let request = GrantLeaseRequest {
            ttl: Some(proto_duration(Duration::from_secs(30))),
            ..Default::default()
        };
        let response = cluster.nodes[0].leases().await.grant_lease(request).await;
        ids.push(response.unwrap().into_inner().lease.unwrap().lease_id);
    }
    ids.sort_unstable();
    assert!(ids.is_sorted_by(|a, b| b - a > 10_000_000), "{ids:?}");
    assert!(ids[3] < 1 << 53, "a double can't hold {ids:?}");
}
