//! The annotations that several parts of Roster read. They are stored, and only their presence counts.

/// If the record's lease expires, the record stays, but is `DOWN` (docs/design/leases.md).
pub const LINGER: &str = "lease.lingers";
/// Replaces [`LINGER`] once the lease has expired. It has the same length, so the record stays within its limit.
pub const EXPIRED: &str = "lease.expired";
/// Marks a copy from `roster import` that has an incarnation or no lease, and so looks like a program's own record.
pub const IMPORTED: &str = "import.copy";
