//! A program written against `roster::client` of release 9021821, run against a real node.
//!
//! This file must also compile with that release's library, so don't update the names that it uses.

#![allow(deprecated, reason = "uses the names of an old release")]

use std::{collections::BTreeMap, time::Duration};

use roster::{
    client::{
        Client, Clock, DEFAULT_ENDPOINTS, EndpointError, Endpoints, Error, KeepAlive, KeepAliveEvent, Moment, Options,
        Registration, RegistrationState, WatchEvent, Watcher, code_name,
    },
    model::{Metadata, Revision, Tags, limits::PAGE_DEFAULT},
    transport::Connector,
    wire::{
        error::{ErrorDetail, Reason, WriteOutcome},
        span::{span_from_proto, span_to_proto},
        v1,
    },
};
use tempfile::TempDir;

use crate::client::{TIMEOUT, subprocess::RunningCommand, with_timeout};

const TTL: Duration = Duration::from_secs(600);

fn options() -> Options {
    Options {
        timeout: TIMEOUT,
        unavailable_patience: TIMEOUT,
        unreachable_patience: Duration::ZERO,
        connect_timeout: TIMEOUT,
        spread: false,
        connector: Connector::default(),
        clock: Clock::default(),
        jitter_seed: Some(1),
    }
}

/// A node that runs until it is dropped.
struct DevNode {
    _process: RunningCommand,
    _data: TempDir,
}

fn start_node() -> (DevNode, Client) {
    let data = TempDir::new().expect("a temporary directory");
    let path = data.path().to_string_lossy();
    let process = RunningCommand::start(DEFAULT_ENDPOINTS, &["dev", "--port", "0", "--data-dir", &path]);
    process.wait_for_output("ROSTER_ENDPOINTS=");
    let (output, _) = process.output();
    let (_, endpoints) = output.trim().split_once('=').expect("an assignment");
    let client = Client::new(endpoints.parse().expect("valid endpoints"), options());
    (
        DevNode {
            _process: process,
            _data: data,
        },
        client,
    )
}

fn instance(id: &str) -> v1::Instance {
    v1::Instance {
        key: Some(v1::InstanceKey {
            namespace: "default".into(),
            service: "web".into(),
            id: id.into(),
        }),
        address: "127.0.0.1".into(),
        ..Default::default()
    }
}

fn all_services() -> v1::Selector {
    v1::Selector {
        scope: Some(v1::selector::Scope::AllServices(true)),
        ..Default::default()
    }
}

/// Waits for the next step, and returns the versions of the instances in the view.
async fn next_versions(watcher: &mut Watcher) -> Vec<String> {
    with_timeout("a step", async {
        while !matches!(watcher.next().await.expect("a valid watch"), WatchEvent::Step(_)) {}
    })
    .await;
    watcher.view().instances().map(|found| found.version.clone()).collect()
}

#[tokio::test]
async fn watcher_follows_a_registration() -> Result<(), Error> {
    let (_node, client) = start_node();
    let request = v1::WatchRequest {
        selector: Some(all_services()),
        ..Default::default()
    };
    let mut watcher = Watcher::new(client.clone(), request);
    assert!(next_versions(&mut watcher).await.is_empty());

    let mut registration = Registration::begin(client, instance("a"), Some(TTL));
    let deadline: Moment = match with_timeout("the registration", registration.changed()).await {
        RegistrationState::Held { held_until, .. } => held_until,
        RegistrationState::Registering { problem } => panic!("still registering: {problem:?}"),
        RegistrationState::Lost => panic!("lost the lease"),
        RegistrationState::Ended(error) => return Err(Error::clone(&error)),
    };
    assert!(registration.is_held() && !deadline.has_passed());
    assert_eq!(next_versions(&mut watcher).await, [""]);
    registration.update(|record| record.version = "2".into());
    assert_eq!(next_versions(&mut watcher).await, ["2"]);
    assert!(registration.close().await?.existed);
    assert!(next_versions(&mut watcher).await.is_empty());
    Ok(())
}

