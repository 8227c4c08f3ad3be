//! Protects HTTP servers against DNS rebinding, in which an attacker makes the host name of a web page resolve to a
//! private address. The browser still sends that name in the `Host` header, so the server can reject the request.

use std::{net::IpAddr, sync::Arc};

use http::{HeaderValue, header, request::Parts, uri::Authority};

/// The host names under which a server may be reached, besides IP addresses and `localhost`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllowedHosts(Arc<[String]>);

impl AllowedHosts {
    pub fn parse(names: impl IntoIterator<Item: AsRef<str>>) -> Result<Self, String> {
        let parse = |text: &str| {
            let host = text.trim().trim_end_matches('.').to_ascii_lowercase();
            if host.is_empty() || !host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c)) {
                return Err(format!(
                    "invalid host {text:?}: expected a name without a port, such as roster.internal"
                ));
            }
            Ok(host)
        };
        names
            .into_iter()
            .map(|text| parse(text.as_ref()))
            .collect::<Result<_, _>>()
            .map(Self)
    }

    pub fn contains(&self, host: &str) -> bool {
        host.parse::<IpAddr>().is_ok() || host == "localhost" || self.0.iter().any(|allowed| allowed == host)
    }
}

/// Returns the host from a request's URI or `Host` header. Browsers always send a host.
pub fn requested_host(head: &Parts) -> Result<Option<String>, &'static str> {
    let authority = head.uri.authority().map(|authority| authority.as_str().as_bytes());
    let authority = authority.or(head.headers.get(header::HOST).map(HeaderValue::as_bytes));
    authority
        .map(|authority| host_name(authority).ok_or("must be HOST or HOST:PORT"))
        .transpose()
}

/// Returns the host of `HOST[:PORT]` in lower case, without brackets or a trailing dot.
pub fn host_name(authority: &[u8]) -> Option<String> {
    let authority = Authority::try_from(authority).ok()?;
    let host = authority.host().trim_start_matches('[').trim_end_matches([']', '.']);
    Some(host.to_ascii_lowercase())
}
