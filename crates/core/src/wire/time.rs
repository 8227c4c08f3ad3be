//! Decodes TTLs and other durations in requests.

use std::time::Duration;

pub use roster_api::time::{duration_from_proto, duration_to_proto, timestamp_from_proto, timestamp_to_proto};

use super::field::{Path, Validator};
use crate::model::{Ttl, TtlError};

pub fn ttl_from_proto(duration: prost_types::Duration) -> Result<Ttl, TtlError> {
    whole_ms(duration).and_then(Ttl::from_ms)
}

pub(super) fn whole_ms(duration: prost_types::Duration) -> Result<u64, TtlError> {
    let duration = duration_from_proto(duration).ok_or(TtlError)?;
    if duration.subsec_nanos() % 1_000_000 != 0 {
        return Err(TtlError);
    }
    u64::try_from(duration.as_millis()).map_err(|_| TtlError)
}

impl Validator {
    pub(super) fn ttl(&mut self, path: &Path<'_>, duration: prost_types::Duration) -> Option<Ttl> {
        self.ok_or_reject(path, ttl_from_proto(duration))
    }

    /// Decodes the TTL of a shared lease, which may exceed the limit of Roster's own API.
    pub(super) fn shared_ttl(&mut self, path: &Path<'_>, duration: prost_types::Duration) -> Option<Ttl> {
        if self.enforces_limits() {
            return self.ttl(path, duration);
        }
        self.ok_or_reject(path, whole_ms(duration).and_then(Ttl::from_long_ms))
    }

    /// Decodes an optional duration, which must not be negative. Returns `None` if the field is invalid, and
    /// `Some(None)` if it is unset.
    pub(super) fn duration(
        &mut self,
        path: &Path<'_>,
        duration: Option<prost_types::Duration>,
    ) -> Option<Option<Duration>> {
        match duration.map(duration_from_proto) {
            None => Some(None),
            Some(Some(duration)) => Some(Some(duration)),
            Some(None) => self.reject(path, "must be non-negative, with nanos from 0 to 999999999"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_range_and_precision_are_validated() {
        let ttl = |seconds, nanos| ttl_from_proto(prost_types::Duration { seconds, nanos }).map(Ttl::as_ms);
        assert_eq!(ttl(1, 0), Ok(1_000));
        assert_eq!(ttl(1, 1_000_000), Ok(1_001));
        assert_eq!(ttl(86_400, 0), Ok(86_400_000));
        for (seconds, nanos) in [
            (0, 999_000_000),
            (0, 0),
            (-1, 0),
            (1, -1),
            (1, 1),
            (1, 500),
            (86_400, 1_000_000),
            (i64::MAX, 0),
            (i64::MIN, 0),
            (2, i32::MAX),
            (2, 1_000_000_000),
        ] {
            assert!(ttl(seconds, nanos).is_err(), "{seconds} s {nanos} ns");
        }
    }

    #[test]
    fn durations_and_timestamps_round_trip() {
        let duration = Duration::new(7, 300);
        assert_eq!(duration_from_proto(duration_to_proto(duration)), Some(duration));
        assert_eq!(
            timestamp_from_proto(timestamp_to_proto(1_763_000_000_123)),
            Some(1_763_000_000_123)
        );
        let longest = duration_to_proto(Duration::MAX);
        assert!(duration_from_proto(longest).is_some());
    }
}
