//! `roster dev`: runs a whole cluster in one process, for trying Roster out and for testing code that uses it.

mod site;

use std::{
    convert::Infallible,
    fs, io,
    net::{SocketAddr, TcpListener},
    path::{Path, PathBuf},
    time::Duration,
};

use futures_util::future::{join_all, try_join_all};
use roster_api::{
    input::{boolean::parse_bool, text_file},
    transport::Connector,
};
use roster_client::{Client, Endpoint, Options, Token};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use self::site::Site;
use super::{RunningNode, error::ServerError, parse_log_filter, run_process};
use crate::{
    agent::{self, Agent},
    config::{Config, ConfigError, PortConfig, Settings},
    files,
    model::{ADMIN_SOCKET_FILE, Grant, Namespace, limits::VOTERS_MAX},
    transport::{Authority, CA_FILE, NODE_VALIDITY, TlsConfig},
    wire::access::new_token,
};

const PEER_PORTS_FILE: &str = "peer-ports";
const CERTIFICATES_DIR: &str = "certs";
const TOKEN_FILE: &str = "admin.token";
const AGENT_DIR: &str = "agent";
const ETCD_ADDR: &str = "127.0.0.1:2379";

/// Runs a whole cluster in one process, for development
///
/// Prints the endpoints once all nodes are ready. Ctrl-C stops the cluster.
#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "\
Examples:
  roster dev
  roster dev --nodes 3 --data-dir ./roster-data
  roster dev --nodes 3 --tls
  roster dev --datacenters east,west
  roster dev --agent")]
pub struct DevOptions {
    /// Number of nodes
    #[arg(long, default_value_t = DevOptions::default().nodes, value_parser = parse_node_count)]
    pub nodes: usize,
    /// Run one cluster for each name, which mirror each other; each starts 10 ports higher, and the first has the agent
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub datacenters: Vec<String>,
    /// Directory for the data [default: a temporary directory, removed on exit]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Client port of the first node; the others use consecutive ports; 0 = pick free ports
    #[arg(long, value_name = "PORT", default_value_t = DevOptions::default().port)]
    pub port: u16,
    /// Use TLS and tokens, with a CA and an admin token that are created in the data directory
    #[arg(long)]
    pub tls: bool,
    /// Also serve Consul, DNS, Redis, ZooKeeper and etcd on their usual ports; --port 0 picks free ports
    #[arg(long)]
    pub agent: bool,
    /// Let the agent serve Eureka too, on port 8761 unless --port is 0
    #[arg(long, requires = "agent")]
    pub eureka: bool,
    /// The agent's TOML file; its etcd mounts are served by the nodes
    #[arg(long, value_name = "FILE", requires = "agent")]
    pub config: Option<PathBuf>,
    /// Log level (error, warn, info or debug), or a filter such as info,roster::raft=debug
    #[arg(long, env = "ROSTER_LOG", value_name = "FILTER")]
    pub log: Option<String>,
    /// Log one JSON object per line
    #[arg(long, env = "ROSTER_LOG_JSON", value_parser = parse_bool)]
    pub log_json: bool,
}

impl Default for DevOptions {
    fn default() -> Self {
        Self {
            nodes: 1,
            datacenters: Vec::new(),
            data_dir: None,
            port: 7400,
            tls: false,
            agent: false,
            eureka: false,
            config: None,
            log: None,
            log_json: false,
        }
    }
}

impl DevOptions {
    /// Repeats the checks of the command line, because a Rust caller sets the fields directly.
    fn validate(&self) -> Result<(), ConfigError> {
        parse_node_count(&self.nodes.to_string()).map_err(|reason| ConfigError::new("nodes", reason))?;
        if self.eureka && !self.agent {
            return Err(ConfigError::new("eureka", "serving Eureka requires --agent"));
        }
        if self.config.is_some() && !self.agent {
            return Err(ConfigError::new("config", "the agent's file requires --agent"));
        }
        Ok(())
    }
}

