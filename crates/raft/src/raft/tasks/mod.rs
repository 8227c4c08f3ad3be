//! The background tasks that keep the log and the snapshots within the space of the disk.

pub(super) mod low_space;
pub(super) mod snapshots;
