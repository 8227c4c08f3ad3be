//! The endpoints of a cluster, as given in `--endpoints` or `ROSTER_ENDPOINTS`.
//!
//! Endpoints are separated by commas: `10.0.0.1:7400,10.0.0.2:7400`. The default port is 7400. A bare port reuses the
//! preceding host, so `127.0.0.1:7400,7401,7402` are three nodes on one host. IPv6 addresses are written in brackets.
//!
//! `https://` selects TLS. An endpoint without a scheme reuses the preceding scheme, so `https://a,b` uses TLS for
//! both. `unix:PATH` is a node's admin socket.
//!
//! Without any scheme, calls are in plain text, and carry a token only to loopback. `http://` lifts that restriction.

use std::{fmt, path::Path, str::FromStr, time::Duration};

use roster_api::{
    input::address::{self, Address, AddressError},
    transport::Connector,
};
use tonic::transport;

use crate::{Error, ErrorKind};

/// The default endpoints: a three-node cluster on localhost.
pub const DEFAULT_ENDPOINTS: &str = "127.0.0.1:7400,7401,7402";
const DEFAULT_PORT: u16 = 7400;
/// The maximum number of endpoints. The limit is high enough to list both the old and the new address of every node.
const ENDPOINTS_MAX: usize = 64;
/// The interval between HTTP/2 pings. Without pings, a stream would wait forever on a dead connection.
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// The ping timeout. It is long, because a new connection would add to the load of a busy node.
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// An invalid endpoint, or an invalid list of endpoints.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EndpointError {
    /// The list or one of its items is empty.
    #[error("empty endpoint: expected a comma-separated list of host:port")]
    Empty,
    /// The list has too many endpoints.
    #[error("too many endpoints: {0}, but at most {ENDPOINTS_MAX} are allowed")]
    TooMany(usize),
    /// The port isn't a number from 1 to 65535.
    #[error("invalid endpoint {0:?}: expected host:port with a port from 1 to 65535")]
    Port(String),
    /// A bare port without a preceding host.
    #[error("invalid endpoint {0:?}: missing host; use host:port, or host:7400,7401 for several ports on one host")]
    MissingHost(String),
    /// An IPv6 address without brackets.
    #[error("invalid endpoint {0:?}: IPv6 addresses need brackets, as in [::1]:7400")]
    Brackets(String),
    /// A host that is neither a name nor an IP address, or several endpoints without commas.
    #[error("invalid endpoint {0:?}: {cause}", cause = host_error(.0))]
    Host(String),
    /// A scheme other than `http`, `https` and `unix`.
    #[error("unsupported scheme in {0:?}: expected host:port, https://host:port or unix:PATH")]
    Scheme(String),
}

impl EndpointError {
    fn new(error: AddressError, text: &str) -> Self {
        match error {
            AddressError::Scheme => Self::Scheme(text.into()),
            AddressError::Brackets => Self::Brackets(text.into()),
            AddressError::Host | AddressError::Space => Self::Host(text.into()),
            AddressError::Port => Self::Port(text.into()),
        }
    }
}

fn host_error(text: &str) -> AddressError {
    Address::parse(text).err().unwrap_or(AddressError::Host)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Scheme {
    /// Plain text that nobody has asked for.
    Unstated,
    Http,
    Https,
    Unix,
}

/// The client address of one node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Endpoint {
    scheme: Scheme,
    /// The host, or the path of a Unix socket.
    host: String,
    port: u16,
}

impl Endpoint {
    /// Returns the endpoint of a Unix socket.
    #[must_use]
    pub fn unix(path: &Path) -> Self {
        Self {
            scheme: Scheme::Unix,
            host: path.to_string_lossy().into_owned(),
            port: 0,
        }
    }

    /// Returns true for a Unix socket.
    #[must_use]
    pub fn is_unix(&self) -> bool {
        self.scheme == Scheme::Unix
    }

    /// Returns true if calls may leave this host unencrypted. Every name but `localhost` counts as another host.
    #[doc(hidden)]
    #[must_use]
    pub fn is_remote_plain_text(&self) -> bool {
        let is_local = match self.host.parse::<std::net::IpAddr>() {
            Ok(address) => address.to_canonical().is_loopback() || address.is_unspecified(),
            Err(_) => self.host.eq_ignore_ascii_case("localhost"),
        };
        matches!(self.scheme, Scheme::Unstated | Scheme::Http) && !is_local
    }

