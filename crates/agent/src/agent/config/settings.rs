//! The settings of the agent: flags, environment variables and a TOML file, in order of precedence.

use std::{
    env,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    num::NonZeroUsize,
    path::{Path, PathBuf},
};

use roster_api::input::{
    address::{Address, Scheme},
    text_file,
};
use roster_client::Endpoints;
use serde::{Deserialize, Deserializer, de::Error as _};

use crate::{
    agent::{protocol::Protocol, service_settings::ServiceSettings},
    mount::MountConfig,
    wire::config_file,
};

/// The settings as given by the user. Any field may be unset.
#[derive(Clone, Debug, Default, clap::Args, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct Settings {
    /// Serve Consul's HTTP API on this address, usually port 8500
    #[arg(long, value_name = "IP:PORT", value_parser = parse_listen_address)]
    #[serde(deserialize_with = "listen_address")]
    pub consul: Option<SocketAddr>,
    /// Serve Consul's API with TLS on this address, usually port 8501; --consul then serves plain text
    #[arg(long, value_name = "IP:PORT", value_parser = parse_listen_address)]
    #[serde(deserialize_with = "listen_address")]
    pub consul_https: Option<SocketAddr>,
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
    /// Serve Eureka's REST API on this address, usually port 8761
    #[arg(long, value_name = "IP:PORT", value_parser = parse_listen_address)]
    #[serde(deserialize_with = "listen_address")]
    pub eureka: Option<SocketAddr>,
    /// Serve Consul, DNS, Redis and ZooKeeper, by default on 127.0.0.1 and their usual ports
    #[arg(long)]
    #[serde(deserialize_with = "config_file::boolean")]
    pub all: bool,
    /// Let Consul's clients use the cluster's keys, sessions and locks, and ZooKeeper's store nodes outside the mounts
    #[arg(long)]
    #[serde(deserialize_with = "config_file::boolean")]
    pub keys: bool,
    /// Accept ZooKeeper ACLs that only admit a node's creator, as Dubbo sends them, although every caller with a grant
    /// on the path keeps its access
    #[arg(long)]
    #[serde(deserialize_with = "config_file::boolean")]
    pub zookeeper_acls_as_grants: bool,
    /// This agent's name, which must be unique among the agents [default: the host name]
    #[arg(long)]
    pub name: Option<String>,
    /// Address for local services that don't specify an address [default: this host's address]
    #[arg(long, value_name = "HOST")]
    pub address: Option<String>,
    /// Directory for Consul's registrations [default: agent-PORT in $STATE_DIRECTORY, or in ~/.local/state/roster]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Register the services and checks in Consul's JSON and HCL files in this directory; SIGHUP reloads them
    #[arg(long, value_name = "DIR")]
    pub consul_config_dir: Option<PathBuf>,
    /// Take over the services and checks that clients have registered with the Consul agent that had this data_dir
    #[arg(long, value_name = "DIR")]
    pub consul_data_dir: Option<PathBuf>,
    /// Serve TLS on all TCP ports, with tls.crt and tls.key from this directory; they are reloaded when they change
    #[arg(long, value_name = "DIR")]
    pub client_tls: Option<PathBuf>,
    /// With --client-tls, also accept plain text on the same ports, for a migration
    #[arg(long)]
    #[serde(deserialize_with = "config_file::boolean")]
    pub tls_optional: bool,
    /// Access for callers without a token: write, read or none [default: the cluster's, or none with --client-tls]
    #[arg(long, value_name = "ROLE")]
    pub anonymous: Option<String>,
    /// Only show these services in DNS, which has no tokens: NAME or PREFIX*, optionally after NAMESPACE/; can be repeated
    #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
    #[serde(deserialize_with = "config_file::list")]
    pub dns_allow: Vec<String>,
    /// Let these services appear under a Eureka VIP other than their name; can be repeated
    #[arg(long, value_name = "VIP=PATTERN")]
    #[serde(deserialize_with = "config_file::list")]
    pub eureka_vip: Vec<String>,
    /// Directory with a CA that health checks trust (ca.crt), and a certificate that they present (tls.crt, tls.key)
    #[arg(long, value_name = "DIR")]
    pub check_tls: Option<PathBuf>,
    /// Allow non-loopback addresses without --client-tls; traffic is not encrypted
    #[arg(long, env = "ROSTER_INSECURE", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    #[serde(deserialize_with = "config_file::boolean")]
    pub insecure: Option<bool>,
    /// Host names that Consul and Eureka clients may use, besides localhost, consul, eureka and the agent's name
    #[arg(long, value_name = "HOST,…", value_delimiter = ',')]
    #[serde(deserialize_with = "config_file::list")]
    pub allowed_host: Vec<String>,
    /// Name of the datacenter in Consul's API and in DNS, if the nodes have none [default: that of the nodes]
    #[arg(long, value_name = "NAME")]
    pub datacenter: Option<String>,
    /// Only load and serve these services: NAME or PREFIX*, optionally after NAMESPACE/ [default: *]
    #[arg(long, value_name = "PATTERN")]
    pub import: Option<String>,
    /// Don't load or serve the services of other datacenters
    #[arg(long)]
    #[serde(deserialize_with = "config_file::boolean")]
    pub no_remotes: bool,
    /// Never fail over to members that aren't in --endpoints, for example to stay on replicas
    #[arg(long)]
    #[serde(deserialize_with = "config_file::boolean")]
    pub only_endpoints: bool,
    /// Metadata of this agent's node in Consul's API; can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    #[serde(deserialize_with = "config_file::list")]
    pub node_meta: Vec<String>,
    /// Put the Consul services of all callers on this agent's node, instead of on one node for each address
    #[arg(long)]
    #[serde(deserialize_with = "config_file::boolean")]
    pub shared_node: bool,
    /// Let Consul clients on this host register checks that run any program as the agent's user
    #[arg(long)]
    #[serde(deserialize_with = "config_file::boolean")]
    pub enable_script_checks: bool,
    /// Time for which DNS answers may be cached [default: 0s]
    #[arg(long, value_name = "DURATION")]
    #[serde(deserialize_with = "config_file::text")]
    pub dns_ttl: Option<String>,
    /// Answer DNS queries with SERVFAIL after this long without contact with the cluster [default: no limit]
    #[arg(long, value_name = "DURATION")]
    #[serde(deserialize_with = "config_file::text")]
    pub dns_max_age: Option<String>,
    /// Maximum number of client connections for each protocol [default: 4096]
    #[arg(long, value_name = "NUMBER")]
    pub max_connections: Option<NonZeroUsize>,
    /// Log level (error, warn, info or debug), or a filter such as info,roster::agent=debug
    #[arg(long, env = "ROSTER_LOG", value_name = "FILTER")]
    pub log: Option<String>,
    /// Log one JSON object per line
    #[arg(long, env = "ROSTER_LOG_JSON", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    #[serde(deserialize_with = "config_file::boolean")]
    pub log_json: Option<bool>,
    /// The cluster's endpoints, if `data_dir` is the default.
    #[arg(skip)]
    #[serde(skip)]
    pub default_dir_endpoints: Option<Vec<String>>,
    #[arg(skip)]
    pub mounts: Option<Vec<MountConfig>>,
    #[arg(skip)]
    pub services: Vec<ServiceSettings>,
}

