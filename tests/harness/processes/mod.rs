//! Runs nodes as `roster server` processes.

#[cfg(test)]
mod cluster;
#[cfg(test)]
mod log_check;
mod node;

#[cfg(test)]
pub(crate) use cluster::{Cluster, TIMEOUT};
pub(crate) use node::{Addresses, Node, open_log, resident_kib};
