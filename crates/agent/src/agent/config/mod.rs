//! Validates the settings of the agent.

mod settings;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use roster_api::input::address::is_wildcard;

pub use self::settings::Settings;
use super::{
    consul_model::{Identity, Node, Registration},
    import::Import,
    policy::Policy,
    protocol::Protocol,
    service_settings::{ServiceSettings, parse_service_address},
};
use crate::{
    allowed_hosts::AllowedHosts,
    model::{Namespace, NodeName, ServicePattern, Text},
    mount::{MountConfig, Mounts},
    wire::text::parse_duration,
};

/// The usual host names of a Consul agent. Nobody can register them in the public DNS, which DNS rebinding would need.
const CONSUL_HOSTS: [&str; 2] = ["consul", "consul.service.consul"];
/// The usual host names of a Eureka server, which aren't in the public DNS either.
const EUREKA_HOSTS: [&str; 2] = ["eureka", "eureka-server"];
const DNS_LABEL_MAX_BYTES: usize = 63;
/// The maximum size of `--node-meta`, which is copied into the record of each local service.
const NODE_META_MAX_BYTES: usize = 4 << 10;

/// A validated configuration.
#[derive(Debug)]
pub struct Config {
    pub(super) listeners: Vec<(Protocol, SocketAddr)>,
    pub(super) name: String,
    /// True if clients may use the stored keys.
    pub(super) keys: bool,
    /// Set if the node's address, which is the default for local services, follows the host.
    pub(super) detected_address: Option<IpAddr>,
    /// The configured services that have no address of their own.
    pub(super) services_at_node: Vec<ServiceSettings>,
    /// The namespace of the services that are exposed to Consul clients.
    pub(super) namespace: Namespace,
    pub(super) data_dir: Option<PathBuf>,
    pub(super) default_dir_endpoints: Option<Vec<String>>,
    pub(super) consul_config_dir: Option<PathBuf>,
    pub(super) consul_data_dir: Option<PathBuf>,
    /// True if the agent can have services of its own, and so is a node in Consul's catalog.
    pub(super) has_own_node: bool,
    pub(super) zookeeper_acls_as_grants: bool,
    pub(super) client_tls: Option<PathBuf>,
    pub(super) tls_optional: bool,
    /// The index of the listener that serves Consul's API in plain text, beside one with TLS.
    pub(super) plain_consul: Option<usize>,
    pub(super) check_tls: Option<PathBuf>,
    pub(super) policy: Policy,
    pub(super) allowed_hosts: AllowedHosts,
    pub(super) identity: Arc<Identity>,
    pub(super) datacenter: Option<Text>,
    pub(super) import: Import,
    pub(super) no_remotes: bool,
    pub(super) only_endpoints: bool,
    pub(super) shared_node: bool,
    pub(super) max_connections: Option<usize>,
    pub(super) enable_script_checks: bool,
    pub(super) dns_ttl: Duration,
    pub(super) dns_max_age: Option<Duration>,
    pub mounts: Mounts,
    pub(super) services: Vec<Registration>,
}

impl Config {
    /// Says that the default address was detected, so that the agent replaces it if the host loses it.
    #[must_use]
    pub fn with_detected_address(self, address: IpAddr) -> Self {
        Self {
            detected_address: Some(address),
            ..self
        }
    }

    pub(super) fn serves(&self, protocol: Protocol) -> bool {
        self.listeners.iter().any(|(own, _)| *own == protocol)
    }

    /// Returns each protocol once, even if it has two ports.
    pub(super) fn protocols(&self) -> impl Iterator<Item = Protocol> + Clone {
        Protocol::ALL.into_iter().filter(|protocol| self.serves(*protocol))
    }

    pub(super) fn serves_consul_or_dns(&self) -> bool {
        self.serves(Protocol::Consul) || self.serves(Protocol::Dns)
    }
}