impl Settings {
    /// Gives an agent that accepts Consul's registrations a directory for them. Clients know an agent by its port, which
    /// also tells the agents of one host apart.
    pub fn with_default_data_dir(mut self, endpoints: &Endpoints) -> Result<Self, String> {
        let usual = self.all.then(|| Protocol::Consul.default_port());
        let port_of = |address: Option<SocketAddr>| address.map(|it| it.port());
        let port = port_of(self.consul).or(usual).or(port_of(self.consul_https));
        if let Some(port) = port.filter(|_| self.data_dir.is_none()) {
            let parent =
                state_directory().ok_or("there is no home directory for Consul's registrations: pass --data-dir")?;
            self.data_dir = Some(parent.join(format!("agent-{port}")));
            self.default_dir_endpoints = Some(
                endpoints
                    .as_slice()
                    .iter()
                    .map(|it| format!("{}:{}", it.host(), it.port()))
                    .collect(),
            );
        }
        Ok(self)
    }

    /// Fills in the missing settings from a TOML file.
    pub fn with_file(self, path: &Path) -> Result<Self, String> {
        let text = text_file::read(path).map_err(|error| error.to_string());
        let file = text.and_then(|text| config_file::parse::<Self>(&text));
        let file = file.map_err(|error| format!("--config {}: {error}", path.display()))?;
        Ok(Self {
            consul: self.consul.or(file.consul),
            consul_https: self.consul_https.or(file.consul_https),
            dns: self.dns.or(file.dns),
            redis: self.redis.or(file.redis),
            zookeeper: self.zookeeper.or(file.zookeeper),
            eureka: self.eureka.or(file.eureka),
            all: self.all || file.all,
            keys: self.keys || file.keys,
            zookeeper_acls_as_grants: self.zookeeper_acls_as_grants || file.zookeeper_acls_as_grants,
            name: self.name.or(file.name),
            address: self.address.or(file.address),
            data_dir: self.data_dir.or(file.data_dir),
            default_dir_endpoints: None,
            consul_config_dir: self.consul_config_dir.or(file.consul_config_dir),
            consul_data_dir: self.consul_data_dir.or(file.consul_data_dir),
            client_tls: self.client_tls.or(file.client_tls),
            tls_optional: self.tls_optional || file.tls_optional,
            anonymous: self.anonymous.or(file.anonymous),
            dns_allow: [self.dns_allow, file.dns_allow].concat(),
            eureka_vip: [self.eureka_vip, file.eureka_vip].concat(),
            check_tls: self.check_tls.or(file.check_tls),
            insecure: self.insecure.or(file.insecure),
            allowed_host: [self.allowed_host, file.allowed_host].concat(),
            datacenter: self.datacenter.or(file.datacenter),
            import: self.import.or(file.import),
            no_remotes: self.no_remotes || file.no_remotes,
            only_endpoints: self.only_endpoints || file.only_endpoints,
            node_meta: [file.node_meta, self.node_meta].concat(),
            shared_node: self.shared_node || file.shared_node,
            enable_script_checks: self.enable_script_checks || file.enable_script_checks,
            dns_ttl: self.dns_ttl.or(file.dns_ttl),
            dns_max_age: self.dns_max_age.or(file.dns_max_age),
            max_connections: self.max_connections.or(file.max_connections),
            log: self.log.or(file.log),
            log_json: self.log_json.or(file.log_json),
            mounts: file.mounts,
            services: file.services,
        })
    }
}

fn state_directory() -> Option<PathBuf> {
    let variable = |name| {
        env::split_paths(&env::var_os(name)?)
            .next()
            .filter(|it| it.is_absolute())
    };
    let of_user = || variable("XDG_STATE_HOME").or_else(|| Some(env::home_dir()?.join(".local/state")));
    variable("STATE_DIRECTORY").or_else(|| Some(of_user()?.join("roster")))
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
        return Err(invalid("leave out https://, and turn on TLS with --client-tls"));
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
