//! Node configuration, validated before any data file or socket is opened.
//!
//! Each setting has three sources, in order of precedence: a `--kebab-case` flag, a `ROSTER_UPPER_CASE` environment
//! variable and a `kebab-case` key in the TOML file. [`Settings`] holds the merged raw values, and [`Config`] the
//! validated result.

mod address;
mod capacity;
mod datacenters;
mod first_start;
mod portable;

use std::{
    net::{IpAddr, SocketAddr},
    num::NonZeroUsize,
    ops::RangeInclusive,
    path::PathBuf,
    time::Duration,
};

use roster_api::{
    input::{address::normalize_host, text_file},
    time::parse_duration_with_unit,
};
use serde::Deserialize;

use self::address::{Schemes, is_unspecified};
use self::capacity::Capacity;
pub(crate) use self::datacenters::RemoteConfig;
pub use self::datacenters::{DatacenterConfig, RemoteSettings};
use crate::{
    allowed_hosts::AllowedHosts,
    model::{
        MemberRole, NodeName,
        datacenter::DatacenterName,
        limits::{HISTORY_MAX_CHANGES, MEMBERS_MAX, VOTERS_MAX},
    },
    mount::{MountConfig, Mounts},
    raft::{LOG_KEPT_ENTRIES, SNAPSHOT_AFTER_BYTES, Timings},
    transport::TlsConfig,
    wire::{config_file, text::parse_duration},
};

const CLIENT_ADDR_DEFAULT: &str = "127.0.0.1:7400";
const PEER_ADDR_DEFAULT: &str = "127.0.0.1:7500";
/// The minimum value of `--snapshot-after-bytes` and `--log-kept-entries`. Lower values would cause needless disk I/O.
const COMPACTION_SETTING_MIN: u64 = 100;
/// The time that a node on another machine needs to give up a dead connection and make its first call on a new one.
const RECONNECT_TIME: Duration = Duration::from_secs(3);
const STATE_CHECK_INTERVAL_DEFAULT: Duration = Duration::from_secs(3_600);
const STATE_CHECK_INTERVAL_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(30 * 24 * 3_600);
const HISTORY_CHANGES_RANGE: RangeInclusive<usize> = 1_000..=HISTORY_MAX_CHANGES;
const THREADS_RANGE: RangeInclusive<usize> = 1..=1_024;

