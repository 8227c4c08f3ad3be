//! Tests for client keep-alives: failing over, re-registering after a lease expires, and notifying the application.

use std::time::{Duration, Instant};

use roster::wire::{error::Reason, v1};
use roster_client::{KeepAlive, KeepAliveEvent, Registration, RegistrationState};

use crate::{
    client,
    node::{Mode, Node},
    nodes,
    registry::Registry,
    wait_until, with_timeout,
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
        Registration::start(client(nodes), instance(), Some(TTL)),
    )
    .await;
    result.expect("the instance is registered").0
}

#[tokio::test]
async fn registration_renews_lease_until_closed() {
    let registry = Registry::new();
    let [node] = nodes(&registry);
    let registration = register(&[&node]).await;
    let record = registry.instance("web", "1").expect("the instance is registered");
    assert!(record.incarnation > 0, "the library sets the incarnation");
    wait_until("three renewals", || node.calls("renewal") >= 3).await;
    assert!(registration.is_held());
    assert_eq!(node.calls("keep_alive"), 1, "all renewals use one stream");
    let response = with_timeout("closing", registration.close())
        .await
        .expect("the deregistration succeeds");
    assert!(response.existed);
    assert!(registry.instance("web", "1").is_none());
}

#[tokio::test]
async fn unconfirmed_renewal_switches_nodes() {
    let registry = Registry::new();
    let [first, second] = nodes(&registry);
    let registration = register(&[&first, &second]).await;
    first.set_mode(Mode::Unconfirmed);
    wait_until("renewals at the other node", || second.calls("renewal") >= 3).await;
    assert!(registration.is_held());
    assert_eq!(second.calls("register"), 0, "the lease was never lost");
}

#[tokio::test]
async fn keep_alive_leaves_unresponsive_node_before_expiry() {
    let registry = Registry::new();
    let [first, second] = nodes(&registry);
    let registration = register(&[&first, &second]).await;
    wait_until("a renewal", || first.calls("renewal") >= 1).await;
    first.set_mode(Mode::Silent);
    wait_until("renewals at the other node", || second.calls("renewal") >= 2).await;
    assert!(registration.is_held());
    assert_eq!(second.calls("register"), 0, "the lease was never lost");
}

#[tokio::test]
async fn broken_keep_alive_reopens_at_another_node() {
    let registry = Registry::new();
    let [mut first, second] = nodes(&registry);
    let registration = register(&[&first, &second]).await;
    wait_until("a renewal", || first.calls("renewal") >= 1).await;
    first.stop();
    wait_until("renewals at the other node", || second.calls("renewal") >= 2).await;
    assert!(registration.is_held());
    assert_eq!(second.calls("register"), 0, "the lease was never lost");
}

#[tokio::test]
async fn expired_instance_keeps_incarnation_when_registered_again() {
    let registry = Registry::new();
    let [node] = nodes(&registry);
    let registration = register(&[&node]).await;
    let before = registry.instance("web", "1").expect("the instance is registered");
    registry.expire(before.lease_id);
    wait_until("the new registration", || registry.instance("web", "1").is_some()).await;
    let after = registry.instance("web", "1").expect("the instance is registered");
    assert_eq!(after.incarnation, before.incarnation);
    assert_ne!(after.lease_id, before.lease_id);
    wait_until("the confirmed registration", || registration.is_held()).await;
}

#[tokio::test]
async fn instance_missing_from_lease_is_registered_again() {
    let registry = Registry::new();
    let [node] = nodes(&registry);
    let _registration = register(&[&node]).await;
    let before = registry.instance("web", "1").expect("the instance is registered");
    registry.remove_instances(before.lease_id);
    wait_until("the new registration", || registry.instance("web", "1").is_some()).await;
}

#[tokio::test]
async fn loss_is_reported_before_lease_can_expire() {
    let registry = Registry::new();
    let [mut first, mut second] = nodes(&registry);
    let mut registration = register(&[&first, &second]).await;
    wait_until("a renewal", || first.calls("renewal") >= 1).await;
    first.stop();
    second.stop();
    // The last acknowledged renewal was sent before this moment.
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
    assert!(!registration.is_held());

    second.serve();
    wait_until("the new registration", || registration.is_held()).await;
    assert!(second.calls("register") >= 1);
}

