//! Formats rates, times and sizes for display.

use std::time::Duration;

use bytesize::ByteSize;

/// Returns the rate per second, or 0 if no time has passed.
pub fn per_second(count: u64, duration: Duration) -> f64 {
    if duration.is_zero() {
        0.0
    } else {
        count as f64 / duration.as_secs_f64()
    }
}

/// Formats a rate. Values below 100 get one decimal place.
pub fn format_rate(per_second: f64) -> String {
    if per_second >= 100.0 {
        format!("{per_second:.0}")
    } else {
        format!("{per_second:.1}")
    }
}

/// Formats a duration, given in microseconds, with three significant digits.
pub fn format_micros(us: u64) -> String {
    match us {
        0..1_000 => format!("{us} µs"),
        1_000..10_000 => format!("{:.2} ms", us as f64 / 1e3),
        10_000..100_000 => format!("{:.1} ms", us as f64 / 1e3),
        100_000..1_000_000 => format!("{:.0} ms", us as f64 / 1e3),
        _ => format!("{:.2} s", us as f64 / 1e6),
    }
}

/// Formats a size in bytes, which may be negative if it is a difference.
pub fn format_bytes(size: i64) -> String {
    let sign = if size < 0 { "-" } else { "" };
    format!("{sign}{}", ByteSize(size.unsigned_abs()).display().iec())
}

/// Converts a size to `i64`, so that sizes can be subtracted.
pub fn to_signed(size: u64) -> i64 {
    i64::try_from(size).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_rounded_for_display() {
        for (us, text) in [
            (0, "0 µs"),
            (999, "999 µs"),
            (1_234, "1.23 ms"),
            (12_345, "12.3 ms"),
            (123_456, "123 ms"),
            (1_234_567, "1.23 s"),
        ] {
            assert_eq!(format_micros(us), text);
        }
        assert_eq!(
            (format_rate(99.94), format_rate(1_234.5)),
            ("99.9".to_owned(), "1234".to_owned())
        );
        assert_eq!(
            (format_bytes(-1_024), format_bytes(3 << 20)),
            ("-1.0 KiB".to_owned(), "3.0 MiB".to_owned())
        );
    }
}
