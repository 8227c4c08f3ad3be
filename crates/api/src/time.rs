//! Durations and timestamps: `google.protobuf.Duration` and `google.protobuf.Timestamp`.

use std::time::Duration;

/// Converts a duration to protobuf. A duration that overflows the message becomes 10,000 years.
#[must_use]
pub fn duration_to_proto(duration: Duration) -> prost_types::Duration {
    prost_types::Duration::try_from(duration).unwrap_or(prost_types::Duration {
        seconds: 315_576_000_000,
        nanos: 0,
    })
}

/// Reads a duration. Returns `None` if it is negative or malformed.
#[must_use]
pub fn duration_from_proto(duration: prost_types::Duration) -> Option<Duration> {
    let seconds = u64::try_from(duration.seconds).ok()?;
    let nanos = u32::try_from(duration.nanos)
        .ok()
        .filter(|&nanos| nanos < 1_000_000_000)?;
    Some(Duration::new(seconds, nanos))
}

/// Converts Unix time in milliseconds to a timestamp.
#[must_use]
pub fn timestamp_to_proto(unix_ms: u64) -> prost_types::Timestamp {
    prost_types::Timestamp {
        seconds: i64::try_from(unix_ms / 1_000).unwrap_or(i64::MAX),
        nanos: i32::try_from(unix_ms % 1_000 * 1_000_000).expect("nanoseconds of less than a second fit"),
    }
}

/// Reads a timestamp as Unix time in milliseconds. Returns `None` if it is before 1970 or malformed.
#[must_use]
pub fn timestamp_from_proto(instant: prost_types::Timestamp) -> Option<u64> {
    let seconds = u64::try_from(instant.seconds).ok()?;
    let nanos = u64::try_from(instant.nanos)
        .ok()
        .filter(|&nanos| nanos < 1_000_000_000)?;
    seconds.checked_mul(1_000)?.checked_add(nanos / 1_000_000)
}
