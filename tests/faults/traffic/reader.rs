//! A read-only client that sends linearizable and stale reads of every kind to all nodes.

use std::time::Duration;

use rand::{Rng as _, seq::IndexedRandom as _};

use super::{session::Session, test_data};
use crate::history::{CallResult, Overview, Reply, Request, Row};

/// The fraction of reads that request leases, services or namespaces rather than instances.
const NON_INSTANCE_READ_FRACTION: f64 = 0.2;
/// The number of recently seen lease ids to remember for GetLease calls. Some of these leases end before they are
/// looked up, which exercises lookups of missing leases.
const RECENT_LEASES_MAX: usize = 200;

/// Runs the client until it is stopped.
pub(super) async fn run(mut session: Session) {
    let mut leases = Vec::new();
    while session.is_running() {
        if session.rng.random_bool(0.5) {
            session.switch_node();
        }
        send_random_read(&mut session, &mut leases).await;
        session.think().await;
    }
}

/// The read options of a request.
struct ReadOptions {
    stale: bool,
    max_age_ns: Option<u64>,
    min_revision: i64,
}

impl ReadOptions {
    fn random(session: &mut Session) -> Self {
        let stale = session.rng.random_bool(0.35);
        let max_age_ns = (stale && session.rng.random_bool(0.6)).then(|| {
            let age = session.rng.random_range(Duration::ZERO..Duration::from_secs(2));
            u64::try_from(age.as_nanos()).unwrap_or(u64::MAX)
        });
        let min_revision = match session.rng.random_range(0..20) {
            // Monotonic read: require the highest revision that this client has seen on any node.
            0..6 => session.last_revision,
            // Request a future revision, which the node may not reach before the deadline.
            6 => session.last_revision + session.rng.random_range(1..20),
            _ => 0,
        };
        Self {
            stale,
            max_age_ns,
            min_revision,
        }
    }
}

/// Performs one random read. `leases` holds the most recently seen lease ids.
async fn send_random_read(session: &mut Session, leases: &mut Vec<i64>) {
    let ReadOptions {
        stale,
        max_age_ns,
        min_revision,
    } = ReadOptions::random(session);
    let request = if session.rng.random_bool(NON_INSTANCE_READ_FRACTION) {
        Request::Overview {
            kind: random_overview(session, leases),
            stale,
            max_age_ns,
            min_revision,
        }
    } else if session.rng.random_bool(0.5) {
        Request::Get {
            key: test_data::contended_key(&mut session.rng, &session.options),
            stale,
            max_age_ns,
            min_revision,
        }
    } else {
        Request::List {
            selector: test_data::random_selector(&mut session.rng, &session.options),
            stale,
            max_age_ns,
            min_revision,
        }
    };
    let mut call = session.new_call(request);
    // Use small pages, so that pagination races with other clients' writes.
    call.page_size = session.rng.random_range(0..3) * session.rng.random_range(1..8);
    if let CallResult::Done {
        reply: Reply::Read { rows, .. },
        ..
    } = session.attempt(&mut call).await
        && rows.len() > 1
    {
        let lease_ids = rows.iter().filter_map(|row| match row {
            Row::Lease { lease, .. } => Some(*lease),
            _ => None,
        });
        leases.extend(lease_ids);
        leases.drain(..leases.len().saturating_sub(RECENT_LEASES_MAX));
    }
}

fn random_overview(session: &mut Session, leases: &[i64]) -> Overview {
    match session.rng.random_range(0..8) {
        0 => Overview::Namespaces,
        1 | 2 => Overview::Services,
        3 | 4 => Overview::Leases,
        _ => leases
            .choose(&mut session.rng)
            .map_or(Overview::Leases, |lease| Overview::Lease(*lease)),
    }
}
