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
    },
    health_check::Credentials,
};

pub(super) struct Inputs {
    pub(super) files: ServiceFiles,
    pub(super) inheritance: Inheritance,
    pub(super) tls: Option<Arc<ClientTls>>,
    pub(super) check_credentials: Option<Arc<Credentials>>,
}

impl Inputs {
    /// Also logs the settings that are probably mistakes. Blocks on disk I/O.
    pub(super) fn load(config: &Config, client: &Client) -> Result<Self, StartError> {
        let (files, security) = config_dir::load(config).map_err(StartError::InvalidService)?;
        let endpoints = client.endpoints().as_slice();
        let gaps = security.gaps(config, !endpoints.iter().any(Endpoint::is_remote_plain_text));
        if !gaps.is_empty() {
            return Err(StartError::Access(gaps.join("; ")));
        }
        if security.has_default_token() && config.policy.is_closed() {
            tracing::warn!(
                target: "roster::agent",
                "Consul's default token doesn't apply: each program that has relied on it needs a token of its own"
            );
        }
        let load_tls = |directory| ClientTls::load(directory, config.tls_optional).map(Arc::new);
        let tls = config.client_tls.as_deref().map(load_tls).transpose();
        let check_credentials = config.check_tls.as_deref().map(Credentials::load).transpose();
        Ok(Self {
            files,
            inheritance: data_dir::load(config).map_err(StartError::InvalidService)?,
            tls: tls.map_err(StartError::ClientTls)?,
            check_credentials: check_credentials.map_err(StartError::CheckTls)?.map(Arc::new),
        })
    }
}
