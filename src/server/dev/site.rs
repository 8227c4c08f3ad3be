//! The datacenters of `roster dev`. Each is a cluster with its own directory, CA and token.

use std::{
    net::TcpListener,
    path::{Path, PathBuf},
};

use super::{DevCluster, DevOptions, PEER_PORTS_FILE, TOKEN_FILE, create_token, enable_tls, node_configs};
use crate::{
    config::{Config, ConfigError, DatacenterConfig, RemoteSettings},
    model::datacenter::DatacenterName,
    server::error::ServerError,
    storage::DataDir,
};

const PORTS_PER_SITE: u16 = 10;
const SITES_DIR: &str = "datacenters";

pub(super) struct Site {
    pub(super) name: DatacenterName,
    pub(super) configs: Vec<Config>,
    root: PathBuf,
    ca: Option<PathBuf>,
}

impl Site {
    /// Returns at least one datacenter. Each mirrors all others.
    pub(super) fn plan(options: &DevOptions, root: &Path) -> Result<Vec<Self>, ServerError> {
        let invalid = |reason: String| ConfigError::new("datacenters", reason);
        let (other_layout, mode) = if options.datacenters.is_empty() {
            (SITES_DIR, "with")
        } else {
            (PEER_PORTS_FILE, "without")
        };
        if root.join(other_layout).exists() {
            return Err(invalid(format!("{} was created {mode} this flag", root.display())).into());
        }
        if options.datacenters.is_empty() {
            return Ok(vec![Self::new(
                options,
                DatacenterName::default(),
                root.into(),
                options.port,
            )?]);
        }
        let (mut sites, mut port) = (Vec::new(), options.port);
        for name in &options.datacenters {
            let name = DatacenterName::parse(name.trim()).map_err(|error| invalid(format!("{name:?} {error}")))?;
            let root = root.join(SITES_DIR).join(name.as_str());
            sites.push(Self::new(options, name, root, port)?);
            port = if port == 0 {
                0
            } else {
                port.saturating_add(PORTS_PER_SITE)
            };
        }
        if options.port == 0 {
            choose_free_ports(&mut sites).map_err(ServerError::system("cannot find free ports"))?;
        }
        let all = Vec::from_iter(sites.iter().map(Self::as_remote));
        for (index, site) in sites.iter_mut().enumerate() {
            let others = [&all[..index], &all[index + 1..]].concat();
            for config in &mut site.configs {
                config.datacenters = DatacenterConfig::new(site.name.clone(), &others, false).map_err(invalid)?;
            }
        }
        Ok(sites)
    }

    fn new(options: &DevOptions, name: DatacenterName, root: PathBuf, port: u16) -> Result<Self, ServerError> {
        let mut configs = node_configs(&root, options.nodes, port)?;
        configs.retain(|config| !DataDir::is_removed(&config.data_dir));
        let ca = options.tls.then(|| enable_tls(&root, &mut configs)).transpose()?;
        Ok(Self {
            name,
            configs,
            root,
            ca,
        })
    }

    fn as_remote(&self) -> RemoteSettings {
        RemoteSettings {
            name: self.name.to_string(),
            endpoints: self.configs.iter().map(|config| config.client.listen.clone()).collect(),
            ca: self.ca.clone(),
            token_file: self.ca.as_ref().map(|_| self.root.join(TOKEN_FILE)),
            ..RemoteSettings::default()
        }
    }

    /// Takes the addresses of this datacenter's running nodes from `addresses`, and creates its token.
    pub(super) async fn describe(&self, addresses: impl Iterator<Item = &str>) -> Result<DevCluster, ServerError> {
        let (scheme, token_file) = match self.ca {
            Some(_) => ("https://", Some(create_token(&self.root, &self.configs[0]).await?)),
            None => ("", None),
        };
        Ok(DevCluster {
            endpoints: addresses
                .take(self.configs.len())
                .map(|address| format!("{scheme}{address}"))
                .collect(),
            ca: self.ca.clone(),
            token_file,
            protocols: Vec::new(),
            remotes: Vec::new(),
        })
    }
}

/// Chooses the client ports in advance, because the other datacenters must know them.
fn choose_free_ports(sites: &mut [Site]) -> std::io::Result<()> {
    // Keep all listeners open, so that no port is chosen twice.
    let mut listeners = Vec::new();
    for config in sites.iter_mut().flat_map(|site| &mut site.configs) {
        let listener = TcpListener::bind(&config.client.listen)?;
        config.client.listen = listener.local_addr()?.to_string();
        listeners.push(listener);
    }
    Ok(())
}
