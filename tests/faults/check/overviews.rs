//! Checks that reads of leases, services and namespaces return the right contents in the right order (I4a, I6).
//!
//! The replicated clock used for lease expiry can advance while the revision stays the same, so the revision alone
//! doesn't determine a lease's remaining time. The checker accepts any value that the lease could have had at the
//! response's revision.

use std::collections::{BTreeMap, BTreeSet};

use roster_core::model::Status;

use super::reads::LiveRecords;
use crate::{
    history::{Overview, Reply, Row},
    replay::{ExpectedRecord, Lease, LogReplay, service_of},
};

/// The expected value of a row.
#[derive(Debug)]
enum ExpectedRow {
    Lease(ExpectedLease),
    Exact(Row),
}

/// The expected state of a lease at a revision.
#[derive(Debug)]
struct ExpectedLease {
    lease: i64,
    is_dedicated: bool,
    /// All TTLs that the lease had while the registry was at this revision.
    ttl_ms: BTreeSet<u64>,
    /// The lower and upper bound on the remaining time.
    remaining_ns: [u64; 2],
    instances: u32,
}

impl ExpectedRow {
    fn matches(&self, row: &Row) -> bool {
        match (self, row) {
            (Self::Exact(expected), row) => expected == row,
            (
                Self::Lease(expected),
                Row::Lease {
                    lease,
                    own,
                    ttl_ms,
                    remaining_ns,
                    instances,
                },
            ) => {
                (expected.lease, expected.is_dedicated, expected.instances) == (*lease, *own, *instances)
                    && expected.ttl_ms.contains(ttl_ms)
                    && expected.remaining_ns[0] <= *remaining_ns
                    && *remaining_ns <= expected.remaining_ns[1]
            }
            (Self::Lease(_), _) => false,
        }
    }
}

/// Compares a GetLease, ListLeases, ListServices or ListNamespaces response with the expected state at `revision`.
/// Returns the first difference, if any.
pub(super) fn find_mismatch(
    replay: &LogReplay,
    revision: i64,
    kind: Overview,
    response: &Reply,
    live_records: &LiveRecords<'_>,
) -> Option<String> {
    let Reply::Read { rows, partial, .. } = response else {
        return Some("unexpected response type".to_owned());
    };
    let expected = expected_rows(replay, revision, kind, live_records);
    if let Some((expected_row, row)) = expected
        .iter()
        .zip(rows)
        .find(|(expected_row, row)| !expected_row.matches(row))
    {
        return Some(format!("expected {expected_row:?}, got {row:?}"));
    }
    match (expected.get(rows.len()), rows.get(expected.len())) {
        (Some(expected_row), _) if !partial => Some(format!("{expected_row:?} is missing")),
        (_, Some(row)) => Some(format!("unexpected row {row:?}")),
        _ => None,
    }
}

fn expected_rows(
    replay: &LogReplay,
    revision: i64,
    kind: Overview,
    live_records: &LiveRecords<'_>,
) -> Vec<ExpectedRow> {
    let live = || {
        replay
            .leases
            .live(|position| replay.event(position).revision <= revision)
    };
    match kind {
        Overview::Lease(id) => match live().get(&id) {
            None => Vec::new(),
            Some(lease) => {
                let held = sorted_keys(live_records, |stored| stored.record.lease == id);
                let instances = saturating_u32(held.len());
                let lease = ExpectedRow::Lease(expected_lease(replay, id, lease, revision, instances));
                let held = held
                    .into_iter()
                    .map(|parts| ExpectedRow::Exact(Row::Instance(parts.join("/"))));
                std::iter::once(lease).chain(held).collect()
            }
        },
        Overview::Leases => {
            let mut held: BTreeMap<i64, u32> = BTreeMap::new();
            for stored in live_records.values() {
                *held.entry(stored.record.lease).or_default() += 1;
            }
            let expected_row =
                |(id, lease)| expected_lease(replay, id, lease, revision, held.get(&id).copied().unwrap_or(0));
            live().into_iter().map(expected_row).map(ExpectedRow::Lease).collect()
        }
        Overview::Services => expected_services(live_records),
        Overview::Namespaces => expected_namespaces(live_records),
    }
}

