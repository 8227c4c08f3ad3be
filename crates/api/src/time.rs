//! Converts durations and timestamps to and from Protobuf, and parses and formats durations.

use std::time::Duration;

/// Parses a duration such as `1m30s`. A number without a unit means seconds.
///
/// This uses humantime, because jiff refuses durations that Go accepts, such as `1.5h30m`. Consul's clients send those,
/// and stored sessions hold them as text.
#[cfg(feature = "parse")]
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    const DURATION_MAX_BYTES: usize = 64;
    const DURATION_DIGITS_MAX: usize = 10;
    // humantime panics if the components of a duration add up to exactly 2^64 s. The length limits above keep the sum
    // far below that. Don't split the text at spaces when counting digits, because humantime ignores spaces within a
    // number.
    let mut numbers = text.split(char::is_alphabetic).flat_map(|part| part.split('.'));
    let is_short = |number: &str| number.bytes().filter(u8::is_ascii_digit).count() <= DURATION_DIGITS_MAX;
    let is_safe = text.len() <= DURATION_MAX_BYTES && numbers.all(is_short);
    let unit = if is_bare_number(text) { "s" } else { "" };
    let with_unit = format!("{}{unit}", text.trim());
    let duration = is_safe.then(|| humantime::parse_duration(&with_unit).ok()).flatten();
    duration.ok_or_else(|| format!("invalid duration {text:?}: expected a value such as 15s, 1m30s or 250ms"))
}

/// Like [`parse_duration`], but requires a unit. Used for settings whose counterparts in other programs don't count in
/// seconds. `usual_unit` is the unit that the error suggests.
#[cfg(feature = "parse")]
pub fn parse_duration_with_unit(text: &str, usual_unit: &str) -> Result<Duration, String> {
    let duration = parse_duration(text)?;
    if is_bare_number(text) && !duration.is_zero() {
        let number = text.trim();
        return Err(format!(
            "ambiguous duration {text:?}: add a unit, as in {number}{usual_unit}"
        ));
    }
    Ok(duration)
}

#[cfg(feature = "parse")]
fn is_bare_number(text: &str) -> bool {
    text.trim().bytes().all(|b| b.is_ascii_digit() || b == b'.')
}

/// Converts a duration to Protobuf. On overflow, returns the Protobuf maximum of 10,000 years.
#[must_use]
pub fn duration_to_proto(duration: Duration) -> prost_types::Duration {
    prost_types::Duration::try_from(duration).unwrap_or(prost_types::Duration {
        seconds: 315_576_000_000,
        nanos: 0,
    })
}

/// Converts a duration from Protobuf. Returns `None` if it is negative or malformed.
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
        nanos: i32::try_from(unix_ms % 1_000 * 1_000_000).expect("the value is below 10^9"),
    }
}

/// Converts a Protobuf timestamp to Unix time in milliseconds. Returns `None` if it is before 1970 or malformed.
#[must_use]
pub fn timestamp_from_proto(timestamp: prost_types::Timestamp) -> Option<u64> {
    let prost_types::Timestamp { seconds, nanos } = timestamp;
    let since_epoch = duration_from_proto(prost_types::Duration { seconds, nanos })?;
    since_epoch.as_millis().try_into().ok()
}

/// Formats a duration for display. Durations under a minute have millisecond precision (`1.5s`). Longer durations show
/// the two largest units (`1m30s`, `2h5m`, `3d`).
#[must_use]
pub fn format_duration(duration: Duration) -> String {
    let ms = duration.as_millis();
    let seconds = duration.as_secs();
    match seconds {
        0 => format!("{ms}ms"),
        1..60 => duration_to_json(Duration::new(seconds, duration.subsec_millis() * 1_000_000)),
        60..3_600 => format_two_units(seconds / 60, "m", seconds % 60, "s"),
        3_600..86_400 => format_two_units(seconds / 3_600, "h", seconds % 3_600 / 60, "m"),
        _ => format_two_units(seconds / 86_400, "d", seconds % 86_400 / 3_600, "h"),
    }
}

fn format_two_units(large: u64, large_unit: &str, small: u64, small_unit: &str) -> String {
    if small == 0 {
        format!("{large}{large_unit}")
    } else {
        format!("{large}{large_unit}{small}{small_unit}")
    }
}

/// Formats a duration in the Protobuf JSON format, such as `1.5s`.
#[must_use]
pub fn duration_to_json(duration: Duration) -> String {
    let text = format!("{}.{:09}", duration.as_secs(), duration.subsec_nanos());
    format!("{}s", text.trim_end_matches('0').trim_end_matches('.'))
}
