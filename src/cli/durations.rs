//! Formats the durations and timestamps in responses: `250ms`, `15s`, `1m30s`, `3d4h`.

use std::time::{Duration, SystemTime};

use roster_api::time::{duration_from_proto, format_duration};

/// Formats an age like [`format_duration`], truncated to whole seconds. Sub-second ages keep their milliseconds.
pub(super) fn age(duration: Duration) -> String {
    if duration.as_secs() == 0 {
        format_duration(duration)
    } else {
        format_duration(Duration::from_secs(duration.as_secs()))
    }
}

/// Formats a duration from a response, or returns `-` if there is none.
pub(super) fn or_dash(duration: Option<prost_types::Duration>) -> String {
    duration
        .and_then(duration_from_proto)
        .map_or_else(|| "-".into(), format_duration)
}

/// Formats the time since a wall-clock timestamp, or returns `-` if there is none. A timestamp in the future (clock
/// skew) has an age of zero.
pub(super) fn since(timestamp: Option<prost_types::Timestamp>, now: SystemTime) -> String {
    match timestamp.map(SystemTime::try_from) {
        Some(Ok(time)) => age(now.duration_since(time).unwrap_or_default()),
        _ => "-".into(),
    }
}

#[cfg(test)]
mod tests {
    use roster_api::time::duration_to_json;

    use super::*;

    #[test]
    fn durations_are_formatted_briefly() {
        for (ms, text) in [
            (0, "0ms"),
            (250, "250ms"),
            (1_000, "1s"),
            (1_500, "1.5s"),
            (15_000, "15s"),
            (59_999, "59.999s"),
            (60_000, "1m"),
            (90_000, "1m30s"),
            (3_600_000, "1h"),
            (7_500_000, "2h5m"),
            (86_400_000, "1d"),
            (273_600_000, "3d4h"),
        ] {
            assert_eq!(format_duration(Duration::from_millis(ms)), text);
        }
        assert_eq!(age(Duration::from_millis(2_345)), "2s");
        assert_eq!(duration_to_json(Duration::from_millis(1_500)), "1.5s");
        assert_eq!(duration_to_json(Duration::from_secs(10)), "10s");
    }

    #[test]
    fn future_timestamp_has_zero_age() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(100);
        let timestamp = |seconds| prost_types::Timestamp { seconds, nanos: 0 };
        assert_eq!(since(Some(timestamp(40)), now), "1m");
        assert_eq!(since(Some(timestamp(400)), now), "0ms");
        assert_eq!(since(None, now), "-");
    }
}