/// The settings that clients need to connect to a running development cluster.
#[derive(Clone, Debug)]
pub struct DevCluster {
    /// The client addresses, with `https://` if the cluster uses TLS.
    pub endpoints: Vec<String>,
    /// The certificate of the CA, if the cluster uses TLS.
    pub ca: Option<PathBuf>,
    /// The path of the admin token file, if the cluster uses TLS.
    pub token_file: Option<PathBuf>,
    /// The name and listen address of each additional protocol that `--agent` enables.
    pub protocols: Vec<(&'static str, String)>,
    /// The other datacenters, with their names.
    pub remotes: Vec<(String, DevCluster)>,
}

fn parse_node_count(text: &str) -> Result<usize, String> {
    let count = text.parse().ok().filter(|count| (1..=VOTERS_MAX).contains(count));
    count.ok_or_else(|| format!("invalid number of nodes {text:?}: expected 1 to {VOTERS_MAX}"))
}

/// Runs a cluster, blocking until the process receives SIGTERM or SIGINT. Calls `on_ready` once all nodes are ready.
pub fn run_dev(options: &DevOptions, on_ready: impl FnOnce(&DevCluster)) -> Result<(), ServerError> {
    options.validate()?;
    let log_filter = parse_log_filter(options.log.as_deref().or(Some("warn")))?;
    let temp_dir;
    let root = match &options.data_dir {
        Some(path) => path,
        None => {
            temp_dir = tempfile::TempDir::with_prefix("roster-dev-")
                .map_err(ServerError::system("cannot create a temporary directory"))?;
            temp_dir.path()
        }
    };
    run_process(log_filter, options.log_json, None, async |raft_runtime, signals| {
        let raft_runtime = raft_runtime.handle();
        let root = &std::path::absolute(root).map_err(ServerError::system("cannot resolve --data-dir"))?;
        let mut sites = Site::plan(options, root)?;
        let agent = options
            .agent
            .then(|| agent_config(options, root, &mut sites[0].configs))
            .transpose()?;
        let startup = try_join_all(sites.iter().flat_map(|site| &site.configs).map(async |config| {
            let node = RunningNode::start(config, raft_runtime).await?;
            node.wait_ready().await;
            Ok::<_, ServerError>(node)
        }));
        let nodes = tokio::select! {
            result = startup => result?,
            _ = signals.next() => return Ok(()),
        };
        let mut addresses = nodes.iter().map(|node| node.addresses.client.as_str());
        let mut cluster = sites[0].describe(&mut addresses).await?;
        for site in &sites[1..] {
            cluster
                .remotes
                .push((site.name.to_string(), site.describe(&mut addresses).await?));
        }
        tokio::select! {
            _ = join_all(nodes.iter().map(RunningNode::wait_for_mirrors)) => {}
            _ = signals.next() => return Ok(()),
        }
        let _agent = match agent {
            Some(config) => Some(start_agent(config, &sites[0].configs[0], &mut cluster).await?),
            None => None,
        };
        on_ready(&cluster);
        let stop = CancellationToken::new();
        let mut running = Box::pin(join_all(nodes.into_iter().map(|node| run_until(node, &stop))));
        let results = tokio::select! {
            results = &mut running => results,
            _ = signals.next() => {
                stop.cancel();
                running.await
            }
        };
        results.into_iter().collect()
    })
}

/// Returns the agent's configuration. Also copies the agent's mounts to the nodes and, unless `--port` is 0, makes the
/// first node listen on etcd's default port too.
fn agent_config(options: &DevOptions, root: &Path, nodes: &mut [Config]) -> Result<agent::Config, ConfigError> {
    let invalid = |reason| ConfigError::new("agent", reason);
    let free_port = (options.port == 0).then(|| SocketAddr::from(([127, 0, 0, 1], 0)));
    let mut settings = agent::Settings {
        all: true,
        keys: true,
        consul: free_port,
        dns: free_port,
        redis: free_port,
        zookeeper: free_port,
        data_dir: Some(root.join(AGENT_DIR)),
        ..Default::default()
    };
    if let Some(path) = &options.config {
        settings = settings.with_file(path).map_err(invalid)?;
    }
    if options.eureka {
        let usual = SocketAddr::from(([127, 0, 0, 1], agent::Protocol::Eureka.default_port()));
        settings.eureka = free_port.or(settings.eureka).or(Some(usual));
    }
    // Default to a fixed name, because the host name may change between runs on the same data directory.
    settings.name.get_or_insert_with(|| "dev".into());
    let config = settings
        .validate(Namespace::default(), "127.0.0.1".into())
        .map_err(invalid)?;
    for node in nodes.iter_mut() {
        node.mounts = config.mounts.clone();
    }
    let first = nodes
        .first_mut()
        .ok_or_else(|| invalid("all nodes have been removed".into()))?;
    first.extra_client_ports.extend(free_port.is_none().then(|| PortConfig {
        setting: "agent",
        listen: ETCD_ADDR.into(),
        advertise: None,
    }));
    Ok(config)
}

/// Starts the agent, adds its addresses to `cluster`, and waits until it has loaded the registry.
async fn start_agent(
    config: agent::Config,
    first: &Config,
    cluster: &mut DevCluster,
) -> Result<AbortOnDropHandle<Infallible>, ServerError> {
    let mut options = Options::default();
    if let Some(ca) = &cluster.ca {
        let connector = text_file::read_bytes(ca).and_then(|ca| Connector::with_ca(&ca));
        options.connector = connector.map_err(ServerError::system("cannot read the CA"))?;
    }
    if let Some(path) = &cluster.token_file {
        options.token = Some(Token::from_file(path).map_err(ServerError::system("cannot read the token"))?);
    }
    let endpoints = cluster
        .endpoints
        .join(",")
        .parse()
        .expect("the nodes have valid addresses");
    let agent = Agent::start(config, Client::new(endpoints, options), None).await?;
    let addresses = agent.addresses().into_iter();
    cluster
        .protocols
        .extend(addresses.map(|(protocol, address)| (protocol.name(), address.to_string())));
    let etcd = first
        .extra_client_ports
        .first()
        .map_or(&cluster.endpoints[0], |port| &port.listen);
    cluster.protocols.push(("etcd", etcd.clone()));
    let ready = agent.ready();
    let task = AbortOnDropHandle::new(tokio::spawn(agent.run()));
    ready.await;
    Ok(task)
}

/// Creates an admin token, unless an earlier run has already written the token file. Returns the path of that file.
async fn create_token(root: &Path, node: &Config) -> Result<PathBuf, ServerError> {
    let path = root.join(TOKEN_FILE);
    let create = async {
        if path.try_exists()? {
            return Ok(());
        }
        let admin_socket = Endpoint::unix(&node.data_dir.join(ADMIN_SOCKET_FILE));
        let client = Client::new(admin_socket.into(), Options::default());
        // An interrupted run may have created the token without saving its secret, so revoke the token first.
        client.revoke_token("dev").await.map_err(io::Error::other)?;
        let name = "dev".parse().expect("the name is valid");
        let (secret, request) = new_token(name, vec![Grant::Admin], rand::random());
        client.create_token(request).await.map_err(io::Error::other)?;
        write_file(&path, &format!("{secret}\n"))
    };
    create
        .await
        .map_err(ServerError::system("cannot create the admin token"))?;
    Ok(path)
}

/// Runs a node until it is removed or `stop` is cancelled. If it fails, stops the other nodes too.
async fn run_until(node: RunningNode, stop: &CancellationToken) -> Result<(), ServerError> {
    let end = stop.run_until_cancelled(node.run_until_stopped()).await;
    let error = end.filter(|error| !matches!(error, ServerError::Removed));
    if error.is_some() {
        stop.cancel();
    }
    node.shut_down(false).await;
    error.map_or(Ok(()), Err)
}

/// Issues a certificate for each node, and returns the path of the CA's certificate.
fn enable_tls(root: &Path, configs: &mut [Config]) -> Result<PathBuf, ServerError> {
    let directory = root.join(CERTIFICATES_DIR);
    let authority = Authority::open(&directory)?;
    for config in configs {
        let directory = authority.issue(&config.name, &[], NODE_VALIDITY)?;
        config.tls = Some(TlsConfig {
            client_directory: directory.clone(),
            directory,
            is_optional: false,
        });
    }
    Ok(directory.join(CA_FILE))
}

fn node_configs(root: &Path, count: usize, first_port: u16) -> Result<Vec<Config>, ServerError> {
    let context = format!("cannot set up {}", root.join(PEER_PORTS_FILE).display());
    let ports = peer_ports(root, count).map_err(ServerError::system(context))?;
    if ports.len() != count {
        let (root, size) = (root.display(), ports.len());
        let reason = format!("{root} contains a cluster of {size} nodes: use --nodes {size}, or another directory");
        return Err(ConfigError::new("nodes", reason).into());
    }
    let members = (1_u32..).zip(&ports);
    let entries = members.clone().map(|(id, port)| format!("n{id}=127.0.0.1:{port}"));
    let initial_cluster = entries.collect::<Vec<_>>().join(",");
    let configs = members.map(|(id, peer_port)| {
        let client_port = match first_port {
            0 => 0,
            port => u32::from(port) + id - 1,
        };
        let settings = Settings {
            name: Some(format!("n{id}")),
            data_dir: Some(root.join(format!("n{id}"))),
            client_addr: Some(vec![format!("127.0.0.1:{client_port}")]),
            peer_addr: Some(format!("127.0.0.1:{peer_port}")),
            initial_cluster: Some(initial_cluster.clone()),
            ..Settings::default()
        };
        Ok(Config {
            bootstrap_delay: Duration::ZERO,
            ..settings.validate()?
        })
    });
    configs.collect()
}

/// Returns the peer ports of the cluster in `root`. For a new cluster, picks `count` free ports and stores them. The
/// ports must be stable across restarts, because the Raft log contains the members' addresses.
fn peer_ports(root: &Path, count: usize) -> io::Result<Vec<u16>> {
    let path = root.join(PEER_PORTS_FILE);
    if !path.try_exists()? {
        fs::create_dir_all(root)?;
        let mut ports = String::new();
        // Keep all listeners open at the same time, so that the OS can't assign the same port twice.
        let listeners: Vec<_> = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect();
        for listener in listeners {
            ports += &format!("{}\n", listener?.local_addr()?.port());
        }
        write_file(&path, &ports)?;
    }
    let parse = |line: &str| line.parse().map_err(io::Error::other);
    fs::read_to_string(path)?.lines().map(parse).collect()
}

fn write_file(path: &Path, text: &str) -> io::Result<()> {
    files::write_atomically(path, &files::unique_extension(), text.as_bytes(), files::PRIVATE_MODE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_of_a_rust_caller_are_validated() {
        let directory = tempfile::tempdir().unwrap();
        for (nodes, config, setting) in [
            (0, None, "nodes"),
            (VOTERS_MAX + 1, None, "nodes"),
            (1, Some(PathBuf::from("agent.toml")), "config"),
        ] {
            let options = DevOptions {
                nodes,
                config,
                data_dir: Some(directory.path().to_owned()),
                port: 0,
                ..DevOptions::default()
            };
            match run_dev(&options, |_| panic!("started with {options:?}")) {
                Err(ServerError::Config(error)) => assert_eq!(error.setting, setting),
                other => panic!("{options:?}: {other:?}"),
            }
        }
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    #[test]
    fn existing_cluster_never_gets_new_peer_ports() {
        let directory = tempfile::tempdir().unwrap();
        let configs = |count| node_configs(directory.path(), count, 0);
        assert_eq!(configs(3).unwrap(), configs(3).unwrap());
        assert!(matches!(configs(2), Err(ServerError::Config(_))));
        fs::write(directory.path().join(PEER_PORTS_FILE), [0xff]).unwrap();
        assert!(matches!(configs(3), Err(ServerError::System { .. })));
    }
}