impl Settings {
    /// Validates the settings and fills in defaults. `default_address` is used if `--address` isn't set.
    pub fn validate(mut self, namespace: Namespace, default_address: String) -> Result<Config, String> {
        if self.consul_https.is_some() && self.client_tls.is_none() {
            return Err("--consul-https: needs --client-tls".into());
        }
        if self.consul.is_none() && !self.all {
            self.consul = self.consul_https.take();
        }
        let listeners = self.listeners()?;
        let first_consul = listeners.iter().position(|(protocol, _)| *protocol == Protocol::Consul);
        let plain_consul = self.consul_https.and(first_consul);
        let policy = self.policy()?;
        self.reject_ineffective()?;
        let has_own_node = first_consul.is_some() || self.has_services();
        let without_address = self.services.iter().filter(|service| service.address().is_none());
        let services_at_node = without_address.cloned().collect();
        if self.keys && !self.all && self.consul.is_none() && self.zookeeper.is_none() {
            return Err("--keys: only Consul and ZooKeeper use keys: add --consul, --zookeeper or --all".into());
        }
        let name = parse_name(self.name)?;
        let address = parse_service_address(&self.address.filter(|it| !is_wildcard(it)).unwrap_or(default_address));
        let address = address.map_err(|reason| format!("--address: {reason}"))?;
        let duration = |flag: &str, text: Option<String>| {
            let duration = text.as_deref().map(parse_duration).transpose();
            duration.map_err(|error| format!("--{flag}: {error}"))
        };
        let services = self.services.into_iter().map(|service| {
            let name = service.name.clone();
            (service.into_registration(&address)).map_err(|error| format!("invalid service {name:?}: {error}"))
        });
        let allowed_hosts = self.allowed_host.iter().chain([&name]).map(String::as_str);
        let allowed_hosts = AllowedHosts::parse(allowed_hosts.chain(CONSUL_HOSTS).chain(EUREKA_HOSTS));
        let node = Node {
            name: name.clone(),
            address: address.clone(),
            metadata: parse_node_meta(&self.node_meta)?,
            ..Node::default()
        };
        let node = node.with_details();
        let import = ServicePattern::parse(self.import.as_deref().unwrap_or("*"));
        Ok(Config {
            identity: Arc::new(Identity::new(&namespace, &node)),
            datacenter: self.datacenter.as_deref().map(parse_datacenter).transpose()?,
            import: Import(import.map_err(|error| format!("--import: the pattern {error}"))?),
            no_remotes: self.no_remotes,
            only_endpoints: self.only_endpoints,
            shared_node: self.shared_node,
            max_connections: self.max_connections.map(usize::from),
            enable_script_checks: self.enable_script_checks,
            listeners,
            services: services.collect::<Result<_, _>>()?,
            allowed_hosts: allowed_hosts.map_err(|error| format!("--allowed-host: {error}"))?,
            name,
            detected_address: None,
            services_at_node,
            namespace,
            data_dir: self.data_dir,
            default_dir_endpoints: self.default_dir_endpoints,
            consul_config_dir: self.consul_config_dir,
            consul_data_dir: self.consul_data_dir,
            has_own_node,
            client_tls: self.client_tls,
            tls_optional: self.tls_optional,
            plain_consul,
            check_tls: self.check_tls,
            policy,
            keys: self.keys,
            zookeeper_acls_as_grants: self.zookeeper_acls_as_grants,
            dns_ttl: duration("dns-ttl", self.dns_ttl)?.unwrap_or_default(),
            dns_max_age: duration("dns-max-age", self.dns_max_age)?,
            mounts: Mounts::new(self.mounts.unwrap_or_else(MountConfig::agent_defaults))?,
        })
    }

    /// Returns true if `--address` isn't set and the agent needs an address for its node or its services.
    pub fn needs_default_address(&self) -> bool {
        let listeners = [self.consul, self.consul_https, self.dns];
        self.address.as_deref().is_none_or(is_wildcard)
            && (self.all || listeners.iter().any(Option::is_some) || self.has_services())
    }

    fn has_services(&self) -> bool {
        !self.services.is_empty() || self.consul_config_dir.is_some() || self.consul_data_dir.is_some()
    }

    fn reject_ineffective(&self) -> Result<(), String> {
        let flags = [
            (self.dns_ttl.is_some(), self.dns, "--dns-ttl needs --dns"),
            (self.dns_max_age.is_some(), self.dns, "--dns-max-age needs --dns"),
            (self.shared_node, self.consul, "--shared-node needs --consul"),
        ];
        let flags = flags
            .into_iter()
            .filter(|(is_set, listener, _)| *is_set && listener.is_none() && !self.all);
        let services = self
            .services
            .iter()
            .filter(|it| it.check_interval.is_some() && it.check.is_none());
        let services = services.map(|it| format!("service {}: check-interval needs a check", it.name));
        let reasons = Vec::from_iter(flags.map(|(_, _, reason)| String::from(reason)).chain(services));
        if reasons.is_empty() {
            Ok(())
        } else {
            Err(reasons.join("; "))
        }
    }

    fn policy(&self) -> Result<Policy, String> {
        let default = self.client_tls.is_some().then_some("none");
        let anonymous = self.anonymous.as_deref().or(default);
        let policy = Policy::parse(anonymous, &self.dns_allow, &self.eureka_vip)?;
        let serves_dns = self.all || self.dns.is_some();
        let conflict = if self.tls_optional && self.client_tls.is_none() {
            "--tls-optional: needs --client-tls"
        } else if serves_dns && policy.always_requires_token() && self.dns_allow.is_empty() {
            "--dns: DNS has no tokens, and callers without one may read nothing: name the services that it may show \
             with --dns-allow PATTERN"
        } else if !serves_dns && !self.dns_allow.is_empty() {
            "--dns-allow: needs --dns or --all"
        } else if self.eureka.is_none() && !self.eureka_vip.is_empty() {
            "--eureka-vip: needs --eureka"
        } else if self.consul_data_dir.is_some() && self.data_dir.is_none() {
            "--consul-data-dir: needs --data-dir, or each start would bring back the services that have left"
        } else if self.zookeeper_acls_as_grants && !self.all && self.zookeeper.is_none() {
            "--zookeeper-acls-as-grants: needs --zookeeper or --all"
        } else {
            return Ok(policy);
        };
        Err(conflict.into())
    }

