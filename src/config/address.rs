//! Converts the addresses in a node's settings to `HOST:PORT`, the form that is stored and sent to other nodes.

use std::net::SocketAddr;

use roster_api::input::address::{Address, AddressError, Scheme};

/// The schemes that a node's addresses may have. The TLS settings decide, and a scheme must not contradict them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Schemes {
    Http,
    Https,
    Both,
}

impl Schemes {
    /// Parses an address that needs a port, and also a host unless there is a `default_host`.
    pub(super) fn parse(self, text: &str, default_host: Option<&str>) -> Result<String, String> {
        let invalid = |reason: &str| format!("invalid address {text:?}: {reason}");
        let address = match Address::parse(text) {
            Ok(address) => address,
            Err(error @ (AddressError::Brackets | AddressError::Host)) => {
                return parse_ipv6(text).ok_or_else(|| invalid(&error.to_string()));
            }
            Err(error) => return Err(invalid(&error.to_string())),
        };
        match (self, address.scheme, address.host.or(default_host), address.port) {
            (Self::Http, Some(Scheme::Https), ..) => Err(invalid("https:// requires --tls")),
            (Self::Https, Some(Scheme::Http), ..) => Err(invalid("http:// contradicts --tls; use HOST:PORT")),
            (.., Some(host), Some(port)) if host.contains(':') => Ok(format!("[{host}]:{port}")),
            (.., Some(host), Some(port)) => Ok(format!("{host}:{port}")),
            _ => Err(invalid("expected HOST:PORT")),
        }
    }

    /// Parses an address to which other processes connect.
    pub(super) fn parse_advertised(self, text: &str) -> Result<String, String> {
        let address = self.parse(text, None)?;
        if is_unspecified(&address) || address.ends_with(":0") {
            return Err(format!("cannot advertise {address}: expected a specific host and port"));
        }
        Ok(address)
    }

    /// Parses the address to which clients connect. It may be that of a proxy that adds or removes TLS, so a scheme
    /// other than the node's is kept.
    pub(super) fn parse_advertised_to_clients(self, text: &str) -> Result<String, String> {
        let address = Self::Both.parse_advertised(text)?;
        Ok(match (self, Address::parse(text).ok().and_then(|parts| parts.scheme)) {
            (Self::Http, Some(Scheme::Https)) => format!("https://{address}"),
            (Self::Https, Some(Scheme::Http)) => format!("http://{address}"),
            _ => address,
        })
    }
}

/// Parses an IPv6 address with a scope id, or without brackets. The port is required, so it is the last group.
fn parse_ipv6(text: &str) -> Option<String> {
    let (host, port) = text.rsplit_once(':')?;
    let address = format!("[{}]:{port}", host.trim_matches(['[', ']']));
    address.parse::<SocketAddr>().is_ok().then_some(address)
}

pub(super) fn is_unspecified(text: &str) -> bool {
    matches!(text.parse::<SocketAddr>(), Ok(address) if address.ip().is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_become_host_and_port() {
        for (text, expected) in [
            ("http://n1:7500/", "n1:7500"),
            ("n1.example.:7500", "n1.example.:7500"),
            (":7500", "default:7500"),
            ("[::1]:7500", "[::1]:7500"),
            ("::1:7500", "[::1]:7500"),
            ("[fe80::1%2]:7500", "[fe80::1%2]:7500"),
        ] {
            assert_eq!(Schemes::Http.parse(text, Some("default")).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn scheme_must_agree_with_tls() {
        assert!(Schemes::Http.parse("https://a:1", None).unwrap_err().contains("--tls"));
        assert!(Schemes::Https.parse("http://a:1", None).unwrap_err().contains("--tls"));
        assert_eq!(Schemes::Https.parse("https://a:1", None).as_deref(), Ok("a:1"));
        let proxy = Schemes::Http.parse_advertised_to_clients("https://a:1/");
        assert_eq!(proxy.as_deref(), Ok("https://a:1"));
    }
}
