//! The limits that several parts of the state machine use. Changing one requires a new format.

use std::time::Duration;

/// The maximum number of instances and keys that lease expiry removes in one log entry. An empty lease counts as one
/// removal. At least one overdue lease expires per entry, even if that lease alone exceeds the limit.
///
/// The remaining leases expire in later entries, so that a mass expiry doesn't delay other writes. In benchmarks, a
/// limit of 1,000 tripled renewal latency. The limit isn't configurable, because nodes with different limits would
/// diverge.
pub const REMOVALS_PER_ENTRY: u32 = 250;

/// The maximum number of keys that the range operations in one transaction may scan. This limits how long a transaction
/// can delay renewals and heartbeats.
pub const EXAMINED_KEYS_MAX: usize = 100_000;

/// The time for which a request's outcome is cached, measured on the replicated clock that expires leases. The API
/// guarantees deduplication for 60 s. The extra 5 s cover a retry that arrives at the end of the 60 s and then waits
/// for up to 2.5 s to be proposed.
pub(super) const DEDUP_RETENTION: Duration = Duration::from_secs(65);
