//! Formats the authors, times and failures of the replicated history.

use std::time::SystemTime;

use jiff::Timestamp;
use roster_api::v1;
use roster_client::host_port;

use super::table::escape_control_chars;

/// Returns `TOKEN` or `ON_BEHALF_OF via TOKEN`. The first name never stands alone, because it is an unverified claim.
pub(super) fn author_name(author: Option<&v1::Author>) -> Option<String> {
    let v1::Author { token, on_behalf_of } = author?;
    let name = match (on_behalf_of.as_str(), token.as_str()) {
        ("", "") => return None,
        ("", token) => token.into(),
        (caller, "") => format!("{caller} via a client without a token"),
        (caller, token) => format!("{caller} via {token}"),
    };
    Some(escape_control_chars(&name))
}

pub(super) fn author_or_dash(author: Option<&v1::Author>) -> String {
    author_name(author).unwrap_or_else(|| "-".into())
}

pub(super) fn format_time(time: Option<prost_types::Timestamp>) -> Option<String> {
    let time = SystemTime::try_from(time?).ok()?;
    Some(format!("{:.3}", Timestamp::try_from(time).ok()?))
}

pub(super) fn time_or_dash(time: Option<prost_types::Timestamp>) -> String {
    format_time(time).unwrap_or_else(|| "-".into())
}

pub(super) fn event_endpoint(event: &v1::ServiceEvent) -> String {
    match event.port {
        0 => event.address.clone(),
        port => host_port(&event.address, port),
    }
}

/// Describes the failure of an instance, if the event is one that a caller has reported.
pub(super) fn describe_failure(event: &v1::ServiceEvent) -> Option<String> {
    let verb = if event.kind() == v1::service_event::Kind::Expired {
        "expired"
    } else {
        "failed"
    };
    (!event.failure.is_empty()).then(|| format!("{verb} ({})", escape_control_chars(&event.failure)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claimed_name_never_passes_for_a_token() {
        for (on_behalf_of, token, expected) in [
            ("", "", "-"),
            ("", "ci", "ci"),
            ("ann", "agent", "ann via agent"),
            ("a\n", "", "a\\n via a client without a token"),
        ] {
            let author = v1::Author {
                token: token.into(),
                on_behalf_of: on_behalf_of.into(),
            };
            assert_eq!(author_or_dash(Some(&author)), expected);
        }
    }
}
