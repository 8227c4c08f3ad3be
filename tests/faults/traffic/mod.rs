//! Test clients that generate traffic during fault injection and record everything they observe.
//!
//! Each client is a single future with a seeded RNG and an injected connector. It has no threads or clock of its own,
//! so the same code runs against real processes and in the simulation. Clients call the generated gRPC stubs in
//! `roster_core::wire` directly, so that every attempt is recorded. The exception is [`ClientKind::LibraryUser`], which goes
//! through `roster_client` and records only what an application would see.
//!
//! | module | contents |
//! |---|---|
//! | `target` | the nodes of a cluster and the channels to them |
//! | `session` | per-client state; sending, retrying and recording calls |
//! | `send`, `reads` | conversion of requests and responses to and from protobuf |
//! | `classify` | classification of failed calls: rejected, failed, or unknown |
//! | `test_data` | the instances that clients register, and the selectors that they use |
//! | `keep_alive_stream` | KeepAlive streams, with each message recorded as a call |
//! | `members` | membership change calls |
//! | `steps` | assembly of a watch's messages into atomic updates (steps) |
//! | others | one module for each kind of client |

mod agent;
mod background_lease;
mod classify;
mod final_reads;
mod keep_alive_stream;
mod keys;
mod library;
mod members;
mod multi_watcher;
mod reader;
mod reads;
mod registrar;
mod renewer;
mod send;
mod session;
mod steps;
mod target;
mod test_data;
mod updater;
mod watcher;
mod zombie;

#[cfg(test)]
mod tests;

use std::{ops::Range, time::Duration};

use roster_client::Clock;
use session::Session;
use tokio_util::sync::CancellationToken;

use crate::recorder::Recorder;

pub use background_lease::grant_background_lease;
pub use final_reads::final_reads;
pub use members::{MemberChange, change_members};
pub use target::{Target, node_sample, node_status};
pub(crate) use test_data::service_name;

/// The behaviour of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientKind {
    /// Registers instances with dedicated leases, and renews them with Renew or by resending the Register. Also starts
    /// new incarnations, takes over other clients' instances, and deregisters instances or lets them expire.
    Registrar,
    /// Registers many instances under a shared lease and renews it over a KeepAlive stream. Eventually revokes the
    /// lease or lets it expire.
    Agent,
    /// Reads records and updates them, with and without an expected revision.
    Updater,
    /// Sends linearizable and stale reads to all nodes: Get, paginated List, and reads of leases, services and
    /// namespaces.
    Reader,
    /// Runs one watch at a time and resumes it on random nodes.
    Watcher,
    /// Like [`Self::Watcher`], but sometimes stops reading for a few seconds.
    SlowWatcher,
    /// Multiplexes many watches on one stream.
    MultiWatcher,
    /// Registers, watches and reads through the client library.
    LibraryUser,
    /// Sends writes with outdated incarnations.
    Zombie,
    /// Renews many leases on one pipelined stream, and abandons some of them.
    Renewer,
    /// Uses etcd's API to read and write configuration keys, watch keys, acquire a lock, and process items from a
    /// queue.
    KeyUser,
}

impl ClientKind {
    /// All kinds.
    pub const ALL: [Self; 11] = [
        Self::Registrar,
        Self::Agent,
        Self::Updater,
        Self::Reader,
        Self::Watcher,
        Self::MultiWatcher,
        Self::LibraryUser,
        Self::Zombie,
        Self::Renewer,
        Self::KeyUser,
        Self::SlowWatcher,
    ];

    /// Returns a kind for each client, in a mix that is chosen to exercise every checker. The first eleven clients
    /// cover all kinds. The twelfth is a second `KeyUser`, so that two clients contend for the lock and the queue.
    #[must_use]
    pub fn mix(clients: usize) -> Vec<Self> {
        let extra_kinds = [
            Self::Registrar,
            Self::Reader,
            Self::Registrar,
            Self::Updater,
            Self::Watcher,
        ];
        Self::ALL
            .into_iter()
            .chain([Self::KeyUser])
            .chain(extra_kinds.into_iter().cycle())
            .take(clients)
            .collect()
    }
}

/// Workload parameters.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed of the run. Each client seeds its RNG from this value and its client id.
    pub seed: u64,
    /// The think time between calls.
    pub think: Range<Duration>,
    /// The TTL of a lease.
    pub ttl: Range<Duration>,
    /// The number of services.
    pub services: u32,
    /// The number of instance ids per service that clients contend for.
    pub contended_ids: u32,
    /// The number of instances per shared lease.
    pub lease_instances: Range<u32>,
    /// The number of leases that a `Renewer` keeps alive.
    pub renewer_leases: u32,
    /// The range of timeouts for most calls. A few calls use a longer timeout, so that the server's own 5 s timeout
    /// fires first.
    pub deadline: Range<Duration>,
    /// The length of a slow watcher's pauses.
    pub slow_watcher_pause: Range<Duration>,
    /// The client library's clock. Simulations must use the runtime's clock.
    pub library_clock: Clock,
}

impl Default for Options {
    fn default() -> Self {
        let ms = Duration::from_millis;
        Self {
            seed: 0,
            think: ms(2)..ms(60),
            ttl: ms(1_000)..ms(3_000),
            services: 6,
            contended_ids: 6,
            lease_instances: 3..25,
            renewer_leases: 60,
            deadline: ms(500)..ms(3_000),
            slow_watcher_pause: ms(500)..ms(4_000),
            library_clock: Clock::default(),
        }
    }
}

/// Runs one client until it is stopped. An in-flight call is allowed to complete or time out first. This never fails:
/// errors are recorded in the history for the checkers to evaluate.
///
/// `client_id` must be unique within the run.
pub async fn run_client(
    kind: ClientKind,
    client_id: u32,
    target: Target,
    options: Options,
    recorder: Recorder,
    stop: CancellationToken,
) {
    let session = Session::new(client_id, target, options, recorder, stop);
    match kind {
        ClientKind::Registrar => registrar::run(session).await,
        ClientKind::Agent => agent::run(session).await,
        ClientKind::Updater => updater::run(session).await,
        ClientKind::Reader => reader::run(session).await,
        ClientKind::Watcher | ClientKind::SlowWatcher => watcher::run(session, kind == ClientKind::SlowWatcher).await,
        ClientKind::MultiWatcher => multi_watcher::run(session).await,
        ClientKind::LibraryUser => library::run(session).await,
        ClientKind::Zombie => zombie::run(session).await,
        ClientKind::Renewer => renewer::run(session).await,
        ClientKind::KeyUser => keys::run(session).await,
    }
}
