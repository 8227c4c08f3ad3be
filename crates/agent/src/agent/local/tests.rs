//! Tests for the logic that reconciles a local service with its record in the registry.

use std::time::Duration;

use super::{
    claim::{Claim, Duplicate},
    host::{Action, Destination},
    *,
};
use crate::{
    agent::consul_model::{Annotation, Entry, Node, ServiceDefinition},
    health_check::{HealthCheck, Probe},
    model::{Instance, Text, annotations::EXPIRED},
    wire::{instance::instance_from_proto, v1::instance::Status},
};

/// Returns a service with incarnation 5, as if its record had already been written to the cluster.
fn service(kind: CheckKind, status: CheckStatus) -> LocalService {
    let definition = ServiceDefinition {
        id: "a".into(),
        name: "web".into(),
        address: "h".into(),
        ..ServiceDefinition::default()
    };
    let checks = start_checks(
        vec![CheckSpec {
            status,
            ..CheckSpec::new("c".into(), kind)
        }],
        None,
    );
    LocalService {
        pending_rewrites: 0,
        ..LocalService::new(definition, checks, None, 5)
    }
}

fn plan(service: &LocalService, record: Option<&Instance>) -> Option<Action> {
    let annotation = record.and_then(|record| Annotation::read(&record.spec));
    let entry = record.map(|instance| Entry {
        instance,
        annotation: annotation.as_ref(),
    });
    let destination = Destination {
        namespace: &Namespace::default(),
        node: &Node {
            name: "host".into(),
            ..Node::default()
        },
        lingers: false,
        duplicate: None,
    };
    Host::default().plan(service, &destination, entry)
}

fn record(service: &LocalService, status: Status, incarnation: i64) -> Instance {
    let Some(Action::Register(mut record)) = plan(service, None) else {
        panic!("a missing record must be registered")
    };
    (record.status, record.incarnation, record.lease_id) = (status.into(), incarnation, 1);
    record.ttl = Some(roster_api::time::duration_to_proto(host::TTL.as_duration()));
    record.metadata.clear();
    instance_from_proto(*record).unwrap()
}

#[tokio::test]
async fn passing_check_does_not_end_a_drain() {
    let mut service = service(CheckKind::Ttl(Duration::from_secs(60)), CheckStatus::Passing);
    let drained = record(&service, Status::Draining, 5);
    assert_eq!(plan(&service, Some(&drained)), None);
    service.request_rewrite();
    assert!(matches!(plan(&service, Some(&drained)), Some(Action::Register(new)) if new.status() == Status::Up));
}

#[tokio::test]
async fn operator_drain_is_neither_reverted_nor_copied() {
    for (check, expected) in [
        (CheckStatus::Passing, None),
        (CheckStatus::Critical, Some(Status::Down)),
    ] {
        let service = service(CheckKind::Ttl(Duration::from_secs(60)), check);
        let mut drained = record(&service, Status::Up, 5);
        drained.marks.drained = true;
        let written = plan(&service, Some(&drained)).map(|action| match action {
            Action::Register(record) => record.status(),
            other => panic!("unexpected action {other:?}"),
        });
        assert_eq!(written, expected);
    }
}

#[tokio::test]
async fn higher_incarnation_drops_the_service() {
    let service = service(CheckKind::Ttl(Duration::from_secs(60)), CheckStatus::Passing);
    assert_eq!(
        plan(&service, Some(&record(&service, Status::Up, 6))),
        Some(Action::Forget)
    );
}

#[tokio::test]
async fn pending_probe_keeps_the_record() {
    // The probe doesn't run, because this test never yields.
    let check = HealthCheck::new(
        Probe::Tcp { address: "h:1".into() },
        Duration::from_secs(1),
        Duration::from_secs(1),
    );
    let service = service(CheckKind::Probe(check), CheckStatus::Critical);
    assert_eq!(plan(&service, Some(&record(&service, Status::Up, 5))), None);
}

#[tokio::test]
async fn live_record_of_another_program_is_never_taken() {
    let [alive, gone, unknown] = [Duplicate::Alive, Duplicate::Gone, Duplicate::Unknown].map(Some);
    let (live, expired) = (false, true);
    for (writer, is_from_file, is_expired, address, incarnation, expected) in [
        (alive, false, live, "other", 4, Claim::Waits),
        (alive, false, live, "other", 5, Claim::Exceeds(5)),
        (gone, false, live, "other", 4, Claim::Waits),
        (alive, false, live, "h", 5, Claim::Shares),
        (gone, false, live, "h", 5, Claim::Holds),
        (unknown, false, live, "h", 5, Claim::Exceeds(5)),
        (unknown, false, live, "h", 4, Claim::Holds),
        (unknown, false, live, "h", 6, Claim::Waits),
        (alive, false, expired, "other", 6, Claim::Exceeds(6)),
        (None, false, live, "other", 4, Claim::Holds),
        (None, false, expired, "h", 6, Claim::Lost),
        (None, true, live, "h", 6, Claim::Waits),
        (None, true, expired, "h", 6, Claim::Exceeds(6)),
    ] {
        let mut service = service(CheckKind::Ttl(Duration::from_secs(60)), CheckStatus::Passing);
        service.is_from_file = is_from_file;
        let mut instance = record(&service, Status::Up, incarnation);
        instance.spec.address = address.into();
        instance.spec.annotations = is_expired
            .then(|| (Text::from(EXPIRED), Text::new()))
            .into_iter()
            .collect();
        let entry = Entry {
            instance: &instance,
            annotation: None,
        };
        assert_eq!(service.claim(entry, writer), expected, "{address} {incarnation}");
    }
}