/// The settings as given by the user. Any field may be unset.
#[derive(Clone, Debug, Default, clap::Args, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct Settings {
    /// This node's name, which must be unique in the cluster
    #[arg(long, env = "ROSTER_NAME")]
    pub name: Option<String>,
    /// Name of this cluster's datacenter; the --config file lists the others [default: dc1]
    #[arg(long, env = "ROSTER_DATACENTER", value_name = "NAME")]
    pub datacenter: Option<String>,
    /// Directory for the log and the snapshots; created if missing
    #[arg(long, env = "ROSTER_DATA_DIR", value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Address to listen on for clients; repeat it for more ports, such as etcd's 2379 [default: 127.0.0.1:7400]
    #[arg(long, env = "ROSTER_CLIENT_ADDR", value_name = "HOST:PORT", value_delimiter = ',')]
    #[serde(deserialize_with = "config_file::list")]
    pub client_addr: Option<Vec<String>>,
    /// Address to listen on for peer traffic [default: 127.0.0.1:7500]
    #[arg(long, env = "ROSTER_PEER_ADDR", value_name = "HOST:PORT")]
    #[serde(deserialize_with = "config_file::text")]
    pub peer_addr: Option<String>,
    /// Address that clients connect to, if it differs from --client-addr (required with 0.0.0.0)
    #[arg(long, env = "ROSTER_CLIENT_ADVERTISE_ADDR", value_name = "HOST:PORT")]
    pub client_advertise_addr: Option<String>,
    /// Address that the other nodes connect to, if it differs from --peer-addr (required with 0.0.0.0)
    #[arg(long, env = "ROSTER_PEER_ADVERTISE_ADDR", value_name = "HOST:PORT")]
    pub peer_advertise_addr: Option<String>,
    /// Names and peer addresses of all initial nodes, in the same order on every node; ignored once the node has data
    #[arg(long, env = "ROSTER_INITIAL_CLUSTER", value_name = "NAME=HOST:PORT,…")]
    #[serde(deserialize_with = "config_file::joined_list")]
    pub initial_cluster: Option<String>,
    /// Peer addresses of running nodes; a node without data joins their cluster, also after it has lost its disk
    #[arg(long, env = "ROSTER_JOIN", value_name = "HOST:PORT,…")]
    #[serde(deserialize_with = "config_file::joined_list")]
    pub join: Option<String>,
    /// Role of a joining node: a `voter` once it has caught up, or a `replica` that never votes; without
    /// it, the node votes after `roster cluster promote`, or if it replaces a voter
    #[arg(long, env = "ROSTER_ROLE", value_name = "ROLE")]
    pub role: Option<String>,
    /// Backup to restore into a new cluster; the first node of --initial-cluster loads it; other data stops the start
    #[arg(long, env = "ROSTER_RESTORE", value_name = "FILE")]
    pub restore: Option<PathBuf>,
    /// Use TLS on both ports, with tls.crt, tls.key and ca.crt from this directory; see `roster cert`
    #[arg(long, env = "ROSTER_TLS", value_name = "DIR")]
    pub tls: Option<PathBuf>,
    /// Only accept nodes whose certificate lists exactly this DNS name; required unless `roster cert` made the CA
    #[arg(long, env = "ROSTER_PEER_NAME", value_name = "NAME", value_delimiter = ',')]
    #[serde(deserialize_with = "config_file::list")]
    pub peer_name: Option<Vec<String>>,
    /// Directory with a separate tls.crt and tls.key for the client port
    #[arg(long, env = "ROSTER_CLIENT_TLS", value_name = "DIR")]
    pub client_tls: Option<PathBuf>,
    /// Accept client certificates from the CAs in this file; each stands for the token with its common name
    #[arg(long, env = "ROSTER_CLIENT_CA", value_name = "FILE")]
    pub client_ca: Option<PathBuf>,
    /// Also allow plain text on both ports while migrating a running cluster to TLS; keep --insecure set until done
    #[arg(long, env = "ROSTER_TLS_OPTIONAL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    #[serde(deserialize_with = "config_file::boolean")]
    pub tls_optional: Option<bool>,
    /// Allow non-loopback addresses without TLS, or while callers without a token are admins by default
    #[arg(long, env = "ROSTER_INSECURE", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    #[serde(deserialize_with = "config_file::boolean")]
    pub insecure: Option<bool>,
    /// Host names under which browsers and HTTP clients may reach this node, besides localhost and the client addresses
    #[arg(long, env = "ROSTER_ALLOWED_HOST", value_name = "HOST,…", value_delimiter = ',')]
    #[serde(deserialize_with = "config_file::list")]
    pub allowed_host: Option<Vec<String>>,
    /// Maximum client connections, by default one for each 128 KiB of memory, and at least 20000
    #[arg(long, env = "ROSTER_CLIENT_CONNECTIONS", value_name = "COUNT")]
    pub client_connections: Option<usize>,
    /// Maximum watches, by default one for each 32 KiB of memory, and at least 50000
    #[arg(long, env = "ROSTER_WATCHES", value_name = "COUNT")]
    pub watches: Option<usize>,
    /// Maximum client connections per remote address, by default a quarter of the total limit; raise it for proxies
    #[arg(long, env = "ROSTER_CONNECTIONS_PER_ADDRESS", value_name = "COUNT")]
    pub connections_per_address: Option<NonZeroUsize>,
    /// Number of threads that serve clients; by default one for each CPU, less the one or two that Raft uses
    #[arg(long, env = "ROSTER_THREADS", value_name = "COUNT")]
    pub threads: Option<usize>,
    /// Interval between the leader's heartbeats [default: 100ms]
    #[arg(long, env = "ROSTER_HEARTBEAT", value_name = "DURATION")]
    #[serde(deserialize_with = "config_file::text")]
    pub heartbeat: Option<String>,
    /// Minimum election timeout. It starts when the leader has been silent for --election-max [default: 300ms]
    #[arg(long, env = "ROSTER_ELECTION_MIN", value_name = "DURATION")]
    #[serde(deserialize_with = "config_file::text")]
    pub election_min: Option<String>,
    /// Maximum election timeout, and how long followers trust a silent leader [default: 450ms]
    #[arg(long, env = "ROSTER_ELECTION_MAX", value_name = "DURATION")]
    #[serde(deserialize_with = "config_file::text")]
    pub election_max: Option<String>,
    /// Log growth that triggers a snapshot; raised to the last snapshot's size if that is larger [default: 8388608]
    #[arg(long, env = "ROSTER_SNAPSHOT_AFTER_BYTES", value_name = "BYTES")]
    pub snapshot_after_bytes: Option<u64>,
    /// Number of log entries to retain after a snapshot, so that slow followers can catch up [default: 100000]
    #[arg(long, env = "ROSTER_LOG_KEPT_ENTRIES", value_name = "NUMBER")]
    pub log_kept_entries: Option<u64>,
    /// Number of changes to keep in memory for watches that resume, of instances and of keys each [default: 100000]
    #[arg(long, env = "ROSTER_HISTORY_CHANGES", value_name = "NUMBER")]
    pub history_changes: Option<usize>,
    /// Interval at which the leader checks that all members have the same state [default: 1h]
    #[arg(long, env = "ROSTER_STATE_CHECK_INTERVAL", value_name = "DURATION")]
    #[serde(deserialize_with = "config_file::text")]
    pub state_check_interval: Option<String>,
    /// After SIGTERM, keep serving while another voter is down, unless the whole cluster is being stopped
    #[arg(long, env = "ROSTER_STOP_WAITS_FOR_VOTERS", num_args = 0..=1, default_missing_value = "true")]
    #[arg(require_equals = true)]
    #[serde(deserialize_with = "config_file::boolean")]
    pub stop_waits_for_voters: Option<bool>,
    /// Log level (error, warn, info or debug), or a filter such as info,roster::raft=debug
    #[arg(long, env = "ROSTER_LOG", value_name = "FILTER")]
    pub log: Option<String>,
    /// Log one JSON object per line
    #[arg(long, env = "ROSTER_LOG_JSON", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    #[serde(deserialize_with = "config_file::boolean")]
    pub log_json: Option<bool>,
    /// True if the configuration file's paths are relative to its own directory.
    #[arg(skip)]
    #[serde(deserialize_with = "config_file::boolean")]
    pub portable: bool,
    /// The `[[mounts]]` tables in the configuration file.
    #[arg(skip)]
    pub mounts: Option<Vec<MountConfig>>,
    /// The `[[remote]]` tables in the configuration file.
    #[arg(skip)]
    pub remote: Option<Vec<RemoteSettings>>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("--{setting}: {reason}")]