    /// Fails if a token would leave this host unencrypted, although the endpoint doesn't say `http://`.
    pub(crate) fn check_for_token(&self) -> Result<(), Error> {
        if self.scheme == Scheme::Unstated && self.is_remote_plain_text() {
            return Err(Error::new(self, ErrorKind::TokenWithoutTls));
        }
        Ok(())
    }

    pub(crate) fn has_same_scheme(&self, other: &Self) -> bool {
        self.scheme == other.scheme
    }

    /// Parses the address of another node of the same cluster. The result uses TLS if this endpoint does.
    pub fn parse_member_address(&self, address: &str) -> Result<Self, EndpointError> {
        let mut member = Self::parse(address, Some(self))?;
        // Only the client's own configuration can allow a token in plain text.
        if member.scheme == Scheme::Http && self.scheme != Scheme::Http {
            member.scheme = Scheme::Unstated;
        }
        Ok(member)
    }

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

    /// Returns the transport settings for connecting to this endpoint. Fails if the host can't be used in a URI.
    pub fn transport(&self, connect_timeout: Duration) -> Result<transport::Endpoint, transport::Error> {
        let uri = match self.scheme {
            Scheme::Unstated | Scheme::Http => format!("http://{}", host_port(&self.host, self.port.into())),
            Scheme::Https => self.to_string(),
            Scheme::Unix => "http://localhost".into(),
        };
        Ok(transport::Endpoint::from_shared(uri)?
            .connect_timeout(connect_timeout)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .tcp_nodelay(true))
    }

    /// Returns the connector for this endpoint: `configured`, unless this is a Unix socket.
    #[must_use]
    pub fn connector(&self, configured: &Connector) -> Connector {
        match self.scheme {
            Scheme::Unix => Connector::unix(self.host.clone().into()),
            Scheme::Unstated | Scheme::Http | Scheme::Https => configured.clone(),
        }
    }

    fn parse(text: &str, previous: Option<&Self>) -> Result<Self, EndpointError> {
        if let Some(path) = text
            .strip_prefix("unix:")
            .filter(|path| !path.bytes().all(|b| b.is_ascii_digit()))
        {
            return Ok(Self::unix(Path::new(path.strip_prefix("//").unwrap_or(path))));
        }
        let previous = previous.filter(|previous| !previous.is_unix());
        if text.is_empty() {
            return Err(EndpointError::Empty);
        }
        let Address { scheme, host, port } = Address::parse(text).map_err(|error| EndpointError::new(error, text))?;
        let scheme = match scheme {
            None => previous.map_or(Scheme::Unstated, |previous| previous.scheme),
            Some(address::Scheme::Http) => Scheme::Http,
            Some(address::Scheme::Https) => Scheme::Https,
        };
        let host = host.or(previous.map(Self::host));
        let host = host.ok_or_else(|| EndpointError::MissingHost(text.into()))?.into();
        match port.unwrap_or(DEFAULT_PORT) {
            0 => Err(EndpointError::Port(text.into())),
            port => Ok(Self { scheme, host, port }),
        }
    }
}

/// Formats `host:port`, with brackets around an IPv6 address.
#[must_use]
pub fn host_port(host: &str, port: i32) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

impl FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        Self::parse(text, None)
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = host_port(&self.host, self.port.into());
        match self.scheme {
            Scheme::Http if self.is_remote_plain_text() => write!(f, "http://{address}"),
            Scheme::Unstated | Scheme::Http => f.write_str(&address),
            Scheme::Https => write!(f, "https://{address}"),
            Scheme::Unix => write!(f, "unix:{}", self.host),
        }
    }
}

/// The endpoints of a cluster, in the order in which they are tried. The list is non-empty and deduplicated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoints(Vec<Endpoint>);

impl Endpoints {
    /// Returns the endpoints in the order in which they are tried.
    #[must_use]
    pub fn as_slice(&self) -> &[Endpoint] {
        &self.0
    }

    /// Returns the first endpoint in the list.
    #[must_use]
    pub fn first(&self) -> &Endpoint {
        self.0.first().expect("parsing rejects an empty list")
    }

