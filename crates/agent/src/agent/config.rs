//! The settings of the agent: flags, environment variables and a TOML file, in order of precedence.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use roster_api::input::{
    address::{Address, Scheme, is_wildcard, normalize_host},
    text_file,
};
use serde::{Deserialize, Deserializer, de::Error as _};

use super::local::{CheckKind, CheckSpec, Registration, ServiceDefinition};
use crate::{
    allowed_hosts::AllowedHosts,
    health_check::{HealthCheck, ProbeSpec},
    model::{Namespace, NodeName},
    mount::{MountConfig, Mounts},
    wire::{config_file, field::address_violation, text::parse_duration, v1},
};

const CHECK_INTERVAL_DEFAULT: Duration = Duration::from_secs(5);
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Consul,
    Dns,
    Redis,
    Zookeeper,
}

impl Protocol {
    pub const ALL: [Self; 4] = [Self::Consul, Self::Dns, Self::Redis, Self::Zookeeper];

    /// Returns the name of the protocol's flag.
    pub fn name(self) -> &'static str {
        match self {
            Self::Consul => "consul",
            Self::Dns => "dns",
            Self::Redis => "redis",
            Self::Zookeeper => "zookeeper",
        }
    }

    fn default_port(self) -> u16 {
        match self {
            Self::Consul => 8500,
            Self::Dns => 8600,
            Self::Redis => 6379,
            Self::Zookeeper => 2181,
        }
    }
}

/// The settings as given by the user. Any field may be unset.
#[derive(Clone, Debug, Default, clap::Args, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct Settings {
    /// Serve Consul's HTTP API on this address, usually port 8500
    #[arg(long, value_name = "IP:PORT", value_parser = parse_listen_address)]
    #[serde(deserialize_with = "listen_address")]
    pub consul: Option<SocketAddr>,
    /// Serve DNS on this address, usually port 8600
    #[arg(long, value_name = "IP:PORT", value_parser = parse_listen_address)]
    #[serde(deserialize_with = "listen_address")]
    pub dns: Option<SocketAddr>,
    /// Serve the Redis protocol on this address, usually port 6379
    #[arg(long, value_name = "IP:PORT", value_parser = parse_listen_address)]
    #[serde(deserialize_with = "listen_address")]
    pub redis: Option<SocketAddr>,
    /// Serve the ZooKeeper protocol on this address, usually port 2181
    #[arg(long, value_name = "IP:PORT", value_parser = parse_listen_address)]
    #[serde(deserialize_with = "listen_address")]
    pub zookeeper: Option<SocketAddr>,
    /// Serve all four protocols, by default on 127.0.0.1 and their usual ports
    #[arg(long)]
    #[serde(deserialize_with = "config_file::boolean")]
    pub all: bool,
    /// This agent's name, which must be unique among the agents [default: the host name]
    #[arg(long)]
    pub name: Option<String>,
    /// Address for local services that don't specify an address [default: the local address used to reach the cluster]
    #[arg(long, value_name = "HOST")]
    pub address: Option<String>,
    /// Directory for persisting Consul registrations across restarts; created if missing
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Allow non-loopback addresses; traffic is neither encrypted nor authenticated
    #[arg(long, env = "ROSTER_INSECURE", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    #[serde(deserialize_with = "config_file::boolean")]
    pub insecure: Option<bool>,
    /// Host names that Consul clients may use to reach this agent, besides localhost and the agent's name
    #[arg(long, value_name = "HOST,…", value_delimiter = ',')]
    #[serde(deserialize_with = "config_file::list")]
    pub allowed_host: Vec<String>,
    /// Time for which DNS answers may be cached [default: 0s]
    #[arg(long, value_name = "DURATION")]
    #[serde(deserialize_with = "config_file::text")]
    pub dns_ttl: Option<String>,
    /// Answer DNS queries with SERVFAIL after this long without contact with the cluster [default: no limit]
    #[arg(long, value_name = "DURATION")]
    #[serde(deserialize_with = "config_file::text")]
    pub dns_max_age: Option<String>,
    /// Log level (error, warn, info or debug), or a filter such as info,roster::agent=debug
    #[arg(long, env = "ROSTER_LOG", value_name = "FILTER")]
    pub log: Option<String>,
    /// Log one JSON object per line
    #[arg(long, env = "ROSTER_LOG_JSON", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    #[serde(deserialize_with = "config_file::boolean")]
    pub log_json: Option<bool>,
    #[arg(skip)]
    pub mounts: Option<Vec<MountConfig>>,
    #[arg(skip)]
    pub services: Vec<ServiceSettings>,
}