pub struct ConfigError {
    /// The name of the flag, without the leading dashes.
    pub setting: &'static str,
    /// The reason why the value is invalid, and how to fix it.
    pub reason: String,
}

impl ConfigError {
    pub(crate) fn new(setting: &'static str, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        Self { setting, reason }
    }
}

fn invalid<T>(setting: &'static str, reason: impl Into<String>) -> Result<T, ConfigError> {
    Err(ConfigError::new(setting, reason))
}

/// The addresses of the client port or the peer port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortConfig {
    /// The name of the flag that sets `listen`. Used in error messages.
    pub setting: &'static str,
    /// The address to listen on, as `host:port`.
    pub listen: String,
    /// The address to advertise. Defaults to the bound address.
    pub advertise: Option<String>,
}

/// A validated configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    pub name: NodeName,
    pub data_dir: PathBuf,
    pub client: PortConfig,
    /// Additional ports that serve the same services as `client`. These ports aren't advertised.
    pub extra_client_ports: Vec<PortConfig>,
    pub peer: PortConfig,
    /// The names and peer addresses of the initial nodes. Without `join`, an empty list means a single-node cluster.
    pub initial_cluster: Vec<(NodeName, String)>,
    /// The peer addresses of nodes in an existing cluster. This node joins that cluster if it starts without data.
    pub join: Vec<String>,
    pub role: Option<MemberRole>,
    /// The time for which the initial nodes listen for calls from an existing cluster before they form a new one.
    pub bootstrap_delay: Duration,
    /// The backup that a new cluster starts from.
    pub restore: Option<PathBuf>,
    pub tls: Option<TlsConfig>,
    /// The DNS names of which a node's certificate must list one. If there are none, its names are ignored.
    pub(crate) peer_names: Vec<String>,
    /// The file with the CAs of client certificates.
    pub client_ca: Option<PathBuf>,
    /// True if the node may listen on addresses other than loopback.
    pub allows_remote: bool,
    pub allowed_hosts: AllowedHosts,
    pub(crate) capacity: Capacity,
    pub connections_per_address: Option<usize>,
    /// The number of threads that serve clients, or `None` to derive it from the number of CPUs.
    pub(crate) threads: Option<usize>,
    pub mounts: Mounts,
    pub datacenters: DatacenterConfig,
    pub timings: Timings,
    /// The number of bytes by which the Raft log must grow to trigger a snapshot. If the last snapshot is larger than
    /// this, the snapshot's size is used as the threshold instead.
    pub snapshot_after_bytes: u64,
    /// The number of entries to keep when the log is compacted, so that slow followers can catch up.
    pub log_kept_entries: u64,
    /// The number of changes in the history of instances, and in that of stored keys.
    pub(crate) history_changes: usize,
    /// The interval at which the leader compares the hashes of all members' states.
    pub state_check_interval: Duration,
    /// The value of `--insecure`.
    pub(crate) is_insecure: bool,
    pub(crate) stop_waits_for_voters: bool,
}

impl Settings {
    /// Reads the settings from a TOML file. Unknown keys are rejected with an error that includes the file name and
    /// line.
    pub fn from_file(path: &std::path::Path) -> Result<Self, ConfigError> {
        let to_error = |error: String| ConfigError::new("config", format!("{}: {error}", path.display()));
        let text = text_file::read(path).map_err(|error| to_error(error.to_string()))?;
        let mut settings: Self = config_file::parse(&text).map_err(to_error)?;
        if settings.portable {
            let result = settings.resolve_paths(path);
            result.map_err(|error| to_error(error.to_string()))?;
        }
        Ok(settings)
    }

