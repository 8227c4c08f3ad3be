//! An etcd API client that runs three key-value workloads concurrently: a configuration store, a lock and a queue.
//!
//! | module | contents |
//! |---|---|
//! | `send`, `wire` | sending and recording transactions, and converting them to and from protobuf |
//! | `lease` | leases that are granted, renewed and revoked through etcd's API |
//! | `watch` | watches, and the task that resumes a watch on other nodes |
//! | `config`, `lock`, `queue` | one task per workload |

mod config;
mod lease;
mod lock;
mod queue;
mod send;
mod watch;
mod wire;

use rand::Rng as _;

use super::session::Session;
use crate::history::keys::{Compare, CompareTarget, KeyCallResult, KeyRange, Operation, Purpose, Relation, Txn};

/// The multiplier for the pause between calls. The key-value tasks pause longer than other clients do, to limit their
/// CPU usage.
const THINK_FACTOR: u32 = 8;

/// Runs the client until it is stopped.
pub(super) async fn run(mut session: Session) {
    let [watcher, holder, worker] = [(); 3].map(|()| session.fork_with_same_connections());
    tokio::join!(
        config::run(session),
        watch::run(watcher),
        lock::run(holder),
        queue::run(worker)
    );
}

/// Reads all stored keys from the session's current node. Returns true if the read succeeded.
pub(super) async fn read_all(session: &mut Session) -> bool {
    let txn = Txn::single(Operation::get(KeyRange::all_stored_keys()));
    let answer = send::call(session, txn, Some(Purpose::ListQueue)).await;
    matches!(answer, KeyCallResult::Done { .. })
}

/// Attaches a key to a lease that also has instances attached. When the lease expires or is revoked, the key and the
/// instances must be removed in the same revision.
pub(super) async fn attach_key(session: &mut Session, lease: i64) {
    let key = format!("agents/{}", session.client_id);
    let txn = Txn::single(Operation::put(&key, unique_value(session), lease));
    send::call(session, txn, None).await;
}

async fn think(session: &mut Session) {
    let pause = session.rng.random_range(session.options.think.clone());
    session.sleep(pause * THINK_FACTOR).await;
}

/// Returns a value that no other write uses.
fn unique_value(session: &Session) -> String {
    format!("{}-{}", session.client_id, session.recorder.next_id())
}

/// Returns a comparison that succeeds if the key's `create_revision` equals `revision`. A revision of 0 means that the
/// key must not exist.
fn create_revision_equals(key: &str, revision: i64) -> Compare {
    Compare {
        range: KeyRange::key(key),
        relation: Relation::Equal,
        target: CompareTarget::CreateRevision(revision),
    }
}
