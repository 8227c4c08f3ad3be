//! Recording clients, which use a cluster while faults are injected.
//!
//! Each client is one future. Its choices are derived from a seed, the caller provides its connections, and it has
//! neither threads nor a clock of its own. It therefore runs against real processes as well as in a simulation. Clients
//! use the generated gRPC stubs of `roster::wire` directly, so that every attempt is recorded. Only
//! [`Kind::LibraryUser`] uses `roster_client`, which retries by itself, and records what an application can see.
//!
//! | module | contents |
//! |---|---|
//! | `link` | the nodes of a cluster and the channels to them |
//! | `session` | the state of one client, and its calls with their recording |
//! | `send`, `reads` | conversion between the history's requests and responses and protobuf |
//! | `verdict` | classification of failed calls: rejected, failed, or unknown |
//! | `content` | the instances that clients register, and the selectors that they use |
//! | `renewals` | KeepAlive streams, of which each message is recorded as a call |
//! | `steps` | assembly of a watch's messages into steps |
//! | others | one module for each kind of client |

mod agent;
mod background_lease;
mod classify;
mod content;
mod editor;
mod final_reads;
mod library;
mod link;
mod many_watcher;
mod reader;
mod reads;
mod registrar;
mod renewals;
mod renewer;
mod send;
mod session;
mod steps;
mod watcher;
mod zombie;

#[cfg(test)]
mod tests;

use std::{ops::Range, time::Duration};

use roster_api::transport::Connector;
use roster_client::Clock;
use session::Session;
use tokio_util::sync::CancellationToken;

use crate::recorder::Recorder;

pub use background_lease::grant_background_lease;
pub use final_reads::final_reads;
pub use link::{Target, node_sample, node_status};

/// The behaviour of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Registers instances with their own leases. Renews them with Renew or by repeating the Register, starts new
    /// incarnations, takes over instances of others, and deregisters instances or lets them expire.
    Registrar,
    /// Holds many instances with a shared lease, which it renews over a KeepAlive stream and finally revokes or lets
    /// expire.
    Agent,
    /// Reads records and updates them, with and without an expected revision.
    Editor,
    /// Reads records, lists with several pages and overviews, linearizable and stale, from all nodes.
    Reader,
    /// Has one watch at a time, which it resumes at any node. Some of these clients read slowly.
    Watcher,
    /// Has many watches on one stream.
    ManyWatcher,
    /// Registers, watches and reads through the client library.
    LibraryUser,
    /// Sends writes of earlier incarnations.
    Zombie,
    /// Renews many leases on one pipelined stream, and abandons some of them.
    Renewer,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Self; 9] = [
        Self::Registrar,
        Self::Agent,
        Self::Editor,
        Self::Reader,
        Self::Watcher,
        Self::ManyWatcher,
        Self::LibraryUser,
        Self::Zombie,
        Self::Renewer,
    ];

    /// Returns the kinds of this many clients, mixed so that every checker has something to check. The first nine are
    /// all different.
    #[must_use]
    pub fn mixture(clients: usize) -> Vec<Self> {
        let again = [
            Self::Registrar,
            Self::Reader,
            Self::Watcher,
            Self::Registrar,
            Self::Editor,
            Self::Watcher,
        ];
        Self::ALL
            .into_iter()
            .chain(again.into_iter().cycle())
            .take(clients)
            .collect()
    }
}

/// The parameters of clients.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed of the run. Each client derives its own random choices from it and its number.
    pub seed: u64,
    /// The pause between two calls.
    pub think: Range<Duration>,
    /// The TTL of a lease.
    pub ttl: Range<Duration>,
    /// The number of services.
    pub services: u32,
    /// The number of instances per service that many clients register.
    pub shared_ids: u32,
    /// The number of instances of a shared lease.
    pub lease_instances: Range<u32>,
    /// The number of leases that a `Renewer` keeps alive.
    pub renewer_leases: u32,
    /// The deadline of most calls. Some calls have a longer one, so that a node's own limit of 5 s takes effect.
    pub deadline: Range<Duration>,
    /// The time for which a slow watcher stops reading.
    pub slow_watcher_pause: Range<Duration>,
    /// The clock of the client library. In a simulation, it must be the runtime's.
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
            shared_ids: 6,
            lease_instances: 3..25,
            renewer_leases: 60,
            deadline: ms(500)..ms(3_000),
            slow_watcher_pause: ms(500)..ms(4_000),
            library_clock: Clock::default(),
        }
    }
}

/// Runs one client until it is stopped. A call in progress is completed first, and its deadline limits how long that
/// takes. The future never fails: it records everything, and the checkers judge it.
///
/// `number` identifies the client in the history and must be unique in the run.
pub async fn run_client(
    kind: Kind,
    number: u32,
    target: Target,
    options: Options,
    recorder: Recorder,
    stop: CancellationToken,
) {
    let session = Session::new(number, target, options, recorder, stop);
    match kind {
        Kind::Registrar => registrar::run(session).await,
        Kind::Agent => agent::run(session).await,
        Kind::Editor => editor::run(session).await,
        Kind::Reader => reader::run(session).await,
        Kind::Watcher => watcher::run(session).await,
        Kind::ManyWatcher => many_watcher::run(session).await,
        Kind::LibraryUser => library::run(session).await,
        Kind::Zombie => zombie::run(session).await,
        Kind::Renewer => renewer::run(session).await,
    }
}