    /// Fills in the missing settings from `fallback`.
    #[must_use]
    pub fn with_fallback(self, fallback: Self) -> Self {
        Self {
            name: self.name.or(fallback.name),
            data_dir: self.data_dir.or(fallback.data_dir),
            client_addr: self.client_addr.or(fallback.client_addr),
            peer_addr: self.peer_addr.or(fallback.peer_addr),
            client_advertise_addr: self.client_advertise_addr.or(fallback.client_advertise_addr),
            peer_advertise_addr: self.peer_advertise_addr.or(fallback.peer_advertise_addr),
            initial_cluster: self.initial_cluster.or(fallback.initial_cluster),
            join: self.join.or(fallback.join),
            role: self.role.or(fallback.role),
            restore: self.restore.or(fallback.restore),
            tls: self.tls.or(fallback.tls),
            peer_name: self.peer_name.or(fallback.peer_name),
            client_tls: self.client_tls.or(fallback.client_tls),
            client_ca: self.client_ca.or(fallback.client_ca),
            tls_optional: self.tls_optional.or(fallback.tls_optional),
            insecure: self.insecure.or(fallback.insecure),
            allowed_host: self.allowed_host.or(fallback.allowed_host),
            client_connections: self.client_connections.or(fallback.client_connections),
            watches: self.watches.or(fallback.watches),
            connections_per_address: self.connections_per_address.or(fallback.connections_per_address),
            threads: self.threads.or(fallback.threads),
            heartbeat: self.heartbeat.or(fallback.heartbeat),
            election_min: self.election_min.or(fallback.election_min),
            election_max: self.election_max.or(fallback.election_max),
            snapshot_after_bytes: self.snapshot_after_bytes.or(fallback.snapshot_after_bytes),
            log_kept_entries: self.log_kept_entries.or(fallback.log_kept_entries),
            history_changes: self.history_changes.or(fallback.history_changes),
            state_check_interval: self.state_check_interval.or(fallback.state_check_interval),
            stop_waits_for_voters: self.stop_waits_for_voters.or(fallback.stop_waits_for_voters),
            log: self.log.or(fallback.log),
            log_json: self.log_json.or(fallback.log_json),
            portable: fallback.portable,
            mounts: self.mounts.or(fallback.mounts),
            datacenter: self.datacenter.or(fallback.datacenter),
            remote: self.remote.or(fallback.remote),
        }
    }

    /// Validates the settings and fills in defaults.
    pub fn validate(&self) -> Result<Config, ConfigError> {
        let name = match &self.name {
            Some(name) => parse_name("name", name)?,
            None => return invalid("name", "is required, for example --name n1"),
        };
        let Some(data_dir) = self.data_dir.clone() else {
            return invalid("data-dir", "is required, for example --data-dir /var/lib/roster");
        };
        let tls = self.tls_config()?;
        // With `--tls-optional`, the peer port still accepts unauthenticated connections.
        let allows_remote = tls.as_ref().is_some_and(|tls| !tls.is_optional) || self.insecure == Some(true);
        let schemes = match &tls {
            None => Schemes::Http,
            Some(tls) if tls.is_optional => Schemes::Both,
            Some(_) => Schemes::Https,
        };
        let (client, extra_client_ports) = self.client_ports(schemes, allows_remote)?;
        let peer = self.peer_port(schemes, allows_remote)?;
        let limit = |setting, value: Option<u64>, default| match value.unwrap_or(default) {
            ..COMPACTION_SETTING_MIN => invalid(setting, format!("must be at least {COMPACTION_SETTING_MIN}")),
            value => Ok(value),
        };
        let log_kept_entries = limit("log-kept-entries", self.log_kept_entries, LOG_KEPT_ENTRIES)?;
        let initial_cluster = self
            .initial_cluster
            .as_ref()
            .map(|text| parse_initial_cluster(text, schemes));
        let join = self.join.as_ref().map(|text| parse_join(text, schemes));
        let bootstrap_delay = bootstrap_delay(&peer, self.timings()?);
        let config = Config {
            name,
            data_dir,
            client,
            extra_client_ports,
            peer,
            initial_cluster: initial_cluster.transpose()?.unwrap_or_default(),
            join: join.transpose()?.unwrap_or_default(),
            role: self.role.as_deref().map(parse_role).transpose()?,
            bootstrap_delay,
            restore: self.restore.clone(),
            tls,
            peer_names: self
                .peer_name
                .iter()
                .flatten()
                .map(|name| parse_peer_name(name))
                .collect::<Result<_, _>>()?,
            client_ca: self.client_ca.clone(),
            allows_remote,
            capacity: Capacity::new(self.client_connections, self.watches)?,
            connections_per_address: self.connections_per_address.map(NonZeroUsize::get),
            threads: check_range("threads", self.threads, THREADS_RANGE)?,
            allowed_hosts: AllowedHosts::parse(self.allowed_host.iter().flatten())
                .or_else(|error| invalid("allowed-host", error))?,
            mounts: Mounts::new(self.mounts.clone().unwrap_or_default()).or_else(|error| invalid("config", error))?,
            datacenters: self.datacenters()?,
            timings: self.timings()?,
            snapshot_after_bytes: limit("snapshot-after-bytes", self.snapshot_after_bytes, SNAPSHOT_AFTER_BYTES)?,
            log_kept_entries,
            history_changes: check_range("history-changes", self.history_changes, HISTORY_CHANGES_RANGE)?
                .unwrap_or(HISTORY_MAX_CHANGES),
            state_check_interval: self.state_check_interval()?,
            is_insecure: self.insecure == Some(true),
            stop_waits_for_voters: self.stop_waits_for_voters == Some(true),
        };
        if config.role == Some(MemberRole::Replica) && !config.is_join_only() {
            return invalid(
                "role",
                "a replica needs --join, and must not be listed in --initial-cluster",
            );
        }
        Ok(config)
    }

