//! Tests for client keep-alives: failing over, re-registering after a lease expires, and notifying the application.

use std::time::{Duration, Instant};

use roster_client::{KeepAlive, KeepAliveEvent, Registration, RegistrationState};
use roster_core::wire::{error::Reason, v1};

use crate::client::{
    new_client,
    node::{Mode, Node},
    registry::Registry,
    start_nodes, wait_until, with_timeout,
};

const TTL: Duration = Duration::from_secs(2);

fn instance() -> v1::Instance {
    v1::Instance {
        key: Some(v1::InstanceKey {
            namespace: String::new(),
            service: "web".into(),
            id: "1".into(),
        }),
        address: "10.0.0.7".into(),
        ..Default::default()
    }
}

async fn register(nodes: &[&Node]) -> Registration {
    let result = with_timeout(
        "a registration",
        Registration::start(new_client(nodes), instance(), Some(TTL)),
    )
    .await;
    result.expect("the instance is registered").0
}

#[tokio::test]
async fn registration_renews_lease_until_closed() {
    let registry = Registry::new();
    let [node] = start_nodes(&registry);
    let registration = register(&[&node]).await;
    let record = registry.instance("web", "1").expect("the instance is registered");
    assert!(record.incarnation > 0, "the library sets the incarnation");
    wait_until("three renewals", || node.call_count("renewal") >= 3).await;
    assert!(registration.is_registered());
    assert_eq!(node.call_count("keep_alive"), 1, "all renewals use one stream");
    let response = with_timeout("the registration to close", registration.close())
        .await
        .expect("the deregistration succeeds");
    assert!(response.existed);
    assert!(registry.instance("web", "1").is_none());
}

#[tokio::test]
async fn leases_of_a_client_share_one_stream() {
    let registry = Registry::new();
    let [node] = start_nodes(&registry);
    let client = new_client(&[&node]);
    let mut renewals = Vec::new();
    for _ in 0..100 {
        let request = v1::GrantLeaseRequest {
            ttl: Some(prost_types::Duration { seconds: 60, nanos: 0 }),
            ..Default::default()
        };
        let lease = client.grant_lease(request).await.unwrap().lease.unwrap();
        let keep_alive = KeepAlive::start(client.clone(), lease.lease_id, Duration::from_secs(60));
        renewals.push((lease.lease_id, keep_alive));
    }
    for (lease_id, keep_alive) in &mut renewals {
        let Some(KeepAliveEvent::Renewed { response, .. }) = with_timeout("a renewal", keep_alive.next()).await else {
            panic!("lease {lease_id} wasn't renewed");
        };
        let renewed: Vec<_> = response.results.iter().map(|result| result.lease_id).collect();
        assert_eq!(renewed, [*lease_id]);
    }
    assert_eq!(node.call_count("keep_alive"), 1);
}

#[tokio::test]
async fn unconfirmed_renewal_triggers_failover() {
    let registry = Registry::new();
    let [first, second] = start_nodes(&registry);
    let registration = register(&[&first, &second]).await;
    first.set_mode(Mode::Unconfirmed);
    wait_until("renewals on the second node", || second.call_count("renewal") >= 3).await;
    assert!(registration.is_registered());
    assert_eq!(
        second.call_count("register"),
        0,
        "the client re-registered although its lease was still valid"
    );
}

#[tokio::test]
async fn keep_alive_fails_over_before_lease_expires() {
    let registry = Registry::new();
    let [first, second] = start_nodes(&registry);
    let registration = register(&[&first, &second]).await;
    wait_until("a renewal", || first.call_count("renewal") >= 1).await;
    first.set_mode(Mode::Unresponsive);
    wait_until("renewals on the second node", || second.call_count("renewal") >= 2).await;
    assert!(registration.is_registered());
    assert_eq!(
        second.call_count("register"),
        0,
        "the client re-registered although its lease was still valid"
    );
}

#[tokio::test]
async fn broken_keep_alive_stream_reopens_on_another_node() {
    let registry = Registry::new();
    let [mut first, second] = start_nodes(&registry);
    let registration = register(&[&first, &second]).await;
    wait_until("a renewal", || first.call_count("renewal") >= 1).await;
    first.stop();
    wait_until("renewals on the second node", || second.call_count("renewal") >= 2).await;
    assert!(registration.is_registered());
    assert_eq!(
        second.call_count("register"),
        0,
        "the client re-registered although its lease was still valid"
    );
}

