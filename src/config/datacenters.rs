//! The name of a node's datacenter, and the `[[remote]]` tables of its configuration file.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use roster_client::{Endpoint, Endpoints};
use serde::Deserialize;

use crate::{
    model::{
        ServicePattern,
        datacenter::{DatacenterName, REMOTES_MAX},
    },
    wire::{config_file, text::parse_duration},
};

const MAX_AGE_DEFAULT: &str = "5m";
/// A healthy mirror's age reaches 1.25 s plus a round trip.
const MAX_AGE_MIN: Duration = Duration::from_secs(3);

/// A `[[remote]]` table, as the user wrote it.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
#[non_exhaustive]
pub struct RemoteSettings {
    pub name: String,
    #[serde(deserialize_with = "config_file::list")]
    pub endpoints: Vec<String>,
    pub ca: Option<PathBuf>,
    pub token_file: Option<PathBuf>,
    pub import: Option<String>,
    #[serde(default, deserialize_with = "config_file::text")]
    pub max_age: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DatacenterConfig {
    pub(crate) name: DatacenterName,
    pub(crate) remotes: Vec<RemoteConfig>,
}

/// The files are read when they are needed, because a token can only be created once its cluster runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RemoteConfig {
    pub(crate) name: DatacenterName,
    pub(crate) endpoints: Endpoints,
    pub(crate) ca: Option<PathBuf>,
    pub(crate) token_file: Option<PathBuf>,
    pub(crate) import: ServicePattern,
    pub(crate) max_age: Duration,
}

impl DatacenterConfig {
    pub(crate) fn new(name: DatacenterName, tables: &[RemoteSettings], is_insecure: bool) -> Result<Self, String> {
        if tables.len() > REMOTES_MAX {
            return Err(format!(
                "there are {} remotes; at most {REMOTES_MAX} are allowed",
                tables.len()
            ));
        }
        let mut remotes: Vec<RemoteConfig> = Vec::new();
        for table in tables {
            let invalid = |reason: &str| format!("invalid remote {:?}: {reason}", table.name);
            let remote = table.validate(is_insecure).map_err(|reason| invalid(&reason))?;
            if remote.name == name || remotes.iter().any(|other| other.name == remote.name) {
                return Err(invalid(
                    "its name must differ from `datacenter`, and from those of the other remotes",
                ));
            }
            remotes.push(remote);
        }
        Ok(Self { name, remotes })
    }
}

impl RemoteSettings {
    fn validate(&self, is_insecure: bool) -> Result<RemoteConfig, String> {
        let mut endpoints: Endpoints = self
            .endpoints
            .join(",")
            .parse()
            .map_err(|error| format!("`endpoints`: {error}"))?;
        if self.ca.is_some() {
            endpoints = endpoints.with_tls();
        }
        if let Some(endpoint) = endpoints
            .as_slice()
            .iter()
            .find(|endpoint| !is_insecure && is_exposed(endpoint))
        {
            return Err(format!(
                "traffic to {endpoint} would be neither encrypted nor authenticated: set `ca`, or allow this with --insecure"
            ));
        }
        if self.token_file.is_some()
            && let Err(error) = endpoints.check_for_token()
        {
            let endpoint = error.endpoint;
            return Err(format!(
                "refusing to send a token in plain text to {endpoint}: for TLS, set `ca` or write https://{endpoint}; \
                 on a trusted network without TLS, write http://{endpoint}"
            ));
        }
        let max_age = parse_duration(self.max_age.as_deref().unwrap_or(MAX_AGE_DEFAULT))
            .map_err(|error| format!("`max-age`: {error}"))?;
        if max_age < MAX_AGE_MIN {
            return Err(format!("`max-age` must be at least {MAX_AGE_MIN:?}"));
        }
        Ok(RemoteConfig {
            name: DatacenterName::parse(&self.name).map_err(|error| format!("`name` {error}"))?,
            endpoints,
            ca: self.ca.clone(),
            token_file: self.token_file.clone(),
            import: ServicePattern::parse(self.import.as_deref().unwrap_or("*"))
                .map_err(|error| format!("`import` {error}"))?,
            max_age,
        })
    }
}

fn is_exposed(endpoint: &Endpoint) -> bool {
    let host = endpoint.host().trim_matches(['[', ']']);
    let is_local = endpoint.is_unix() || host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    !is_local && !endpoint.to_string().starts_with("https://")
}
