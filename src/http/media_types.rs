//! Reads the `Content-Type` and `Accept` headers.

use http::{HeaderMap, header};

/// Returns the content type of a request without its parameters, or `""` if there is none.
pub(super) fn media_type(headers: &HeaderMap) -> &str {
    let value = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    without_parameters(value.unwrap_or_default())
}

/// Returns true if the `Accept` header names the media type explicitly.
pub(super) fn accepts(headers: &HeaderMap, media_type: &str) -> bool {
    let values = headers
        .get_all(header::ACCEPT)
        .iter()
        .filter_map(|value| value.to_str().ok());
    let mut accepted = values.flat_map(|value| value.split(',')).map(without_parameters);
    accepted.any(|accepted| accepted.eq_ignore_ascii_case(media_type))
}

fn without_parameters(media_type: &str) -> &str {
    media_type.split_once(';').map_or(media_type, |(name, _)| name).trim()
}
