//! Finds the cluster's limits that will soon make it reject writes.

use super::Problem;
use crate::{node::AlarmKind, registry::State};

const THRESHOLD_PERCENT: u64 = 90;

/// The text has no counts, so that all nodes report the same one.
pub(super) fn problem(state: &State) -> Option<Problem> {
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
            "the cluster uses more than {THRESHOLD_PERCENT} % of {}",
            settings.join(" and ")
        );
        Problem::new(AlarmKind::LimitAlmostReached, None, text)
    })
}
