//! Lease types: lease time (the clock used for lease expiry), TTLs, and the kinds of lease that an instance can have.

use std::{num::NonZeroU32, time::Duration};

use super::{
    LeaseId,
    limits::{LONG_TTL_MAX_MS, TTL_MAX_MS, TTL_MIN_MS},
};

/// A point in lease time, in nanoseconds. Lease time is a replicated clock that only advances when log entries are
/// applied. It is independent of any node's wall clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseTime(pub u64);

impl LeaseTime {
    /// Adds `duration`, saturating on overflow.
    #[must_use]
    pub fn after(self, duration: Duration) -> Self {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(nanos))
    }

    /// Returns the time elapsed from `earlier` to `self`, saturating at zero.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// A lease's time to live: 1 s to 24 h, in whole milliseconds. etcd's API also grants longer ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ttl(NonZeroU32);

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be between 1 s and 24 h, in whole milliseconds")]
pub struct TtlError;

impl Ttl {
    /// The TTL that applies if a Register request doesn't specify one.
    pub const DEFAULT: Self = Self(NonZeroU32::new(super::limits::TTL_DEFAULT_MS).unwrap());

    pub fn from_ms(ms: u64) -> Result<Self, TtlError> {
        Self::up_to(TTL_MAX_MS, ms)
    }

    /// Like [`Self::from_ms`], but also accepts the TTLs that only etcd's API grants.
    pub fn from_long_ms(ms: u64) -> Result<Self, TtlError> {
        Self::up_to(LONG_TTL_MAX_MS, ms)
    }

    fn up_to(max_ms: u64, ms: u64) -> Result<Self, TtlError> {
        let valid = u32::try_from(ms).ok().filter(|_| (TTL_MIN_MS..=max_ms).contains(&ms));
        valid.and_then(NonZeroU32::new).map(Self).ok_or(TtlError)
    }

    pub fn as_ms(self) -> u64 {
        u64::from(self.0.get())
    }

    pub fn as_duration(self) -> Duration {
        Duration::from_millis(self.as_ms())
    }

    /// Returns the interval at which the client should renew the lease. It is a third of the TTL, so that the lease
    /// survives one failed renewal.
    pub fn renew_after(self) -> Duration {
        self.as_duration() / 3
    }
}

/// The kind of lease that an instance is registered with (`hold` in the API).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseMode {
    /// A lease that is created and removed together with the instance.
    Dedicated { ttl: Ttl },
    /// An existing lease, which several instances can share.
    Shared { lease_id: LeaseId },
    /// No lease: the instance stays until it is deregistered.
    Permanent,
}

/// A lease as reported to clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseInfo {
    pub lease_id: LeaseId,
    pub ttl: Ttl,
    /// The time until the lease expires, or zero if it is overdue but hasn't been removed yet.
    pub remaining: Duration,
    /// The number of instances attached to the lease.
    pub instances: u32,
    /// True if the lease belongs to a single instance and is removed with it.
    pub own: bool,
}

impl LeaseInfo {
    /// Returns true if less than 60 % of the TTL is left, which means that a renewal is overdue.
    pub fn is_late(&self) -> bool {
        self.remaining < self.ttl.as_duration() * 3 / 5
    }
}