#[tokio::test]
async fn expired_instance_keeps_incarnation_when_registered_again() {
    let registry = Registry::new();
    let [node] = start_nodes(&registry);
    let registration = register(&[&node]).await;
    let before = registry.instance("web", "1").expect("the instance is registered");
    registry.expire(before.lease_id);
    wait_until("the new registration", || registry.instance("web", "1").is_some()).await;
    let after = registry.instance("web", "1").expect("the instance is registered");
    assert_eq!(after.incarnation, before.incarnation);
    assert_ne!(after.lease_id, before.lease_id);
    wait_until("the registration to be confirmed", || registration.is_registered()).await;
}

#[tokio::test]
async fn instance_missing_from_lease_is_registered_again() {
    let registry = Registry::new();
    let [node] = start_nodes(&registry);
    let _registration = register(&[&node]).await;
    let before = registry.instance("web", "1").expect("the instance is registered");
    registry.remove_instances(before.lease_id);
    wait_until("the new registration", || registry.instance("web", "1").is_some()).await;
}

#[tokio::test]
#[ignore = "full tier: asserts a latency"]
async fn lost_registration_is_reported_before_lease_expires() {
    let registry = Registry::new();
    let [mut first, mut second] = start_nodes(&registry);
    let mut registration = register(&[&first, &second]).await;
    wait_until("a renewal", || first.call_count("renewal") >= 1).await;
    first.stop();
    second.stop();
    // The last acknowledged renewal was sent before the nodes stopped, so the loss must be reported within one TTL from
    // now.
    let stopped_at = Instant::now();
    loop {
        if matches!(
            with_timeout("the Lost state", registration.changed()).await,
            RegistrationState::Lost
        ) {
            break;
        }
    }
    assert!(stopped_at.elapsed() < TTL, "reported after {:?}", stopped_at.elapsed());
    assert!(!registration.is_registered());

    second.serve();
    wait_until("a later renewal", || registration.is_registered()).await;
    assert_eq!(second.call_count("register"), 0, "registering again would undo a drain");
}

#[tokio::test]
async fn fenced_registration_does_not_remove_successor() {
    let registry = Registry::new();
    let [node] = start_nodes(&registry);
    let mut registration = register(&[&node]).await;
    registry.replace_instance("web", "1");
    let error = loop {
        if let RegistrationState::Failed(error) = with_timeout("the Failed state", registration.changed()).await {
            break error;
        }
    };
    assert_eq!(error.reason(), Some(Reason::Fenced));
    let response = with_timeout("the registration to close", registration.close())
        .await
        .expect("closing succeeds");
    assert!(!response.existed);
    assert!(
        registry.instance("web", "1").is_some(),
        "the successor is still registered"
    );
}

#[tokio::test]
async fn renewals_continue_while_an_update_is_pending() {
    let registry = Registry::new();
    let [node] = start_nodes(&registry);
    let registration = register(&[&node]).await;
    node.set_mode(Mode::UnknownOutcome);
    registration.update(|instance| instance.version = "2".into());
    wait_until("a retry of the update", || node.call_count("register") >= 3).await;
    let before = node.call_count("renewal");
    wait_until("a whole TTL of renewals", || node.call_count("renewal") >= before + 4).await;
    assert!(registration.is_registered());
}

#[tokio::test]
async fn update_keeps_lease_and_incarnation() {
    let registry = Registry::new();
    let [node] = start_nodes(&registry);
    let registration = register(&[&node]).await;
    let before = registry.instance("web", "1").expect("the instance is registered");
    registration.update(|instance| {
        instance.set_status(v1::instance::Status::Draining);
        instance.incarnation = 0;
    });
    let draining = v1::instance::Status::Draining;
    wait_until("the DRAINING status", || {
        registry
            .instance("web", "1")
            .is_some_and(|record| record.status() == draining)
    })
    .await;
    let after = registry.instance("web", "1").expect("the instance is registered");
    assert_eq!(
        (after.lease_id, after.incarnation),
        (before.lease_id, before.incarnation)
    );
}

#[tokio::test]
async fn registration_succeeds_once_cluster_is_available() {
    let registry = Registry::new();
    let [mut node] = start_nodes(&registry);
    node.stop();
    let mut registration = Registration::spawn(new_client(&[&node]), instance(), Some(TTL));
    let error = loop {
        if let RegistrationState::Registering {
            last_error: Some(error),
        } = with_timeout("the first failure", registration.changed()).await
        {
            break error;
        }
    };
    assert!(error.is_unavailable());
    node.serve();
    wait_until("the registration to be confirmed", || registration.is_registered()).await;
}

