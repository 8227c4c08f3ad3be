//! Reads all files that a start needs. A dry run does the same, so it fails wherever a start would.

use std::sync::Arc;

use roster_client::{Client, Endpoint};

use crate::{
    agent::{
        adapters::consul::{config_dir, data_dir},
        config::Config,
        consul_model::{Inheritance, ServiceFiles},
        error::StartError,
        limits::client_tls::ClientTls,
        protocol::Protocol,
    },
    health_check::Credentials,
};

pub(super) struct Inputs {
    pub(super) files: ServiceFiles,
    pub(super) inheritance: Inheritance,
    pub(super) tls: Option<Arc<ClientTls>>,
    pub(super) check_credentials: Option<Arc<Credentials>>,
    /// The ways in which the agent is more open than the Consul whose files it reads.
    pub(super) security_gaps: Vec<&'static str>,
}

impl Inputs {
    /// Also logs the settings that are probably mistakes. Blocks on disk I/O.
    pub(super) fn load(config: &Config, client: &Client) -> Result<Self, StartError> {
        if let Some(address) = config.wildcard_address() {
            tracing::warn!(target: "roster::agent", address, "other hosts cannot connect to a service at a wildcard address");
        }
        for reason in &config.ineffective {
            tracing::warn!(target: "roster::agent", reason, "a setting has no effect");
        }
        let takes_writes = config.protocols().any(|protocol| protocol != Protocol::Dns);
        if takes_writes && client.options().token.is_some() && !config.policy.is_closed() {
            tracing::warn!(
                target: "roster::agent",
                "the agent is open: callers without a token may do all that its own token allows; see docs/operate/agent-access.md"
            );
        }
        let (files, security) = config_dir::load(config).map_err(StartError::InvalidService)?;
        if security.has_default_token() && config.policy.is_closed() {
            tracing::warn!(
                target: "roster::agent",
                "Consul's default token doesn't apply: each program that has relied on it needs a token of its own"
            );
        }
        let load_tls = |directory| ClientTls::load(directory, config.tls_optional).map(Arc::new);
        let tls = config.client_tls.as_deref().map(load_tls).transpose();
        let check_credentials = config.check_tls.as_deref().map(Credentials::load).transpose();
        let endpoints = client.endpoints().as_slice();
        Ok(Self {
            files,
            inheritance: data_dir::load(config).map_err(StartError::InvalidService)?,
            tls: tls.map_err(StartError::ClientTls)?,
            check_credentials: check_credentials.map_err(StartError::CheckTls)?.map(Arc::new),
            security_gaps: security.gaps(config, !endpoints.iter().any(Endpoint::is_remote_plain_text)),
        })
    }
}
