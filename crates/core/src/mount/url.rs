//! The `{url}` placeholder: a percent-encoded URL, which Dubbo uses as the name of a provider's node.

use std::borrow::Cow;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use roster_client::host_port;

use crate::model::{InstanceSpec, annotations::DUBBO_URL, limits::WEIGHT_DEFAULT};

/// The names of the ports that Dubbo's consumers can call.
const SCHEMES: [&str; 2] = ["dubbo", "tri"];
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');

/// Returns the encoded URL of a record, which is empty if the record isn't a provider.
pub(super) fn render(spec: &InstanceSpec) -> Cow<'_, str> {
    if let Some(written) = spec.annotations.get(DUBBO_URL) {
        return written.as_str().into();
    }
    let Some(port) = spec.ports.iter().find(|port| SCHEMES.contains(&port.name.as_str())) else {
        return "".into();
    };
    let (address, service) = (host_port(spec.host_of(port), port.number.into()), &spec.key.service);
    let mut url = format!("{}://{address}/{service}?interface={service}&side=provider", port.name);
    if !spec.version.is_empty() {
        url.push_str("&version=");
        url.extend(utf8_percent_encode(&spec.version, ESCAPED));
    }
    // Dubbo has the same default.
    if spec.weight != WEIGHT_DEFAULT {
        url.extend(["&weight=", &spec.weight.to_string()]);
    }
    utf8_percent_encode(&url, ESCAPED).collect()
}

/// Returns true for a provider that Dubbo's consumers don't call. As there, `disabled` takes precedence.
pub(super) fn is_disabled(spec: &InstanceSpec) -> bool {
    let url = spec.annotations.get(DUBBO_URL).map(|it| decode(it)).unwrap_or_default();
    let flag = |wanted| {
        let (_, value) = parameters(&url).find(|(name, value)| *name == wanted && !value.is_empty())?;
        Some(value.eq_ignore_ascii_case("true"))
    };
    flag("disabled").unwrap_or(flag("enabled") == Some(false))
}

pub(super) fn decode(encoded: &str) -> Cow<'_, str> {
    percent_decode_str(encoded).decode_utf8_lossy()
}

pub(super) fn parameters(url: &str) -> impl Iterator<Item = (&str, &str)> {
    let (_, query) = url.split_once('?').unwrap_or_default();
    query.split('&').filter_map(|pair| pair.split_once('='))
}

/// Returns a URL without its path and query.
pub(super) fn origin(url: &str) -> &str {
    let start = url.find("://").map_or(0, |index| index + "://".len());
    url[start..].find(['/', '?']).map_or(url, |end| &url[..start + end])
}