#[tokio::test]
async fn shared_lease_is_listed_renewed_and_revoked() -> Result<(), Error> {
    let (_node, client) = start_node();
    let client = client.only(client.endpoints().first().clone()).with_timeout(TTL);
    assert_eq!(client.options().timeout, TTL);
    let request = v1::GrantLeaseRequest {
        ttl: Some(span_to_proto(TTL)),
        ..Default::default()
    };
    let v1::Lease { lease_id, ttl, .. } = client.grant_lease(request).await?.lease.expect("a lease");
    assert_eq!(ttl.and_then(span_from_proto), Some(TTL));

    let count = PAGE_DEFAULT + 1;
    let request = v1::BatchRegisterRequest {
        instances: (0..count).map(|index| instance(&format!("i{index}"))).collect(),
        hold: Some(v1::batch_register_request::Hold::LeaseId(lease_id)),
        ..Default::default()
    };
    client.batch_register(request).await?;
    let request = v1::GetLeaseRequest {
        lease_id,
        ..Default::default()
    };
    assert_eq!(client.lease(request.clone()).await?.instances.len(), PAGE_DEFAULT);
    assert_eq!(client.whole_lease(request).await?.instances.len(), count);

    match KeepAlive::start(client.clone(), lease_id, TTL).next().await {
        Some(KeepAliveEvent::Renewed { held_until, .. }) => assert!(!held_until.has_passed()),
        Some(KeepAliveEvent::Hop(error) | KeepAliveEvent::Refused(error)) => return Err(error),
        Some(KeepAliveEvent::Overdue | KeepAliveEvent::Gone) | None => panic!("the lease wasn't renewed"),
    }
    assert!(client.revoke_lease(lease_id).await?.existed);
    let event = KeepAlive::start(client, lease_id, TTL).next().await;
    assert!(matches!(event, Some(KeepAliveEvent::Gone)), "{event:?}");
    Ok(())
}

#[tokio::test]
async fn rejection_has_its_details() -> Result<(), Error> {
    let (_node, client) = start_node();
    let (registration, response) = Registration::start(client.clone(), instance("a"), Some(TTL)).await?;
    let current = response.instance.as_ref().expect("the instance").mod_revision;
    let request = v1::DeregisterRequest {
        key: Some(registration.key().clone()),
        expected_mod_revision: Some(current + 1),
        ..Default::default()
    };
    let error = client.deregister(request).await.expect_err("the revision differs");
    assert_eq!(code_name(error.code()), "ABORTED");
    assert!(error.to_string().starts_with("REVISION_MISMATCH: "), "{error}");
    let Error::Refused { endpoint, detail } = error else {
        panic!("unexpected error: {error}")
    };
    assert_eq!(endpoint, client.endpoints().to_string());
    assert_eq!(Some(detail.reason), Reason::from_name("REVISION_MISMATCH"));
    assert_eq!(detail.revision, Some(Revision(current.unsigned_abs())));
    assert_eq!(ErrorDetail::from_status(&detail.clone().into_status()), Some(*detail));
    Ok(())
}

#[tokio::test]
async fn unreachable_write_is_not_applied() -> Result<(), EndpointError> {
    let connector = Connector::new(|_| async { Err::<tokio::io::DuplexStream, _>(std::io::Error::other("no route")) });
    let client = Client::new(DEFAULT_ENDPOINTS.parse()?, Options { connector, ..options() });
    let error = client.revoke_lease(1).await.expect_err("the connector fails");
    assert!(error.is_unavailable());
    assert_eq!(error.outcome(), Some(WriteOutcome::NotApplied));
    assert!(matches!(error, Error::Unreachable { problem, .. } if problem == "no route"));
    Ok(())
}

#[test]
fn endpoints_are_parsed() {
    assert_eq!(Client::local().endpoints().as_slice()[2].port(), 7402);
    assert_eq!(
        "7400".parse::<Endpoints>(),
        Err(EndpointError::PortAlone("7400".into()))
    );
}

#[test]
fn tags_and_metadata_change_in_place() {
    let mut tags = Tags::from(["d", "c", "b"]);
    assert_eq!([tags.insert("a"), tags.insert("a")], [true, false]);
    assert_eq!([tags.remove("b"), tags.remove("b")], [true, false]);
    tags.retain(|tag| tag != "c");
    assert_eq!(Vec::from_iter(&tags), ["a", "d"]);

    let mut metadata = Metadata::from([("a", "1"), ("b", "2"), ("c", "3")]);
    assert_eq!(metadata.insert("a", "4").as_deref(), Some("1"));
    assert_eq!(metadata.remove("b").as_deref(), Some("2"));
    metadata.retain(|key, _| key != "c");
    assert_eq!(BTreeMap::from(&metadata), BTreeMap::from([("a".into(), "4".into())]));
}
