//! Defaults for applications: the client's settings from the environment, and the record for a port of this host.

use std::{
    env, io,
    net::{IpAddr, Ipv4Addr},
    path::Path,
};

use roster_api::{input::boolean::parse_bool, transport::Connector, v1};

use crate::{Client, DEFAULT_ENDPOINTS, Endpoints, Error, Options, Registration, Token, registration::default_id};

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
    /// new connection. `ROSTER_REGISTER=false` stands for [`Client::without_registration`].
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
        if options.token.is_some() {
            endpoints.check_for_token().map_err(|error| EnvironmentError {
                variable: "ROSTER_ENDPOINTS",
                cause: error.to_string(),
            })?;
        }
        let namespace = variable("ROSTER_NAMESPACE", str::parse::<String>)?;
        let mut client = Self::new(endpoints, options).with_namespace(namespace.unwrap_or_default());
        client.registers = variable("ROSTER_REGISTER", parse_bool)?.unwrap_or(true);
        Ok(client)
    }

    /// Returns the record of a service on a port of this host, at [`Client::local_address`]. Its id is `ADDRESS:PORT`, so
    /// a restarted process replaces its own record. If that address needs a node and none answers, the record has the
    /// address `0.0.0.0`, which a [`Registration`] replaces.
    pub async fn local_instance(&self, service: &str, port: u16) -> Result<v1::Instance, Error> {
        let address = if self.registers {
            self.endpoints().source_address().await?;
            self.local_address().await.unwrap_or(Ipv4Addr::UNSPECIFIED.into())
        } else {
            Ipv4Addr::LOCALHOST.into()
        };
        Ok(self.instance_at(address, service, port))
    }

    fn instance_at(&self, address: IpAddr, service: &str, port: u16) -> v1::Instance {
        v1::Instance {
            key: Some(v1::InstanceKey {
                namespace: self.namespace.clone(),
                service: service.into(),
                id: default_id(address, port.into()),
            }),
            address: address.to_string(),
            ports: vec![v1::Port {
                number: port.into(),
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    /// Registers [`Client::local_instance`] with the default TTL. Call this once the port accepts connections.
    pub async fn register_port(&self, service: &str, port: u16) -> Result<Registration, Error> {
        let address = if self.registers {
            self.local_address().await?
        } else {
            Ipv4Addr::LOCALHOST.into()
        };
        let instance = self.instance_at(address, service, port);
        Ok(Registration::start(self.clone(), instance, None).await?.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn local_instance_needs_no_node() {
        let client = Client::new("127.0.0.1:1".parse().unwrap(), Options::default()).with_namespace("prod");
        let client = client.with_timeout(std::time::Duration::from_millis(1));
        let key = client.local_instance("web", 8080).await.unwrap().key.unwrap();
        assert_eq!([key.namespace, key.service, key.id], ["prod", "web", "0.0.0.0:8080"]);
    }
}