    fn listeners(&self) -> Result<Vec<(Protocol, SocketAddr)>, String> {
        let mut listeners = Vec::new();
        let addresses = [self.consul, self.dns, self.redis, self.zookeeper, self.eureka];
        for (protocol, address) in Protocol::ALL.into_iter().zip(addresses) {
            let is_implied = self.all && protocol != Protocol::Eureka;
            let usual = is_implied.then(|| SocketAddr::from(([127, 0, 0, 1], protocol.default_port())));
            let Some(address) = address.or(usual) else { continue };
            let needs_tls = self.insecure != Some(true) && !address.ip().to_canonical().is_loopback();
            if needs_tls && protocol == Protocol::Consul && self.consul_https.is_some() {
                return Err(format!(
                    "--consul: {address} is not a loopback address, and beside --consul-https it serves plain text. \
                     Use 127.0.0.1, or allow this with --insecure"
                ));
            }
            if needs_tls && self.client_tls.is_none() {
                return Err(format!(
                    "--{}: {address} is not a loopback address, and traffic would be neither encrypted nor \
                     authenticated. Use 127.0.0.1 or --client-tls, or allow this with --insecure",
                    protocol.name()
                ));
            }
            listeners.push((protocol, address));
        }
        listeners.extend(self.consul_https.map(|address| (Protocol::Consul, address)));
        check_distinct(&listeners)?;
        if listeners.is_empty() && !self.has_services() {
            return Err(
                "nothing to serve: pass --all, or one of --consul, --dns, --redis, --zookeeper and --eureka".into(),
            );
        }
        Ok(listeners)
    }
}

fn check_distinct(listeners: &[(Protocol, SocketAddr)]) -> Result<(), String> {
    let covers = |a: SocketAddr, b: SocketAddr| a == b || (a.ip().is_unspecified() && a.is_ipv4() == b.is_ipv4());
    for (index, &(_, a)) in listeners.iter().enumerate().filter(|(_, (_, it))| it.port() != 0) {
        let mut earlier = listeners[..index].iter().map(|(_, address)| *address);
        if let Some(b) = earlier.find(|&b| a.port() == b.port() && (covers(a, b) || covers(b, a))) {
            return Err(format!("{b} and {a} overlap: each protocol needs a port of its own"));
        }
    }
    Ok(())
}

fn parse_name(name: Option<String>) -> Result<String, String> {
    let host_name = || rustix::system::uname().nodename().to_string_lossy().into_owned();
    let name = name.unwrap_or_else(host_name);
    NodeName::parse(&name).map_err(|error| format!("--name: {name:?} {error}"))?;
    if name.parse::<u16>().is_ok() {
        return Err(format!(
            "--name: {name:?} would look like a port in instance ids: choose a non-numeric name"
        ));
    }
    Ok(name)
}

fn parse_datacenter(text: &str) -> Result<Text, String> {
    let name = text.to_ascii_lowercase();
    let is_label = (1..=DNS_LABEL_MAX_BYTES).contains(&name.len())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'));
    if !is_label || ["service", "node", "addr"].contains(&name.as_str()) {
        return Err(format!(
            "--datacenter: invalid name {text:?}: expected a DNS label other than service, node and addr"
        ));
    }
    Ok(name.into())
}

/// Parses `KEY=VALUE`, or Consul's `KEY:VALUE`.
fn parse_node_meta(entries: &[String]) -> Result<BTreeMap<String, String>, String> {
    if entries.iter().map(String::len).sum::<usize>() > NODE_META_MAX_BYTES {
        return Err(format!("--node-meta: at most {NODE_META_MAX_BYTES} bytes are allowed"));
    }
    let parse = |entry: &String| match entry.split_once(['=', ':']) {
        Some((key, value)) if !key.is_empty() => Ok((key.into(), value.into())),
        _ => Err(format!("--node-meta: invalid entry {entry:?}: expected KEY=VALUE")),
    };
    entries.iter().map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::config_file;

    #[test]
    fn file_accepts_the_values_of_flags() {
        let text = "name = 'a'\nconsul = 'http://localhost:8500/'\ndns = ':8600'\ninsecure = 1\n\
                    dns-ttl = 5\naddress = '[::1]'";
        let settings: Settings = config_file::parse(text).unwrap();
        let config = settings.validate(Namespace::default(), String::new()).unwrap();
        let listeners = Vec::from_iter(config.listeners.iter().map(|(_, address)| address.to_string()));
        assert_eq!(listeners, ["127.0.0.1:8500", "0.0.0.0:8600"]);
        assert_eq!(config.dns_ttl, Duration::from_secs(5));
        assert_eq!(config.identity.node().address, "::1");
    }
}
