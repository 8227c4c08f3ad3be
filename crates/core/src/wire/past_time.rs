//! Parses a time in the past, as people write one.

use std::time::{SystemTime, UNIX_EPOCH};

use jiff::civil::{Date, DateTime};
use prost_types::Timestamp;

use super::text::{parse_duration, truncate};

const EXPECTED: &str = "expected an age such as 12h, or a time such as 2027-01-04T02:00Z";
/// Allows for a clock that is ahead of ours.
const FUTURE_TOLERANCE_S: i64 = 60;

/// Parses an age, such as `12h` or `12h ago`, or a time of RFC 3339 whose seconds are optional. A date stands for its
/// start in UTC, in which Roster prints all times.
pub fn parse_past_time(text: &str, now: SystemTime) -> Result<Timestamp, String> {
    let text = text.trim();
    let invalid = |reason: &str| format!("invalid time {:?}: {reason}", truncate(text));
    if text.contains('-') && !text.contains(':') && text.parse::<Date>().is_ok_and(|date| date.to_string() == text) {
        return parse_past_time(&format!("{text}T00:00Z"), now).map_err(|_| invalid("it is in the future"));
    }
    if !text.contains(':') {
        let age = text.strip_suffix("ago").unwrap_or(text).trim();
        let has_unit = age.contains(char::is_alphabetic);
        let age = parse_duration(age)
            .ok()
            .filter(|_| has_unit)
            .ok_or_else(|| invalid(EXPECTED))?;
        return Ok(now.checked_sub(age).unwrap_or(UNIX_EPOCH).max(UNIX_EPOCH).into());
    }
    // `date` and `git log` print a space before the zone, which RFC 3339 doesn't allow.
    let compact = text
        .replace("UTC", "Z")
        .replace(" Z", "Z")
        .replace(" +", "+")
        .replace(" -", "-");
    let time = match compact.parse::<jiff::Timestamp>() {
        Ok(time) => Timestamp::from(SystemTime::from(time)),
        Err(_) if compact.parse::<DateTime>().is_ok() => {
            return Err(invalid(
                "it has no time zone; add Z for UTC, or an offset such as +01:00",
            ));
        }
        Err(_) => return Err(invalid(EXPECTED)),
    };
    if time.seconds > Timestamp::from(now).seconds + FUTURE_TOLERANCE_S {
        return Err(invalid("it is in the future"));
    }
    Ok(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<String, String> {
        let now = SystemTime::try_from("2027-01-04T12:00:00Z".parse::<Timestamp>().unwrap()).unwrap();
        parse_past_time(text, now).map(|time| time.to_string())
    }

    #[test]
    fn ages_and_times_with_a_zone_are_accepted() {
        for text in [
            "10h",
            " 10h ago ",
            "600m",
            "2027-01-04T02:00Z",
            "2027-01-04t02:00z",
            "2027-01-04T02:00:00.000Z",
            "2027-01-04 02:00 UTC",
            "2027-01-04T03:00:00+01:00",
            "2027-01-04 03:00:00 +0100",
            "2027-01-03T21:00-05:00",
        ] {
            assert_eq!(parse(text).as_deref(), Ok("2027-01-04T02:00:00Z"), "{text}");
        }
    }

    #[test]
    fn date_stands_for_its_start() {
        assert_eq!(parse("2027-01-04").as_deref(), Ok("2027-01-04T00:00:00Z"));
        assert!(parse("2027-01-05").unwrap_err().contains("in the future"));
    }

    #[test]
    fn ambiguous_times_name_their_cause() {
        for (text, cause) in [
            ("2027-01-04 02:00", "no time zone"),
            ("2027-01-04T02:00:00", "no time zone"),
            ("2027-01-04T14:00Z", "in the future"),
            ("02:00", "expected"),
            ("12", "expected"),
            ("yesterday", "expected"),
            ("2027-01-04T02:0ä:00Z", "expected"),
        ] {
            assert!(parse(text).unwrap_err().contains(cause), "{text}");
        }
    }
}
