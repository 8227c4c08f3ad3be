//! The annotations that several parts of Roster read. They are stored, so their names never change.

/// If the record's lease expires, the record stays, but is `DOWN` (docs/design/leases.md).
pub const LINGER: &str = "lease.lingers";
/// Replaces [`LINGER`] once the lease has expired. It has the same length, so the record stays within its limit.
pub const EXPIRED: &str = "lease.expired";
/// Marks a copy from `roster import` that has an incarnation or no lease, and so looks like a program's own record.
pub const IMPORTED: &str = "import.copy";
/// Holds the URL of a Dubbo interface's provider, as the client wrote it.
pub const DUBBO_URL: &str = "mount.url";
/// Holds the path of the stored ZooKeeper node that a record follows. Clients see that node there, and not the record.
pub const STORED_NODE: &str = "zookeeper.node";
/// Holds the service's name with its program's capitals, if the record came through Eureka, which lowers them.
pub const SPELLING: &str = "service.spelling";