#[tokio::test]
async fn fenced_registration_does_not_remove_successor() {
    let registry = Registry::new();
    let [node] = nodes(&registry);
    let mut registration = register(&[&node]).await;
    registry.replace_instance("web", "1");
    let error = loop {
        if let RegistrationState::Ended(error) = with_timeout("the end", registration.changed()).await {
            break error;
        }
    };
    assert_eq!(error.reason(), Some(Reason::Fenced));
    let response = with_timeout("closing", registration.close())
        .await
        .expect("closing succeeds");
    assert!(!response.existed);
    assert!(
        registry.instance("web", "1").is_some(),
        "the successor is still registered"
    );
}

#[tokio::test]
async fn update_keeps_lease_and_incarnation() {
    let registry = Registry::new();
    let [node] = nodes(&registry);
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
    let [mut node] = nodes(&registry);
    node.stop();
    let mut registration = Registration::begin(client(&[&node]), instance(), Some(TTL));
    let error = loop {
        if let RegistrationState::Registering {
            last_error: Some(error),
        } = with_timeout("a first failure", registration.changed()).await
        {
            break error;
        }
    };
    assert!(error.is_unavailable());
    node.serve();
    wait_until("the confirmed registration", || registration.is_held()).await;
}

#[tokio::test]
async fn ambiguous_registration_is_retried_before_update() {
    let registry = Registry::new();
    let [node] = nodes(&registry);
    node.set_mode(Mode::UnknownOutcome);
    let mut registration = Registration::begin(client(&[&node]), instance(), Some(TTL));
    while !matches!(
        with_timeout("a first failure", registration.changed()).await,
        RegistrationState::Registering { last_error: Some(_) }
    ) {}
    registration.update(|instance| instance.weight = Some(7));
    node.set_mode(Mode::Serving);
    wait_until("the updated registration", || {
        let record = registry.instance("web", "1");
        record.is_some_and(|record| record.weight == Some(7)) && registration.is_held()
    })
    .await;
    let ids = node.request_ids();
    let (last, earlier) = ids.split_last().expect("the node received calls");
    assert!(earlier.iter().all(|id| *id == ids[0]) && *last != ids[0], "{ids:?}");
}

#[tokio::test]
async fn repeated_registration_is_held_only_if_its_lease_exists() {
    let registry = Registry::new();
    let [node] = nodes(&registry);
    node.set_mode(Mode::UnknownOutcome);
    let mut registration = Registration::begin(client(&[&node]), instance(), Some(TTL));
    wait_until("the first attempt", || registry.instance("web", "1").is_some()).await;
    registry.expire(
        registry
            .instance("web", "1")
            .expect("the instance is registered")
            .lease_id,
    );
    node.set_mode(Mode::Serving);
    while !matches!(
        with_timeout("the confirmed registration", registration.changed()).await,
        RegistrationState::Held { .. }
    ) {}
    assert!(
        registry.instance("web", "1").is_some(),
        "the state is Held, but the instance isn't registered"
    );
}

#[tokio::test]
async fn pending_registration_closes_quickly() {
    let registry = Registry::new();
    let [mut node] = nodes(&registry);
    node.stop();
    let registration = Registration::begin(client(&[&node]), instance(), Some(TTL));
    let started_at = Instant::now();
    let result = with_timeout("closing", registration.close()).await;
    // If a registration was in flight, it may have been applied, so the client tries to deregister. Allow for that call
    // to time out.
    assert!(
        started_at.elapsed() < Duration::from_secs(3),
        "{:?}: {result:?}",
        started_at.elapsed()
    );
}

#[tokio::test]
async fn rejected_registration_returns_reason() {
    let registry = Registry::new();
    let [node] = nodes(&registry);
    let mut invalid_instance = instance();
    invalid_instance.address.clear();
    let result = with_timeout(
        "a registration",
        Registration::start(client(&[&node]), invalid_instance, None),
    )
    .await;
    let error = result.map(|_| ()).expect_err("the request is rejected");
    assert_eq!(error.reason(), Some(Reason::InvalidField));
}

#[tokio::test]
async fn keep_alive_reports_revoked_lease() {
    let registry = Registry::new();
    let [first, second] = nodes(&registry);
    let lease = registry.grant(&v1::GrantLeaseRequest {
        lease_id: 0,
        ttl: Some(prost_types::Duration { seconds: 1, nanos: 0 }),
        ..Default::default()
    });
    let mut keep_alive = KeepAlive::start(client(&[&first, &second]), lease.lease_id, TTL);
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
        match with_timeout("the end", keep_alive.next()).await {
            Some(KeepAliveEvent::Gone) => break,
            Some(KeepAliveEvent::Renewed { .. } | KeepAliveEvent::NodeFailed(_)) => {}
            other => panic!("{other:?}"),
        }
    }
    assert!(with_timeout("the end of the events", keep_alive.next()).await.is_none());
}
