//! The etcd error messages that Roster both sends and recognizes. etcd's errors can only be identified by message.

/// The prefix of etcd's server error messages.
pub const PREFIX: &str = "etcdserver: ";

pub const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
pub const LEASE_NOT_FOUND: &str = "etcdserver: requested lease not found";
pub const NO_LEADER: &str = "etcdserver: no leader";
pub const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
pub const SERVER_STOPPED: &str = "etcdserver: server stopped";
pub const TIMED_OUT: &str = "etcdserver: request timed out";
pub const TOO_MANY_OPERATIONS: &str = "etcdserver: too many operations in txn request";
pub const TOO_MANY_REQUESTS: &str = "etcdserver: too many requests";
