//! Finds problems with the registry's contents. The messages omit current counts, so that all nodes report identical
//! alarms.

use super::problem::Problem;
use crate::{node::AlarmKind, registry::State};

const THRESHOLD_PERCENT: u64 = 90;

pub(super) fn problems(state: &State) -> impl Iterator<Item = Problem> + use<> {
    let text = "an expiry guard is keeping instances registered even though their leases have run out";
    let kept = (state.kept_instance_count() > 0).then(|| Problem::new(AlarmKind::InstancesKept, None, text));
    kept.into_iter().chain(check_usage(state))
}

fn check_usage(state: &State) -> Option<Problem> {
    let settings = state.settings();
    let limits = [
        ("instances", state.instance_count() as u64, settings.max_instances),
        ("leases", state.lease_count() as u64, settings.max_leases),
        (
            "total-key-bytes",
            state.keys().size_bytes(),
            settings.max_total_key_bytes,
        ),
    ];
    let settings: Vec<_> = limits
        .into_iter()
        .filter(|(_, used, limit)| used.saturating_mul(100) > limit.saturating_mul(THRESHOLD_PERCENT))
        .map(|(name, _, limit)| format!("{name}={limit}"))
        .collect();
    (!settings.is_empty()).then(|| {
        let text = format!(
            "usage exceeds {THRESHOLD_PERCENT} % of the limit set by {}",
            settings.join(" and ")
        );
        Problem::new(AlarmKind::LimitAlmostReached, None, text)
    })
}