/// A `[[services]]` table: a service that the agent registers and checks.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct ServiceSettings {
    name: String,
    id: Option<String>,
    address: Option<String>,
    port: Option<u16>,
    weight: Option<u32>,
    #[serde(default, deserialize_with = "config_file::list")]
    tags: Vec<String>,
    #[serde(default)]
    metadata: BTreeMap<String, String>,
    check: Option<String>,
    #[serde(default, deserialize_with = "config_file::text")]
    check_interval: Option<String>,
}

/// A validated configuration.
#[derive(Debug)]
pub struct Config {
    pub(super) listeners: Vec<(Protocol, SocketAddr)>,
    pub(super) name: String,
    /// The default address of local services.
    pub(super) address: String,
    /// The namespace of the services that are exposed to Consul clients.
    pub(super) namespace: Namespace,
    pub(super) data_dir: Option<PathBuf>,
    pub(super) allowed_hosts: AllowedHosts,
    pub(super) dns_ttl: Duration,
    pub(super) dns_max_age: Option<Duration>,
    #[doc(hidden)]
    pub mounts: Mounts,
    pub(super) services: Vec<Registration>,
}

impl Config {
    /// Returns an address for services, such as `0.0.0.0`, that other hosts can't connect to.
    pub(super) fn wildcard_address(&self) -> Option<&str> {
        let services = self.services.iter().map(|service| &service.definition.address);
        let mut addresses = services.chain([&self.address]).map(String::as_str);
        addresses.find(|address| is_wildcard(address))
    }
}

impl Settings {
    /// Fills in the missing settings from a TOML file.
    pub fn with_file(self, path: &Path) -> Result<Self, String> {
        let text = text_file::read(path).map_err(|error| error.to_string());
        let file = text.and_then(|text| config_file::parse::<Self>(&text));
        let file = file.map_err(|error| format!("--config {}: {error}", path.display()))?;
        Ok(Self {
            consul: self.consul.or(file.consul),
            dns: self.dns.or(file.dns),
            redis: self.redis.or(file.redis),
            zookeeper: self.zookeeper.or(file.zookeeper),
            all: self.all || file.all,
            name: self.name.or(file.name),
            address: self.address.or(file.address),
            data_dir: self.data_dir.or(file.data_dir),
            insecure: self.insecure.or(file.insecure),
            allowed_host: [self.allowed_host, file.allowed_host].concat(),
            dns_ttl: self.dns_ttl.or(file.dns_ttl),
            dns_max_age: self.dns_max_age.or(file.dns_max_age),
            log: self.log.or(file.log),
            log_json: self.log_json.or(file.log_json),
            mounts: file.mounts,
            services: file.services,
        })
    }

    /// Validates the settings and fills in defaults. `default_address` is used if `--address` isn't set.
    pub fn validate(self, namespace: Namespace, default_address: String) -> Result<Config, String> {
        let listeners = self.listeners()?;
        let host_name = || rustix::system::uname().nodename().to_string_lossy().into_owned();
        let name = self.name.unwrap_or_else(host_name);
        NodeName::parse(&name).map_err(|error| format!("--name: {name:?} {error}"))?;
        if name.parse::<u16>().is_ok() {
            return Err(format!(
                "--name: {name:?} would look like a port in instance ids: choose a non-numeric name"
            ));
        }
        let address = parse_service_address(&self.address.unwrap_or(default_address));
        let address = address.map_err(|reason| format!("--address: {reason}"))?;
        let duration = |flag: &str, text: Option<String>| {
            let duration = text.as_deref().map(parse_duration).transpose();
            duration.map_err(|error| format!("--{flag}: {error}"))
        };
        let services = self.services.into_iter().map(|service| {
            let name = service.name.clone();
            (service.into_registration(&address)).map_err(|error| format!("invalid service {name:?}: {error}"))
        });
        let allowed_hosts = AllowedHosts::parse(self.allowed_host.iter().chain([&name]));
        Ok(Config {
            listeners,
            services: services.collect::<Result<_, _>>()?,
            allowed_hosts: allowed_hosts.map_err(|error| format!("--allowed-host: {error}"))?,
            name,
            address,
            namespace,
            data_dir: self.data_dir,
            dns_ttl: duration("dns-ttl", self.dns_ttl)?.unwrap_or_default(),
            dns_max_age: duration("dns-max-age", self.dns_max_age)?,
            mounts: Mounts::new(self.mounts.unwrap_or_else(MountConfig::agent_defaults))?,
        })
    }

