//! The client library for registering, discovering and watching instances.
//!
//! The crate's README has a first program, and `examples/` has a gRPC server and client.
//!
//! * [`Client`]: one method per RPC. If a node can't be reached or has no leader or quorum, the call is retried on the
//!   next node until its deadline. Each write has a `request_id`, so it takes effect at most once, even if it is
//!   retried.
//! * [`Registration`]: keeps one instance registered in the background. It renews the lease, re-registers if the lease
//!   is lost, and deregisters on [`Registration::close`]. It warns the application *before* the lease can expire.
//! * [`Discovery`]: a live list of a service's instances, which outlasts an outage of the cluster.
//! * [`Balancer`]: chooses one of those instances for each call. [`ServiceChannel`] does so for a tonic client.
//! * [`Keys`]: reads and writes stored keys. A [`WatchedKey`] is a configuration value that stays up to date.
//! * [`Lock`]: a lock or the leadership of an election, with a fencing token.
//! * [`KeepAlive`]: renews a lease in the background, with the same warning.
//! * [`Watcher`]: a watch that fails over between nodes and maintains a view of the selected instances. It can also
//!   measure the age of that view.
//!
//! Endpoints that start with `https://` use TLS. To trust your own CA, set [`Options::connector`] to the result of
//! `Connector::with_ca`. If the cluster requires a [`Token`], set [`Options::token`].
//!
//! A view never contains part of a snapshot, and a lease is considered renewed only after a node has acknowledged the
//! renewal. The library uses the API's own messages ([`roster_api::v1`]) as its types.

#![deny(missing_docs)]

mod age;
mod arrival;
mod backup;
mod balancer;
mod cache_file;
mod channel;
mod client;
mod clock;
mod connection;
mod discovery;
mod drain;
mod endpoints;
mod environment;
mod error;
mod first_read;
mod keep_alive;
#[doc(hidden)]
pub mod key_client;
mod keys;
mod known_cluster;
mod latest;
mod local_address;
mod members;
mod names;
mod nodes;
mod patience;
mod random;
mod registration;
mod renewal_stream;
mod retry;
mod rpc;
mod stream;
mod token;
mod view;
mod watch_stream;
mod watcher;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use backup::BackupDownload;
pub use balancer::{Balancer, BalancerOptions, NoInstance, Pick, Policy};
pub use channel::ServiceChannel;
pub use client::{Client, Options};
pub use clock::{Clock, ClockInstant};
pub use discovery::{Discovery, DiscoveryError, DiscoveryOptions, Instances};
pub use endpoints::{DEFAULT_ENDPOINTS, Endpoint, EndpointError, Endpoints, host_port};
pub use environment::EnvironmentError;
pub use error::{Error, ErrorKind};
pub use keep_alive::{KeepAlive, KeepAliveEvent};
pub use keys::{Condition, Entry, KeyError, Keys, Leader, Lock, LockRequest, WatchKeyError, WatchedKey};
#[doc(hidden)]
pub use latest::Latest;
#[doc(hidden)]
pub use local_address::ADDRESS_CHECK_INTERVAL;
pub use random::request_id;
pub use registration::{DEFAULT_TTL, Registration, RegistrationState, new_incarnation};
pub use roster_api as api;
pub use roster_api::error::code_name;
pub use token::Token;
pub use view::View;
pub use watcher::{Step, WatchEvent, Watcher};

/// Locks a mutex, even if another thread has panicked while holding it.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