    /// Fails if a client with a token would refuse to call one of the endpoints.
    pub fn check_for_token(&self) -> Result<(), Error> {
        self.0.iter().try_for_each(Endpoint::check_for_token)
    }

    /// Makes all TCP endpoints use TLS.
    #[must_use]
    pub fn with_tls(mut self) -> Self {
        for endpoint in self.0.iter_mut().filter(|endpoint| !endpoint.is_unix()) {
            endpoint.scheme = Scheme::Https;
        }
        self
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
        let mut previous = None;
        for item in text.split(',') {
            let endpoint = Endpoint::parse(item.trim(), previous.as_ref())?;
            if !endpoints.contains(&endpoint) {
                endpoints.push(endpoint.clone());
            }
            previous = Some(endpoint);
        }
        Ok(Self(endpoints))
    }
}

impl fmt::Display for Endpoints {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let endpoints: Vec<String> = self.0.iter().map(Endpoint::to_string).collect();
        f.write_str(&endpoints.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheme_carries_over_to_later_endpoints() {
        let parse = |text: &str| text.parse::<Endpoints>().expect("valid endpoints").to_string();
        assert_eq!(parse("https://a,7401,b:1"), "https://a:7400,https://a:7401,https://b:1");
        assert_eq!(
            parse("https://a,http://b,c"),
            "https://a:7400,http://b:7400,http://c:7400"
        );
        assert_eq!(
            parse("https://a,http://b,https://a,c"),
            "https://a:7400,http://b:7400,https://c:7400"
        );
        assert_eq!(parse("unix:///d/admin.sock,unix:7400"), "unix:/d/admin.sock,unix:7400");
    }

    #[test]
    fn members_cannot_allow_tokens_in_plain_text() {
        for (configured, advertised, is_allowed) in [
            ("127.0.0.1", "n2:7400", false),
            ("127.0.0.1", "http://n2:7400", false),
            ("https://n1", "http://n2:7400", false),
            ("https://n1", "n2:7400", true),
            ("http://127.0.0.1", "n2:7400", true),
        ] {
            let endpoint: Endpoint = configured.parse().unwrap();
            let member = endpoint.parse_member_address(advertised).unwrap();
            assert_eq!(
                member.check_for_token().is_ok(),
                is_allowed,
                "{configured} {advertised}"
            );
        }
    }

    fn normalize(text: &str) -> Result<String, EndpointError> {
        text.parse::<Endpoints>().map(|endpoints| endpoints.to_string())
    }

    #[test]
    fn all_endpoint_syntaxes_are_accepted() {
        for (text, expected) in [
            ("127.0.0.1:7400", "127.0.0.1:7400"),
            (DEFAULT_ENDPOINTS, "127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"),
            ("n1:7400, n2:7400 ,n3", "n1:7400,n2:7400,n3:7400"),
            ("n1:1,:2,n3:3", "n1:1,n1:2,n3:3"),
            ("[::1]:7400,7401", "[::1]:7400,[::1]:7401"),
            ("[fe80::1]", "[fe80::1]:7400"),
            ("http://n1:7400/", "http://n1:7400"),
            ("n1:7400/,HTTP://n2.", "n1:7400,http://n2.:7400"),
            ("n1:7400,n1:7400", "n1:7400"),
        ] {
            assert_eq!(normalize(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn invalid_endpoints_return_specific_errors() {
        use EndpointError as E;
        for (text, expected) in [
            ("", E::Empty),
            ("n1:7400,", E::Empty),
            ("7400", E::MissingHost("7400".into())),
            ("n1:0", E::Port("n1:0".into())),
            ("n1:65536", E::Port("n1:65536".into())),
            ("n1:+80", E::Port("n1:+80".into())),
            ("n1:http", E::Port("n1:http".into())),
            ("::1", E::Brackets("::1".into())),
            ("[::1", E::Brackets("[::1".into())),
            ("[n1]:7400", E::Host("[n1]:7400".into())),
            ("n 1:7400", E::Host("n 1:7400".into())),
            ("tcp://n1:7400", E::Scheme("tcp://n1:7400".into())),
        ] {
            assert_eq!(normalize(text), Err(expected), "{text}");
        }
        assert!(matches!(normalize(&"n1:1,".repeat(70)), Err(E::TooMany(71))));
    }
}
