//! Runs nodes as `roster server` processes.

mod cluster;
mod log_check;
mod node;

pub use cluster::{Cluster, TIMEOUT};
pub use node::{Addresses, Node, open_log, resident_kib, spawn};
