//! Records that stay listed after their lease has expired.

use crate::{
    model::{InstanceSpec, Status, annotations::LINGER},
    registry::{
        Command, Format,
        fixture::{RegistryHarness, dedicated_lease, key, spec},
    },
};

const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

fn registered_in(format: u32) -> RegistryHarness {
    let mut harness = RegistryHarness::default();
    harness
        .run(Command::SetFormat(Format::of_this_version(format)))
        .unwrap();
    let annotations = [(LINGER, "")].into_iter().collect();
    harness
        .register(
            InstanceSpec {
                annotations,
                ..spec("web/a")
            },
            dedicated_lease(1),
        )
        .unwrap();
    harness
}

fn status_at(harness: &mut RegistryHarness, ms: u64) -> Option<Status> {
    harness.advance_to(ms);
    Some(harness.registry.state().instance(&key("web/a"))?.status())
}

#[test]
fn record_is_down_for_a_day_and_then_gone() {
    let mut harness = registered_in(Format::THIRD);
    let statuses = [999, 1_001, DAY_MS, DAY_MS + 1_002].map(|ms| status_at(&mut harness, ms));
    assert_eq!(
        statuses,
        [Some(Status::Up), Some(Status::Down), Some(Status::Down), None]
    );
}

#[test]
fn drain_outlasts_the_expiry() {
    let mut harness = registered_in(Format::THIRD);
    harness.run(Command::Drain(key("web/a"))).unwrap();
    assert!(status_at(&mut harness, 1_001).is_some());
    harness.register(spec("web/a"), dedicated_lease(1)).unwrap();
    assert_eq!(status_at(&mut harness, 1_002), Some(Status::Draining));
}

#[test]
fn earlier_format_removes_the_record() {
    assert_eq!(status_at(&mut registered_in(Format::SECOND), 1_001), None);
}
