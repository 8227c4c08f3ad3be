//! Defaults for applications: the client's settings from the environment, and the address of this host.

use std::{
    env, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    path::Path,
};

use roster_api::{resolver, transport::Connector, v1};
use tokio::net::UdpSocket;

use crate::{Client, DEFAULT_ENDPOINTS, Endpoint, Endpoints, Error, ErrorKind, Options, Registration, Token};

/// An environment variable with an unusable value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{variable}: {cause}")]
pub struct EnvironmentError {
    variable: &'static str,
    cause: String,
}

/// Parses a variable, unless it is unset or empty.
fn variable<T, E: ToString>(
    variable: &'static str,
    parse: impl FnOnce(&str) -> Result<T, E>,
) -> Result<Option<T>, EnvironmentError> {
    let Some(value) = env::var_os(variable).filter(|value| !value.is_empty()) else {
        return Ok(None);
    };
    let result = match value.to_str() {
        Some(text) => parse(text).map_err(|error| error.to_string()),
        None => Err("must be valid UTF-8".into()),
    };
    result.map(Some).map_err(|cause| EnvironmentError { variable, cause })
}

#[cfg(feature = "tls")]
fn trust(path: &str) -> io::Result<Connector> {
    Connector::with_ca_file(Path::new(path))
}

#[cfg(not(feature = "tls"))]
fn trust(_: &str) -> io::Result<Connector> {
    Err(io::Error::other("needs the `tls` feature"))
}

impl Client {
    /// Creates a client from the variables that the command line reads: `ROSTER_ENDPOINTS`, `ROSTER_NAMESPACE`,
    /// `ROSTER_CA`, and `ROSTER_TOKEN_FILE` or `ROSTER_TOKEN`. All are optional. The CA's file is read again for each
    /// new connection.
    pub fn from_env() -> Result<Self, EnvironmentError> {
        let mut endpoints = variable("ROSTER_ENDPOINTS", str::parse::<Endpoints>)?
            .unwrap_or_else(|| DEFAULT_ENDPOINTS.parse().expect("the default is valid"));
        let mut options = Options::default();
        if let Some(connector) = variable("ROSTER_CA", trust)? {
            options.connector = connector;
            endpoints = endpoints.with_tls();
        }
        options.token = match variable("ROSTER_TOKEN_FILE", |path| Token::from_file(Path::new(path)))? {
            Some(token) => Some(token),
            None => variable("ROSTER_TOKEN", Token::new)?,
        };
        let namespace = variable("ROSTER_NAMESPACE", str::parse::<String>)?;
        Ok(Self::new(endpoints, options).with_namespace(namespace.unwrap_or_default()))
    }

    /// Returns the record of a service on a port of this host. Its address is the one through which this host reaches
    /// the cluster. Its id is `ADDRESS:PORT`, so a restarted process replaces its own record.
    pub async fn local_instance(&self, service: &str, port: u16) -> Result<v1::Instance, Error> {
        let address = self.endpoints().local_address().await?;
        let id = format!("{address}:{port}");
        Ok(v1::Instance {
            key: Some(v1::InstanceKey {
                namespace: self.namespace.clone(),
                service: service.into(),
                // An id can't start with a colon, as `::1` does.
                id: if id.starts_with(':') { format!("0{id}") } else { id },
            }),
            address: address.to_string(),
            ports: vec![v1::Port {
                number: port.into(),
                ..Default::default()
            }],
            ..Default::default()
        })
    }

    /// Registers [`Client::local_instance`] with the default TTL. Call this once the port accepts connections.
    pub async fn register_port(&self, service: &str, port: u16) -> Result<Registration, Error> {
        let instance = self.local_instance(service, port).await?;
        Ok(Registration::start(self.clone(), instance, None).await?.0)
    }
}

impl Endpoints {
    /// Returns the local IP address used to reach the first routable endpoint. If no endpoint is routable, returns the
    /// last error.
    pub async fn local_address(&self) -> Result<IpAddr, Error> {
        let mut result = local_address_for(self.first()).await;
        for endpoint in &self.as_slice()[1..] {
            if result.is_err() {
                result = local_address_for(endpoint).await;
            }
        }
        result
    }
}

async fn local_address_for(endpoint: &Endpoint) -> Result<IpAddr, Error> {
    let no_route = |error| Error::new(endpoint, ErrorKind::Unreachable(format!("no route: {error}")));
    source_address(endpoint).await.map_err(no_route)
}

async fn source_address(endpoint: &Endpoint) -> io::Result<IpAddr> {
    let mut last_error = io::Error::other("the host name did not resolve to any address");
    for remote in resolver::resolve(endpoint.host(), endpoint.port()).await? {
        let wildcard: IpAddr = if remote.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let socket = UdpSocket::bind((wildcard, 0)).await?;
        // Connecting a UDP socket sends no packets, but makes the kernel choose a source address.
        match socket.connect(remote).await {
            Ok(()) => return socket.local_addr().map(|local| local.ip()),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn local_instance_is_on_loopback_for_a_local_cluster() {
        let client = Client::new("127.0.0.1:7400".parse().unwrap(), Options::default()).with_namespace("prod");
        let instance = client.local_instance("web", 8080).await.unwrap();
        assert_eq!(instance.address, "127.0.0.1");
        let key = instance.key.unwrap();
        assert_eq!([key.namespace, key.service, key.id], ["prod", "web", "127.0.0.1:8080"]);
    }
}