    /// Returns the advertised client port, and the additional ones.
    fn client_ports(
        &self,
        schemes: Schemes,
        allows_remote: bool,
    ) -> Result<(PortConfig, Vec<PortConfig>), ConfigError> {
        const ADVERTISE: &str = "client-advertise-addr";
        let advertise = self.client_advertise_addr.as_deref();
        let advertise = advertise.map(|text| schemes.parse_advertised_to_clients(text));
        let advertise = advertise.transpose().or_else(|error| invalid(ADVERTISE, error))?;
        let parse_port = |listen: &str| {
            let port = PortConfig::parse("client-addr", listen, advertise.clone(), schemes, allows_remote)?;
            port.validate(ADVERTISE, allows_remote).map(|()| port)
        };
        let mut ports = self.client_addr.iter().flatten().map(|listen| parse_port(listen));
        let first = ports.next().unwrap_or_else(|| parse_port(CLIENT_ADDR_DEFAULT))?;
        Ok((first, ports.collect::<Result<_, _>>()?))
    }

    fn peer_port(&self, schemes: Schemes, allows_remote: bool) -> Result<PortConfig, ConfigError> {
        const ADVERTISE: &str = "peer-advertise-addr";
        let advertise = self.peer_advertise_addr.as_deref();
        let advertise = advertise.map(|text| schemes.parse_advertised(text));
        let advertise = advertise.transpose().or_else(|error| invalid(ADVERTISE, error))?;
        let listen = self.peer_addr.as_deref().unwrap_or(PEER_ADDR_DEFAULT);
        let port = PortConfig::parse("peer-addr", listen, advertise, schemes, allows_remote)?;
        port.validate(ADVERTISE, allows_remote).map(|()| port)
    }

    fn datacenters(&self) -> Result<DatacenterConfig, ConfigError> {
        let name = self.datacenter.as_deref().map(DatacenterName::parse).transpose();
        let name = name.or_else(|error| invalid("datacenter", error))?.unwrap_or_default();
        let remotes = self.remote.as_deref().unwrap_or_default();
        DatacenterConfig::new(name, remotes, self.insecure == Some(true)).or_else(|error| invalid("config", error))
    }

    fn state_check_interval(&self) -> Result<Duration, ConfigError> {
        const SETTING: &str = "state-check-interval";
        match self.state_check_interval.as_deref().map(parse_duration) {
            None => Ok(STATE_CHECK_INTERVAL_DEFAULT),
            Some(Ok(interval)) if STATE_CHECK_INTERVAL_RANGE.contains(&interval) => Ok(interval),
            Some(Ok(_)) => invalid(SETTING, "must be between 1s and 30d"),
            Some(Err(error)) => invalid(SETTING, error),
        }
    }

    fn tls_config(&self) -> Result<Option<TlsConfig>, ConfigError> {
        let is_optional = self.tls_optional == Some(true);
        match &self.tls {
            Some(directory) => Ok(Some(TlsConfig {
                directory: directory.clone(),
                client_directory: self.client_tls.as_ref().unwrap_or(directory).clone(),
                is_optional,
            })),
            None if self.client_tls.is_some() => invalid("client-tls", "requires --tls"),
            None if self.client_ca.is_some() => invalid("client-ca", "requires --tls"),
            None if self.peer_name.is_some() => invalid("peer-name", "requires --tls"),
            None if is_optional => invalid("tls-optional", "requires --tls"),
            None => Ok(None),
        }
    }

    fn timings(&self) -> Result<Timings, ConfigError> {
        let duration = |setting, text: &Option<String>, default| match text {
            // etcd counts these in milliseconds.
            Some(text) => parse_duration_with_unit(text, "ms").or_else(|error| invalid(setting, error)),
            None => Ok(default),
        };
        let default = Timings::default();
        let timings = Timings {
            heartbeat: duration("heartbeat", &self.heartbeat, default.heartbeat)?,
            election_min: duration("election-min", &self.election_min, default.election_min)?,
            election_max: duration("election-max", &self.election_max, default.election_max)?,
        };
        if timings.heartbeat < Duration::from_millis(10) {
            return invalid("heartbeat", "must be at least 10ms");
        }
        if timings.election_min / 2 < timings.heartbeat {
            let reason = "must be at least twice --heartbeat, or a single late heartbeat causes an election";
            return invalid("election-min", reason);
        }
        if timings.election_max <= timings.election_min || timings.election_max > Duration::from_secs(60) {
            return invalid("election-max", "must be greater than --election-min and at most 60s");
        }
        Ok(timings)
    }
}

