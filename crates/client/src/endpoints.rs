//! The endpoints of a cluster, as given in `--endpoints` or `ROSTER_ENDPOINTS`.
//!
//! Endpoints are separated by commas: `10.0.0.1:7400,10.0.0.2:7400`. The default port is 7400. A port alone belongs to
//! the preceding host, so `127.0.0.1:7400,7401,7402` are three nodes on one machine. IPv6 addresses are written in
//! brackets.

use std::{fmt, str::FromStr};

/// The endpoints of a cluster on this machine, used if none are given.
pub const DEFAULT_ENDPOINTS: &str = "127.0.0.1:7400,7401,7402";
/// The port of an endpoint that has none.
const DEFAULT_PORT: u16 = 7400;
/// The maximum number of endpoints. A cluster has few nodes, but a list may contain old and new addresses of each.
const ENDPOINTS_MAX: usize = 64;

/// An invalid endpoint, or an invalid list of endpoints.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EndpointError {
    /// The list or one of its items is empty.
    #[error("empty endpoint: expected host:port,host:port")]
    Empty,
    /// The list has too many endpoints.
    #[error("too many endpoints: {0}, but at most {ENDPOINTS_MAX} are allowed")]
    TooMany(usize),
    /// The port isn't a number from 1 to 65535.
    #[error("invalid endpoint {0:?}: expected host:port with a port from 1 to 65535")]
    Port(String),
    /// A port alone that has no preceding host.
    #[error("invalid endpoint {0:?}: a port alone must follow a host:port")]
    PortAlone(String),
    /// An IPv6 address without brackets.
    #[error("invalid endpoint {0:?}: IPv6 addresses need brackets, as in [::1]:7400")]
    Brackets(String),
    /// A host that is neither a name nor an IP address.
    #[error("invalid endpoint {0:?}: expected a host name, an IPv4 address or an IPv6 address in brackets")]
    Host(String),
    /// A scheme other than `http`.
    #[error("unsupported scheme in {0:?}: this version has no TLS; use host:port")]
    Scheme(String),
}

/// The client address of one node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Endpoint {
    host: String,
    port: u16,
}

impl Endpoint {
    /// Returns the host name or IP address, without brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    fn parse(text: &str, host_before: Option<&str>) -> Result<Self, EndpointError> {
        let bare = without_scheme(text)?;
        let alone = bare.strip_prefix(':').unwrap_or(bare);
        if !alone.is_empty() && alone.bytes().all(|b| b.is_ascii_digit()) {
            let host = host_before.ok_or_else(|| EndpointError::PortAlone(text.into()))?;
            return Ok(Self {
                host: host.into(),
                port: port(alone, text)?,
            });
        }
        if let Some(rest) = bare.strip_prefix('[') {
            let (host, tail) = rest
                .split_once(']')
                .ok_or_else(|| EndpointError::Brackets(text.into()))?;
            host.parse::<std::net::Ipv6Addr>()
                .map_err(|_| EndpointError::Host(text.into()))?;
            let port = match tail.strip_prefix(':') {
                Some(number) => port(number, text)?,
                None if tail.is_empty() => DEFAULT_PORT,
                None => return Err(EndpointError::Port(text.into())),
            };
            return Ok(Self {
                host: host.into(),
                port,
            });
        }
        let (host, port) = match bare.split_once(':') {
            Some((_, tail)) if tail.contains(':') => return Err(EndpointError::Brackets(text.into())),
            Some((host, number)) => (host, port(number, text)?),
            None => (bare, DEFAULT_PORT),
        };
        let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_');
        if host.is_empty() || !host.bytes().all(allowed) {
            return Err(EndpointError::Host(text.into()));
        }
        Ok(Self {
            host: host.into(),
            port,
        })
    }
}

fn without_scheme(text: &str) -> Result<&str, EndpointError> {
    match text.split_once("://") {
        None => Ok(text),
        Some(("http", rest)) => Ok(rest.strip_suffix('/').unwrap_or(rest)),
        Some(_) => Err(EndpointError::Scheme(text.into())),
    }
}

fn port(number: &str, whole: &str) -> Result<u16, EndpointError> {
    number
        .parse::<u16>()
        .ok()
        .filter(|&port| port > 0)
        .ok_or_else(|| EndpointError::Port(whole.into()))
}

impl FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        if text.is_empty() {
            return Err(EndpointError::Empty);
        }
        Self::parse(text, None)
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// The endpoints of a cluster, in the order in which they are tried. There is at least one, and none occurs twice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoints(Vec<Endpoint>);

impl Endpoints {
    /// Returns the endpoints in the order in which they are tried.
    #[must_use]
    pub fn as_slice(&self) -> &[Endpoint] {
        &self.0
    }

    /// Returns the endpoint that is tried first.
    #[must_use]
    pub fn first(&self) -> &Endpoint {
        self.0.first().expect("parsing rejects an empty list")
    }
}

impl From<Endpoint> for Endpoints {
    fn from(endpoint: Endpoint) -> Self {
        Self(vec![endpoint])
    }
}

impl FromStr for Endpoints {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        let mut endpoints: Vec<Endpoint> = Vec::new();
        let count = text.split(',').count();
        if count > ENDPOINTS_MAX {
            return Err(EndpointError::TooMany(count));
        }
        for item in text.split(',') {
            let item = item.trim();
            if item.is_empty() {
                return Err(EndpointError::Empty);
            }
            let host_before = endpoints.last().map(Endpoint::host);
            let endpoint = Endpoint::parse(item, host_before)?;
            if !endpoints.contains(&endpoint) {
                endpoints.push(endpoint);
            }
        }
        Ok(Self(endpoints))
    }
}

impl fmt::Display for Endpoints {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, endpoint) in self.0.iter().enumerate() {
            let comma = if position > 0 { "," } else { "" };
            write!(f, "{comma}{endpoint}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn printed(text: &str) -> Result<String, EndpointError> {
        text.parse::<Endpoints>().map(|endpoints| endpoints.to_string())
    }

    #[test]
    fn endpoints_are_parsed_in_all_forms() {
        for (text, expected) in [
            ("127.0.0.1:7400", "127.0.0.1:7400"),
            (DEFAULT_ENDPOINTS, "127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"),
            ("n1:7400, n2:7400 ,n3", "n1:7400,n2:7400,n3:7400"),
            ("n1:1,:2,n3:3", "n1:1,n1:2,n3:3"),
            ("[::1]:7400,7401", "[::1]:7400,[::1]:7401"),
            ("[fe80::1]", "[fe80::1]:7400"),
            ("http://n1:7400/", "n1:7400"),
            ("n1:7400,n1:7400", "n1:7400"),
        ] {
            assert_eq!(printed(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn invalid_endpoints_return_specific_errors() {
        use EndpointError as E;
        for (text, expected) in [
            ("", E::Empty),
            ("n1:7400,", E::Empty),
            ("7400", E::PortAlone("7400".into())),
            ("n1:0", E::Port("n1:0".into())),
            ("n1:65536", E::Port("n1:65536".into())),
            ("n1:http", E::Port("n1:http".into())),
            ("::1", E::Brackets("::1".into())),
            ("[::1", E::Brackets("[::1".into())),
            ("[n1]:7400", E::Host("[n1]:7400".into())),
            ("n 1:7400", E::Host("n 1:7400".into())),
            ("https://n1:7400", E::Scheme("https://n1:7400".into())),
        ] {
            assert_eq!(printed(text), Err(expected), "{text}");
        }
        assert!(matches!(printed(&"n1:1,".repeat(70)), Err(E::TooMany(71))));
    }
}