#[tokio::test]
async fn registration_with_unknown_outcome_is_retried_before_update() {
    let registry = Registry::new();
    let [node] = start_nodes(&registry);
    node.set_mode(Mode::UnknownOutcome);
    let mut registration = Registration::spawn(new_client(&[&node]), instance(), Some(TTL));
    while !matches!(
        with_timeout("the first failure", registration.changed()).await,
        RegistrationState::Registering { last_error: Some(_) }
    ) {}
    registration.update(|instance| instance.weight = Some(7));
    node.set_mode(Mode::Serving);
    wait_until("the updated registration", || {
        let record = registry.instance("web", "1");
        record.is_some_and(|record| record.weight == Some(7)) && registration.is_registered()
    })
    .await;
    let ids = node.request_ids();
    let (last, earlier) = ids.split_last().expect("the node received calls");
    assert!(earlier.iter().all(|id| *id == ids[0]) && *last != ids[0], "{ids:?}");
}

#[tokio::test]
async fn retried_registration_detects_expired_lease() {
    let registry = Registry::new();
    let [node] = start_nodes(&registry);
    node.set_mode(Mode::UnknownOutcome);
    let mut registration = Registration::spawn(new_client(&[&node]), instance(), Some(TTL));
    wait_until("the first attempt", || registry.instance("web", "1").is_some()).await;
    registry.expire(
        registry
            .instance("web", "1")
            .expect("the instance is registered")
            .lease_id,
    );
    node.set_mode(Mode::Serving);
    while !matches!(
        with_timeout("the registration to be confirmed", registration.changed()).await,
        RegistrationState::Registered { .. }
    ) {}
    assert!(
        registry.instance("web", "1").is_some(),
        "the state is Registered, but the instance doesn't exist"
    );
}

#[tokio::test]
#[ignore = "full tier: asserts a latency"]
async fn pending_registration_closes_quickly() {
    let registry = Registry::new();
    let [mut node] = start_nodes(&registry);
    node.stop();
    let registration = Registration::spawn(new_client(&[&node]), instance(), Some(TTL));
    let started_at = Instant::now();
    let result = with_timeout("the registration to close", registration.close()).await;
    // An in-flight registration may have been applied, so `close` tries to deregister the instance. The bound of 3 s
    // allows for that call's timeout.
    assert!(
        started_at.elapsed() < Duration::from_secs(3),
        "{:?}: {result:?}",
        started_at.elapsed()
    );
}

#[tokio::test]
async fn rejected_registration_returns_reason() {
    let registry = Registry::new();
    let [node] = start_nodes(&registry);
    let mut invalid_instance = instance();
    invalid_instance.address.clear();
    let result = with_timeout(
        "a registration",
        Registration::start(new_client(&[&node]), invalid_instance, None),
    )
    .await;
    let error = result.map(|_| ()).expect_err("the request is rejected");
    assert_eq!(error.reason(), Some(Reason::InvalidField));
}

#[tokio::test]
async fn keep_alive_reports_revoked_lease() {
    let registry = Registry::new();
    let [first, second] = start_nodes(&registry);
    let lease = registry.grant(&v1::GrantLeaseRequest {
        lease_id: 0,
        ttl: Some(prost_types::Duration { seconds: 1, nanos: 0 }),
        ..Default::default()
    });
    let mut keep_alive = KeepAlive::start(new_client(&[&first, &second]), lease.lease_id, TTL);
    let event = with_timeout("a renewal", keep_alive.next()).await;
    assert!(matches!(event, Some(KeepAliveEvent::Renewed { .. })), "{event:?}");
    first.set_mode(Mode::Unconfirmed);
    let error = loop {
        match with_timeout("a switch to another node", keep_alive.next()).await {
            Some(KeepAliveEvent::NodeFailed(error)) => break error,
            Some(KeepAliveEvent::Renewed { .. }) => {}
            other => panic!("{other:?}"),
        }
    };
    assert!(error.to_string().contains("could not be confirmed"), "{error}");
    registry.revoke(lease.lease_id);
    loop {
        match with_timeout("the Gone event", keep_alive.next()).await {
            Some(KeepAliveEvent::Gone) => break,
            Some(KeepAliveEvent::Renewed { .. } | KeepAliveEvent::NodeFailed(_)) => {}
            other => panic!("{other:?}"),
        }
    }
    assert!(
        with_timeout("the event stream to end", keep_alive.next())
            .await
            .is_none()
    );
}
