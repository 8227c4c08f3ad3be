//! The services of `roster.v1`.
//!
//! | module | contents |
//! |---|---|
//! | `registry`, `leases`, `cluster`, `datacenters`, `history`, `auth` | the services |
//! | `members`, `backup`, `host_addresses` | membership changes, backups and the host's addresses, for `cluster` |
//! | `watch`, `watch_feed`, `watch_many`, `watch_progress`, `watch_services`, `keep_alive` | long-lived streams |
//! | `drains` | the list of drains, and the number of watchers that have seen a change |
//! | `explain` | the recent changes of an instance |
//! | `timeline`, `watchers` | the timeline, earlier keys, and the callers that watch a service, for `history` |

pub(super) mod auth;
mod backup;
pub(super) mod cluster;
pub(super) mod datacenters;
pub(super) mod drains;
mod explain;
pub(super) mod history;
pub(super) mod host_addresses;
mod keep_alive;
pub(super) mod last_backup;
pub(super) mod leases;
pub(super) mod members;
pub(super) mod registry;
mod rules;
mod timeline;
mod undo;
mod watch;
mod watch_feed;
mod watch_many;
mod watch_progress;
mod watch_services;
pub(super) mod watchers;
