//! Tests of the API against real server processes: streams, pages, errors and shutdown.

mod abuse;
mod backups;
mod bench;
mod boundary_values;
mod client_library;
mod deposed_leaders;
mod drains;
#[cfg(feature = "etcd-client-tests")]
mod etcd;
#[cfg(feature = "etcd-client-tests")]
mod etcd_locks;
mod expiry_guard;
mod explain;
mod freshness;
mod health_checks;
#[cfg(feature = "etcd-client-tests")]
mod key_shares;
mod leases;
mod lists;
mod members;
mod observability;
#[cfg(feature = "etcd-client-tests")]
mod resumed_watches;
mod settings;
mod shares;
mod smoke;
pub(crate) mod support;
mod tls;
mod tokens;
mod unavailability;
mod watch_many;
mod watching;
mod writer;

use harness::processes::TIMEOUT;
use roster_harness as harness;