impl Config {
    /// Returns true if this node can only join a running cluster, and takes no part in forming a new one.
    pub(crate) fn is_join_only(&self) -> bool {
        !self.join.is_empty() && self.initial_cluster.iter().all(|(name, _)| *name != self.name)
    }

    /// Returns the peer addresses in `--join` and `--initial-cluster`.
    pub(crate) fn seeds(&self) -> Vec<String> {
        let initial = self.initial_cluster.iter().map(|(_, address)| address);
        let initial = initial.filter(|address| !self.join.contains(address));
        self.join.iter().chain(initial).cloned().collect()
    }
}

impl PortConfig {
    /// Parses `listen`. Without a host, it stands for all interfaces, unless the node is only set up for local use.
    fn parse(
        setting: &'static str,
        listen: &str,
        advertise: Option<String>,
        schemes: Schemes,
        allows_remote: bool,
    ) -> Result<Self, ConfigError> {
        let is_local = !allows_remote && advertise.is_none();
        let default_host = if is_local { "127.0.0.1" } else { "0.0.0.0" };
        let listen = schemes.parse(listen, Some(default_host));
        Ok(Self {
            setting,
            listen: listen.or_else(|error| invalid(setting, error))?,
            advertise,
        })
    }

    fn validate(&self, advertise_setting: &'static str, allows_remote: bool) -> Result<(), ConfigError> {
        let (setting, listen) = (self.setting, &self.listen);
        if self.advertise.is_none() && is_unspecified(listen) {
            return invalid(advertise_setting, format!("is required with --{setting} {listen}"));
        }
        // Only IP literals can be checked for loopback here. Host names are checked after DNS resolution.
        listen
            .parse()
            .map_or(Ok(()), |address| self.check_loopback(address, allows_remote))
    }

    /// Rejects an address that isn't loopback, unless `allows_remote` is set.
    pub(crate) fn check_loopback(&self, address: SocketAddr, allows_remote: bool) -> Result<(), ConfigError> {
        if allows_remote || address.ip().to_canonical().is_loopback() {
            return Ok(());
        }
        let reason = format!(
            "{address} is not a loopback address, and traffic would be neither encrypted nor authenticated. Use \
             127.0.0.1, set up --tls (see `roster cert`), or allow this with --insecure"
        );
        invalid(self.setting, reason)
    }
}

fn bootstrap_delay(peer: &PortConfig, timings: Timings) -> Duration {
    let address = peer.advertise.as_ref().unwrap_or(&peer.listen);
    match address.parse::<SocketAddr>() {
        Ok(address) if address.ip().is_loopback() => timings.election_max,
        _ => timings.election_max + RECONNECT_TIME,
    }
}

fn check_range(
    setting: &'static str,
    value: Option<usize>,
    range: RangeInclusive<usize>,
) -> Result<Option<usize>, ConfigError> {
    if value.is_some_and(|value| !range.contains(&value)) {
        return invalid(
            setting,
            format!("must be between {} and {}", range.start(), range.end()),
        );
    }
    Ok(value)
}

fn parse_role(text: &str) -> Result<MemberRole, ConfigError> {
    MemberRole::parse(text).ok_or_else(|| ConfigError::new("role", format!("is {text:?}: expected voter or replica")))
}

fn parse_name(setting: &'static str, text: &str) -> Result<NodeName, ConfigError> {
    NodeName::parse(text).or_else(|error| invalid(setting, format!("{text:?} {error}")))
}

fn parse_peer_name(text: &str) -> Result<String, ConfigError> {
    let name = normalize_host(text.trim());
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let mut labels = name.strip_prefix("*.").unwrap_or(name).split('.');
    if !labels.all(|label| !label.is_empty() && label.bytes().all(is_allowed)) || name.parse::<IpAddr>().is_ok() {
        return invalid(
            "peer-name",
            format!("is {text:?}: expected a DNS name from the nodes' certificates"),
        );
    }
    Ok(name.into())
}

fn parse_initial_cluster(text: &str, schemes: Schemes) -> Result<Vec<(NodeName, String)>, ConfigError> {
    const SETTING: &str = "initial-cluster";
    let mut nodes: Vec<(NodeName, String)> = Vec::new();
    for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        let Some((name, address)) = entry.split_once('=') else {
            return invalid(SETTING, format!("invalid entry {entry:?}: expected NAME=HOST:PORT"));
        };
        let name = parse_name(SETTING, name.trim())?;
        let address = schemes
            .parse_advertised(address)
            .or_else(|error| invalid(SETTING, error))?;
        if nodes.iter().any(|(other, _)| *other == name) {
            return invalid(SETTING, format!("lists {name} twice: names must be unique"));
        }
        if nodes.iter().any(|(_, other)| *other == address) {
            return invalid(SETTING, format!("lists {address} twice: addresses must be unique"));
        }
        nodes.push((name, address));
    }
    if nodes.is_empty() {
        return invalid(
            SETTING,
            "lists 0 nodes; for a single node, omit it and unset ROSTER_INITIAL_CLUSTER",
        );
    }
    if nodes.len() > VOTERS_MAX {
        let reason = format!("lists {} nodes: expected 1 to {VOTERS_MAX}", nodes.len());
        return invalid(SETTING, reason);
    }
    Ok(nodes)
}