/// Returns the selected keys, split into components and sorted. The API sorts by component, which gives a different
/// order than sorting the joined strings.
fn sorted_keys<'s>(
    live_records: &'s LiveRecords<'_>,
    predicate: impl Fn(&ExpectedRecord) -> bool,
) -> BTreeSet<Vec<&'s str>> {
    let selected = live_records.iter().filter(|(_, stored)| predicate(stored));
    selected.map(|(key, _)| key_components(key)).collect()
}

fn key_components(key: &str) -> Vec<&str> {
    key.splitn(3, '/').collect()
}

fn expected_services(live_records: &LiveRecords<'_>) -> Vec<ExpectedRow> {
    let mut services: BTreeMap<Vec<&str>, ([u32; 4], i64)> = BTreeMap::new();
    for (key, stored) in live_records {
        let (by_status, newest) = services.entry(key_components(service_of(key))).or_default();
        let status = match stored.instance.spec.status {
            Status::Starting => 0,
            Status::Up => 1,
            Status::Draining => 2,
            Status::Down => 3,
        };
        by_status[status] += 1;
        *newest = stored.record.mod_revision.max(*newest);
    }
    let row = |(service, (by_status, mod_revision)): (Vec<&str>, _)| Row::Service {
        service: service.join("/"),
        by_status,
        mod_revision,
    };
    services.into_iter().map(row).map(ExpectedRow::Exact).collect()
}

fn expected_namespaces(live_records: &LiveRecords<'_>) -> Vec<ExpectedRow> {
    let mut namespaces: BTreeMap<&str, (BTreeSet<&str>, u32)> = BTreeMap::new();
    for key in live_records.keys() {
        let parts = key_components(key);
        let (services, instances) = namespaces.entry(parts[0]).or_default();
        services.insert(parts.get(1).copied().unwrap_or_default());
        *instances += 1;
    }
    let row = |(namespace, (services, instances)): (&str, (BTreeSet<&str>, u32))| Row::Namespace {
        namespace: namespace.to_owned(),
        services: saturating_u32(services.len()),
        instances,
    };
    namespaces.into_iter().map(row).map(ExpectedRow::Exact).collect()
}

/// Returns the range of values that a response at `revision` may report for a live lease.
fn expected_lease(replay: &LogReplay, id: i64, lease: &Lease, revision: i64, instances: u32) -> ExpectedLease {
    let clock = |position| replay.event(position).clock_ns;
    let (first, last) = (
        replay.first_position_at(revision).unwrap_or(0),
        replay.last_position_at(revision),
    );
    // Empty log entries advance the replicated clock without producing an event. While the registry was at this
    // revision, the clock may therefore have reached any value up to the timestamp of the next event.
    let until = if last < replay.end() { clock(last + 1) } else { u64::MAX };
    // The response may reflect the renewal that was current when this revision was created, or any later renewal
    // applied before the next revision.
    let first_renewal = lease
        .renewals
        .partition_point(|(position, _)| *position <= first)
        .saturating_sub(1);
    let renewals = lease.renewals[first_renewal..]
        .iter()
        .take_while(|(position, _)| *position <= last);
    let mut expected = ExpectedLease {
        lease: id,
        is_dedicated: lease.is_dedicated,
        ttl_ms: BTreeSet::new(),
        remaining_ns: [u64::MAX, 0],
        instances,
    };
    for (position, ttl_ms) in renewals {
        let deadline = clock(*position).saturating_add(ttl_ms.saturating_mul(1_000_000));
        let [lower, upper] = expected.remaining_ns;
        let initial_remaining = deadline.saturating_sub(clock(first.max(*position)));
        expected.remaining_ns = [lower.min(deadline.saturating_sub(until)), upper.max(initial_remaining)];
        expected.ttl_ms.insert(*ttl_ms);
    }
    expected
}

fn saturating_u32(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}
