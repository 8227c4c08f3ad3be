//! The agent's copy of the registry, and those of other datacenters. A watch keeps each of them current.

pub(super) mod datacenters;
pub(super) mod feed;
pub(super) mod messages;
pub(super) mod node_index;
pub(super) mod path_index;
pub(super) mod redis_index;
pub(super) mod shared_read;
pub(super) mod snapshot;
mod stale_start;
mod subscription;
pub(super) mod topics;
pub(super) mod view;