fn parse_join(text: &str, schemes: Schemes) -> Result<Vec<String>, ConfigError> {
    let addresses = text.split(',').map(str::trim).filter(|address| !address.is_empty());
    let parse = |address| schemes.parse(address, None).or_else(|error| invalid("join", error));
    let addresses: Vec<String> = addresses.map(parse).collect::<Result<_, _>>()?;
    // Reject an empty list. Otherwise, a node that was meant to join an existing cluster would bootstrap a new cluster.
    if addresses.is_empty() {
        return invalid(
            "join",
            "lists 0 addresses; for a new cluster, omit it and unset ROSTER_JOIN",
        );
    }
    if addresses.len() > MEMBERS_MAX {
        let reason = format!("lists {} addresses: expected 1 to {MEMBERS_MAX}", addresses.len());
        return invalid("join", reason);
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds `toml` to a minimal configuration, and validates it as on a node's first start. Returns the name of the
    /// rejected setting, if any.
    fn rejected_setting(toml: &str) -> Option<&'static str> {
        let settings: Settings = toml::from_str(&format!("name = 'n2'\ndata-dir = 'd'\n{toml}")).unwrap();
        let result = settings.validate().and_then(|config| config.check_initial_cluster());
        result.err().map(|error| error.setting)
    }

    #[test]
    fn remote_address_needs_required_tls_or_insecure() {
        let remote = "peer-addr = '10.0.0.2:7500'\ntls = 'certs'";
        assert_eq!(rejected_setting(remote), None);
        assert_eq!(
            rejected_setting(&format!("{remote}\ntls-optional = true")),
            Some("peer-addr")
        );
        assert_eq!(rejected_setting("tls-optional = true"), Some("tls-optional"));
    }

    #[test]
    fn state_check_interval_is_limited() {
        for (value, is_valid) in [
            ("1s", true),
            ("30d", true),
            ("0s", false),
            ("31d", false),
            ("often", false),
        ] {
            let rejected = rejected_setting(&format!("state-check-interval = '{value}'"));
            assert_eq!(rejected, (!is_valid).then_some("state-check-interval"), "{value}");
        }
    }

    #[test]
    fn thread_count_is_limited() {
        for (count, is_valid) in [(0, false), (1, true), (1_024, true), (1_025, false)] {
            let rejected = rejected_setting(&format!("threads = {count}"));
            assert_eq!(rejected, (!is_valid).then_some("threads"), "{count}");
        }
    }

    #[test]
    fn history_size_is_limited() {
        for (count, is_valid) in [(999, false), (1_000, true), (100_000, true), (100_001, false)] {
            let rejected = rejected_setting(&format!("history-changes = {count}"));
            assert_eq!(rejected, (!is_valid).then_some("history-changes"), "{count}");
        }
    }

    #[test]
    fn join_and_restore_are_checked_on_first_start() {
        assert_eq!(rejected_setting("join = 'a:7500'\ninitial-cluster = 'n1=a:7500'"), None);
        for join in ["", "a", "n1=a:7500", "127.0.0.1:7500"] {
            assert_eq!(rejected_setting(&format!("join = '{join}'")), Some("join"), "{join}");
        }
        assert_eq!(rejected_setting("restore = 'file'\njoin = 'a:7500'"), Some("restore"));
        let listed_second = "restore = 'file'\ninitial-cluster = 'n1=a:7500,n2=127.0.0.1:7500'";
        assert_eq!(rejected_setting(listed_second), None);
    }

    fn settings(name: &str, list: &str) -> Settings {
        Settings {
            name: Some(name.into()),
            data_dir: Some("d".into()),
            initial_cluster: Some(list.into()),
            ..Settings::default()
        }
    }

    #[test]
    fn defaults_listen_on_loopback() {
        let config = settings("n1", "n1=127.0.0.1:7500").validate().unwrap();
        assert_eq!(config.client.listen, "127.0.0.1:7400");
        assert_eq!(config.timings, Timings::default());
        assert!(!config.allows_remote);
    }

    #[test]
    fn error_message_identifies_invalid_setting() {
        let cases: Vec<(Settings, &str)> = vec![
            (Settings::default(), "--name: is required"),
            (
                Settings {
                    name: Some("n 1".into()),
                    ..Settings::default()
                },
                "--name: \"n 1\" contains",
            ),
            (
                Settings {
                    name: Some("n1".into()),
                    ..Settings::default()
                },
                "--data-dir: is required",
            ),
            (settings("n1", "n2=127.0.0.1:7500"), "does not list this node: add n1="),
            (
                settings("n1", "n1=127.0.0.1:7501"),
                "pass --peer-advertise-addr 127.0.0.1:7501",
            ),
            (settings("n1", "n1=127.0.0.1:7500,n1=127.0.0.1:7501"), "lists n1 twice"),
            (
                settings("n1", "n1=127.0.0.1:7500,n2=127.0.0.1:7500"),
                "lists 127.0.0.1:7500 twice",
            ),
            (settings("n1", "n1"), "expected NAME=HOST:PORT"),
            (settings("n1", "n1=127.0.0.1"), "expected HOST:PORT"),
            (settings("n1", "n1=0.0.0.0:7500"), "cannot advertise"),
            (settings("n1", ""), "lists 0 nodes"),
            (
                Settings {
                    peer_addr: Some("0.0.0.0:7500".into()),
                    ..settings("n1", "n1=127.0.0.1:7500")
                },
                "--peer-advertise-addr: is required",
            ),
            (
                Settings {
                    client_addr: Some(vec!["192.0.2.1:7400".into()]),
                    ..settings("n1", "n1=127.0.0.1:7500")
                },
                "--client-addr: 192.0.2.1:7400 is not a loopback address",
            ),
            (
                Settings {
                    client_addr: Some(vec!["127.0.0.1:7400".into(), "127.0.0.1:70000".into()]),
                    ..settings("n1", "n1=127.0.0.1:7500")
                },
                "--client-addr",
            ),
            (
                Settings {
                    heartbeat: Some("soon".into()),
                    ..settings("n1", "n1=127.0.0.1:7500")
                },
                "--heartbeat: invalid duration \"soon\"",
            ),
            (
                Settings {
                    log_kept_entries: Some(0),
                    ..settings("n1", "n1=127.0.0.1:7500")
                },
                "--log-kept-entries: must be",
            ),
            (
                Settings {
                    election_min: Some("150ms".into()),
                    ..settings("n1", "n1=127.0.0.1:7500")
                },
                "--election-min: must be at least twice",
            ),
        ];
        for (settings, expected) in cases {
            let result = settings.validate().and_then(|config| config.check_initial_cluster());
            let error = result.unwrap_err().to_string();
            assert!(error.contains(expected), "{settings:?}: {error}");
        }
    }

    #[test]
    fn initial_cluster_has_at_most_nine_nodes() {
        let list: Vec<String> = (1..=10).map(|id| format!("n{id}=127.0.0.1:{id}")).collect();
        settings("n1", &list[..9].join(",")).validate().unwrap();
        let error = settings("n1", &list.join(",")).validate().unwrap_err();
        assert!(error.to_string().contains("lists 10 nodes"), "{error}");
    }

    #[test]
    fn huge_heartbeat_is_rejected() {
        let mut settings = settings("n1", "n1=127.0.0.1:7500");
        settings.heartbeat = Some("9999999999y".into());
        assert_eq!(settings.validate().unwrap_err().setting, "election-min");
    }

    #[test]
    fn flags_override_file() {
        let file: Settings = toml::from_str("name = 'file'\nheartbeat = '50ms'").unwrap();
        let merged = settings("flag", "flag=127.0.0.1:7500").with_fallback(file);
        let config = merged.validate().unwrap();
        assert_eq!(config.name.as_str(), "flag");
        assert_eq!(config.timings.heartbeat, Duration::from_millis(50));
    }

    #[test]
    fn file_accepts_arrays_and_the_values_of_flags() {
        let text = "name = 'n1'\ndata-dir = 'd'\ninsecure = 'Yes'\nstate-check-interval = 90\n\
                    client-addr = 'a:1, b:2'\njoin = ['a:3', 'http://b:4/']\ninitial-cluster = ['n1 = a:3']\n\
                    [[mounts]]\nadapter = 'Etcd'\npath = '/s/{service}/{id}'\nvalue = '{host}:{port}'";
        let config = config_file::parse::<Settings>(text).unwrap().validate().unwrap();
        assert!(config.allows_remote);
        assert_eq!(config.state_check_interval, Duration::from_secs(90));
        assert_eq!(config.extra_client_ports[0].listen, "b:2");
        assert_eq!(config.join, ["a:3", "b:4"]);
        assert_eq!(config.initial_cluster[0].1, "a:3");
    }

    #[test]
    fn missing_host_is_loopback_only_for_local_nodes() {
        let listen = |toml: &str| {
            let text = format!("name = 'n1'\ndata-dir = 'd'\nclient-addr = ':7400'\n{toml}");
            let config = config_file::parse::<Settings>(&text).unwrap().validate();
            config.map(|config| config.client.listen).map_err(|error| error.setting)
        };
        assert_eq!(listen(""), Ok("127.0.0.1:7400".into()));
        assert_eq!(
            listen("insecure = true\nclient-advertise-addr = 'a:1'"),
            Ok("0.0.0.0:7400".into())
        );
        assert_eq!(listen("insecure = true"), Err("client-advertise-addr"));
        assert_eq!(listen("client-advertise-addr = 'a:1'"), Err("client-addr"));
    }

    #[test]
    fn unknown_key_is_rejected() {
        assert!(
            toml::from_str::<Settings>("nmae = 'n1'")
                .unwrap_err()
                .to_string()
                .contains("nmae")
        );
    }
}