    /// Returns true if `--address` isn't set and the agent might have to register a service that has no address.
    pub fn needs_default_address(&self) -> bool {
        self.address.is_none() && (self.all || self.consul.is_some() || !self.services.is_empty())
    }

    fn listeners(&self) -> Result<Vec<(Protocol, SocketAddr)>, String> {
        let mut listeners = Vec::new();
        for (protocol, address) in Protocol::ALL
            .into_iter()
            .zip([self.consul, self.dns, self.redis, self.zookeeper])
        {
            let usual = self
                .all
                .then(|| SocketAddr::from(([127, 0, 0, 1], protocol.default_port())));
            let Some(address) = address.or(usual) else { continue };
            if self.insecure != Some(true) && !address.ip().to_canonical().is_loopback() {
                return Err(format!(
                    "--{}: {address} is not a loopback address, and traffic would be neither encrypted nor \
                     authenticated. Use 127.0.0.1, or allow this with --insecure",
                    protocol.name()
                ));
            }
            listeners.push((protocol, address));
        }
        if listeners.is_empty() && self.services.is_empty() {
            return Err("nothing to serve: pass --all, or one of --consul, --dns, --redis and --zookeeper".into());
        }
        Ok(listeners)
    }
}

/// Parses the address of a listener. Without a host, it stands for all interfaces.
fn parse_listen_address(text: &str) -> Result<SocketAddr, String> {
    // Only this parser knows the scope ids of IPv6.
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    let invalid = |reason: &str| format!("invalid address {text:?}: {reason}");
    let address = Address::parse(text).map_err(|error| invalid(&error.to_string()))?;
    if address.scheme == Some(Scheme::Https) {
        return Err(invalid("the agent doesn't serve TLS"));
    }
    let ip: Option<IpAddr> = match address.host {
        None => Some(Ipv4Addr::UNSPECIFIED.into()),
        Some("localhost") => Some(Ipv4Addr::LOCALHOST.into()),
        Some(host) => host.parse().ok(),
    };
    let address = ip.zip(address.port).map(SocketAddr::from);
    address.ok_or_else(|| invalid("expected IP:PORT"))
}

fn listen_address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<SocketAddr>, D::Error> {
    let text: String = config_file::text(deserializer)?;
    parse_listen_address(&text).map(Some).map_err(D::Error::custom)
}

/// Parses the address at which clients reach a local service.
fn parse_service_address(text: &str) -> Result<String, &'static str> {
    let host = normalize_host(text);
    address_violation(host).map_or_else(|| Ok(host.to_owned()), Err)
}

impl ServiceSettings {
    fn into_registration(self, default_address: &str) -> Result<Registration, String> {
        let id = self.id.unwrap_or_else(|| self.name.clone());
        let address = parse_service_address(self.address.as_deref().unwrap_or(default_address));
        let address = address.map_err(|reason| format!("address: {reason}"))?;
        let mut checks = Vec::new();
        if let Some(check) = self.check {
            let ports = Vec::from_iter(self.port.map(|number| v1::Port {
                number: number.into(),
                ..Default::default()
            }));
            let interval = self.check_interval.as_deref().map(parse_duration).transpose()?;
            let probe = check.parse::<ProbeSpec>()?.resolve(&address, &ports);
            let probe = probe.ok_or("the check needs a port")?;
            let check = HealthCheck::new(probe, interval.unwrap_or(CHECK_INTERVAL_DEFAULT), CHECK_TIMEOUT);
            checks.push(CheckSpec::new(format!("service:{id}"), CheckKind::Probe(check)));
        }
        let definition = ServiceDefinition {
            id,
            name: self.name,
            address,
            port: self.port,
            weight: self.weight,
            tags: self.tags,
            metadata: self.metadata,
        };
        Ok(Registration { definition, checks })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_accepts_the_values_of_flags() {
        let text = "name = 'a'\nconsul = 'http://localhost:8500/'\ndns = ':8600'\ninsecure = 1\n\
                    dns-ttl = 5\naddress = '[::1]'";
        let settings: Settings = config_file::parse(text).unwrap();
        let config = settings.validate(Namespace::default(), String::new()).unwrap();
        let listeners = Vec::from_iter(config.listeners.iter().map(|(_, address)| address.to_string()));
        assert_eq!(listeners, ["127.0.0.1:8500", "0.0.0.0:8600"]);
        assert_eq!(config.dns_ttl, Duration::from_secs(5));
        assert_eq!(config.address, "::1");
    }
}
