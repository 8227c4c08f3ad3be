//! Endpoints whose parse errors have the old variant names.

use std::{fmt, str::FromStr};

use roster_client::EndpointError as Current;

/// See [`roster_client::EndpointError`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EndpointError {
    #[error("{}", Current::Empty)]
    Empty,
    #[error("{}", Current::TooMany(*.0))]
    TooMany(usize),
    #[error("{}", Current::Port(.0.clone()))]
    Port(String),
    #[error("{}", Current::MissingHost(.0.clone()))]
    PortAlone(String),
    #[error("{}", Current::Brackets(.0.clone()))]
    Brackets(String),
    #[error("{}", Current::Host(.0.clone()))]
    Host(String),
    #[error("{}", Current::Scheme(.0.clone()))]
    Scheme(String),
}

impl From<Current> for EndpointError {
    fn from(error: Current) -> Self {
        match error {
            Current::Empty => Self::Empty,
            Current::TooMany(count) => Self::TooMany(count),
            Current::Port(text) => Self::Port(text),
            Current::MissingHost(text) => Self::PortAlone(text),
            Current::Brackets(text) => Self::Brackets(text),
            Current::Host(text) => Self::Host(text),
            Current::Scheme(text) => Self::Scheme(text),
        }
    }
}

/// See [`roster_client::Endpoint`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Endpoint(pub(super) roster_client::Endpoint);

impl Endpoint {
    pub fn host(&self) -> &str {
        self.0.host()
    }

    pub fn port(&self) -> u16 {
        self.0.port()
    }
}

impl FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        Ok(Self(text.parse()?))
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// See [`roster_client::Endpoints`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoints {
    pub(super) inner: roster_client::Endpoints,
    list: Vec<Endpoint>,
}

impl Endpoints {
    fn new(inner: roster_client::Endpoints) -> Self {
        let list = inner.as_slice().iter().cloned().map(Endpoint).collect();
        Self { inner, list }
    }

    pub fn as_slice(&self) -> &[Endpoint] {
        &self.list
    }

    pub fn first(&self) -> &Endpoint {
        self.list.first().expect("parsing rejects an empty list")
    }
}

impl From<Endpoint> for Endpoints {
    fn from(endpoint: Endpoint) -> Self {
        Self::new(endpoint.0.into())
    }
}

impl FromStr for Endpoints {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        Ok(Self::new(text.parse()?))
    }
}

impl fmt::Display for Endpoints {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}
