//! Hosts, and addresses of the form `[SCHEME://][HOST][:PORT][/]`.

use std::{
    fmt,
    net::{IpAddr, Ipv6Addr},
};

/// The scheme of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    /// `http://`
    Http,
    /// `https://`
    Https,
}

/// The parts of an address. The caller decides which of them are required.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Address<'a> {
    /// The scheme.
    pub scheme: Option<Scheme>,
    /// The host, without brackets. A final dot is kept, because it tells the resolver to skip its search domains.
    pub host: Option<&'a str>,
    /// The port, which may be 0.
    pub port: Option<u16>,
}

/// The reason why an address is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressError {
    /// The text contains white space, and may be a list without commas.
    Space,
    /// The scheme is neither `http` nor `https`.
    Scheme,
    /// An IPv6 address lacks its brackets.
    Brackets,
    /// The host is neither a name nor an IP address.
    Host,
    /// The port isn't a number up to 65535.
    Port,
}

impl fmt::Display for AddressError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Space => "contains a space; separate addresses with commas",
            Self::Scheme => "the scheme must be http or https",
            Self::Brackets => "IPv6 addresses need brackets, as in [::1]:7400",
            Self::Host => "expected a host name, an IPv4 address or an IPv6 address in brackets",
            Self::Port => "expected HOST:PORT, with a port of at most 65535",
        })
    }
}

impl std::error::Error for AddressError {}

impl<'a> Address<'a> {
    /// Parses an address. A number alone is a port.
    pub fn parse(text: &'a str) -> Result<Self, AddressError> {
        let text = text.trim();
        if text.contains(char::is_whitespace) {
            return Err(AddressError::Space);
        }
        let (scheme, authority) = match text.split_once("://") {
            None => (None, text),
            Some((name, rest)) if name.eq_ignore_ascii_case("http") => (Some(Scheme::Http), rest),
            Some((name, rest)) if name.eq_ignore_ascii_case("https") => (Some(Scheme::Https), rest),
            Some(_) => return Err(AddressError::Scheme),
        };
        let (host, port) = split_authority(authority.strip_suffix('/').unwrap_or(authority))?;
        let port = port.map(parse_port).transpose()?;
        Ok(Self { scheme, host, port })
    }
}

/// Splits `[HOST][:PORT]`, and validates the host.
fn split_authority(authority: &str) -> Result<(Option<&str>, Option<&str>), AddressError> {
    let bare_port = authority.strip_prefix(':').unwrap_or(authority);
    if is_number(bare_port) {
        return Ok((None, Some(bare_port)));
    }
    if let Some(rest) = authority.strip_prefix('[') {
        let (host, suffix) = rest.split_once(']').ok_or(AddressError::Brackets)?;
        return match suffix.strip_prefix(':') {
            _ if host.parse::<Ipv6Addr>().is_err() => Err(AddressError::Host),
            None if !suffix.is_empty() => Err(AddressError::Port),
            port => Ok((Some(host), port)),
        };
    }
    let (host, port) = match authority.split_once(':') {
        Some((_, port)) if port.contains(':') => return Err(AddressError::Brackets),
        Some((host, port)) => (host, Some(port)),
        None => (authority, None),
    };
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_');
    if host.is_empty() || !host.bytes().all(is_allowed) {
        return Err(AddressError::Host);
    }
    Ok((Some(host), port))
}

fn parse_port(text: &str) -> Result<u16, AddressError> {
    text.parse().ok().filter(|_| is_number(text)).ok_or(AddressError::Port)
}

/// Returns true if `text` consists of digits. Unlike `u16::from_str`, this rejects a leading `+`.
fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit())
}

/// Returns a host as records store it: an IPv6 address without brackets, and a name without a final dot. Doesn't
/// validate the host. A second call changes nothing.
#[must_use]
pub fn normalize_host(text: &str) -> &str {
    let in_brackets = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let ipv6 = in_brackets.filter(|host| host.parse::<Ipv6Addr>().is_ok());
    let name = text
        .strip_suffix('.')
        .filter(|name| !name.is_empty() && !name.ends_with(['.', ']']));
    ipv6.or(name).unwrap_or(text)
}

/// Returns true for `0.0.0.0` and `::`, on which a server can listen, but to which no other host can connect.
#[must_use]
pub fn is_wildcard(host: &str) -> bool {
    (normalize_host(host).parse()).is_ok_and(|ip: IpAddr| ip.to_canonical().is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_part_is_optional() {
        for (text, scheme, host, port) in [
            ("n1", None, Some("n1"), None),
            (" n1.:7400/ ", None, Some("n1."), Some(7400)),
            (":7400", None, None, Some(7400)),
            ("7400", None, None, Some(7400)),
            ("[::1]", None, Some("::1"), None),
            ("HTTP://n1:0/", Some(Scheme::Http), Some("n1"), Some(0)),
            ("https://[::1]:1", Some(Scheme::Https), Some("::1"), Some(1)),
        ] {
            assert_eq!(Address::parse(text), Ok(Address { scheme, host, port }), "{text}");
        }
    }

    #[test]
    fn errors_name_the_cause() {
        for (text, error) in [
            ("a:1 b:2", AddressError::Space),
            ("tcp://a:1", AddressError::Scheme),
            ("::1", AddressError::Brackets),
            ("n1=a:1", AddressError::Host),
            ("", AddressError::Host),
            ("a:1/path", AddressError::Port),
            ("[::1]1", AddressError::Port),
        ] {
            assert_eq!(Address::parse(text), Err(error), "{text}");
        }
    }

    #[test]
    fn hosts_lose_brackets_and_one_final_dot() {
        assert_eq!(["[::1]", "db.example."].map(normalize_host), ["::1", "db.example"]);
        for text in ["", ".", "a..", "[a]", "[::1]:80", "[::1].", "::1"] {
            assert_eq!(normalize_host(text), text);
        }
    }
}
