//! A client of etcd's API, which uses keys for configuration, a lock and a queue at the same time.
//!
//! | module | contents |
//! |---|---|
//! | `send`, `wire` | sending and recording transactions, and their conversion to and from protobuf |
//! | `lease` | leases that are granted, renewed and revoked through etcd's API |
//! | `watch` | watches, and the task that resumes one on other nodes |
//! | `config`, `lock`, `queue` | one task for each use |

mod config;
mod lease;
mod lock;
mod queue;
mod send;
mod watch;
mod wire;

use rand::Rng as _;

use super::session::Session;
use crate::history::keys::{Compare, CompareTarget, KeyAnswer, KeyRange, Operation, Purpose, Relation, Txn};

/// The ratio between the think time of these tasks and that of other clients. It keeps their share of the CPU small.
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
    let txn = Txn::single(Operation::get(KeyRange::stored()));
    let answer = send::call(session, txn, Some(Purpose::ListQueue)).await;
    matches!(answer, KeyAnswer::Done { .. })
}

/// Puts the session's own key under a lease that also holds instances, so that both must vanish in one revision.
pub(super) async fn attach_key(session: &mut Session, lease: i64) {
    let key = format!("agents/{}", session.client_id);
    let txn = Txn::single(Operation::put(&key, unique_value(session), lease));
    send::call(session, txn, None).await;
}

async fn think(session: &mut Session) {
    let pause = session.rng.random_range(session.options.think.clone());
    session.sleep(pause * THINK_FACTOR).await;
}

/// Returns a text that no other write contains.
fn unique_value(session: &Session) -> String {
    format!("{}-{}", session.client_id, session.recorder.next_id())
}

/// Returns the condition that a key was created at `revision`, or doesn't exist if `revision` is 0.
fn created_at(key: &str, revision: i64) -> Compare {
    Compare {
        range: KeyRange::key(key),
        relation: Relation::Equal,
        target: CompareTarget::CreateRevision(revision),
    }
}
