//! `roster init`: writes the files of a new cluster with TLS and tokens.
//!
//! ```text
//! NAME/roster.toml, NAME/roster-tls/    one node's files, named as they are in /etc
//! operator/certs/                       the directory of `roster cert`
//! operator/admin.token, operator/env    the admin's secret, and the variables for a shell
//! ```

use std::{
    env,
    error::Error,
    fs::{self, DirBuilder},
    io,
    net::{IpAddr, Ipv4Addr},
    os::unix::fs::DirBuilderExt as _,
    path::Path,
};

use clap::Args;
use roster_api::input::address::is_wildcard;
use roster_cli::cli::{failure::Failure, lookalikes::quote, output::Output};
use roster_client::host_port;
use serde_json::json;

use super::cert::parse_node;
use crate::{
    config::Settings,
    files::{self, PRIVATE_MODE},
    model::{Grant, NodeName, TokenName},
    server::{ADMIN_HASH_FILE, ADMIN_NAME},
    transport::{Authority, CA_FILE, NODE_VALIDITY},
    wire::{access::new_token, config_file},
};

const OPERATOR_DIR: &str = "operator";
const CERTS_DIR: &str = "certs";
const TOKEN_FILE: &str = "admin.token";
const ENV_FILE: &str = "env";
const CONFIG_FILE: &str = "roster.toml";
const TLS_DIR: &str = "roster-tls";
const CLIENT_PORT: i32 = 7400;
const PEER_PORT: i32 = 7500;
const PRIVATE_DIR_MODE: u32 = 0o700;
const PUBLIC_MODE: u32 = 0o644;

/// Writes the configuration, the certificates and the admin token of a new cluster
///
/// Creates a folder for each node in the current directory. Copy its contents to /etc on the node's machine, or run
/// `roster server --config NAME/roster.toml` anywhere. The folder `operator` has the CA, the admin token and the
/// variables to load; keep it secret, and away from the nodes. If one of the folders exists, nothing is written.
///
/// The nodes use the ports 7400 and 7500. Further nodes on the same host use the next ones.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster init n1=registry-1.internal n2=registry-2.internal n3=registry-3.internal
  roster init n1=10.0.0.1,roster.internal n2=10.0.0.2,roster.internal n3=10.0.0.3,roster.internal
  roster init n1=localhost n2=localhost n3=localhost")]
pub(super) struct InitArgs {
    /// Node name, the host at which all others reach it, and further names for its certificate; at most 9 nodes
    #[arg(value_name = "NAME=HOST[,…]", required = true, value_parser = parse_node)]
    nodes: Vec<(NodeName, Vec<String>)>,
}

struct Node {
    name: NodeName,
    /// The advertised host comes first.
    hosts: Vec<String>,
    /// The number of earlier nodes on the same host.
    port_offset: i32,
}

impl InitArgs {
    pub(super) fn run(self, output: &mut Output) -> Result<(), Failure> {
        let nodes = plan(self.nodes).map_err(Failure::Usage)?;
        let mut created = Vec::new();
        if let Err(error) = create_folders(&nodes, &mut created).and_then(|()| write_files(&nodes)) {
            for folder in created {
                // The first error is the one to report.
                fs::remove_dir_all(folder).ok();
            }
            return Err(Failure::Other(format!("cannot write the cluster's files: {error}")));
        }
        let config = |node: &Node| format!("{}/{CONFIG_FILE}", node.name);
        let variables = format!("{OPERATOR_DIR}/{ENV_FILE}");
        if output.is_json() {
            let nodes = nodes
                .iter()
                .map(|node| json!({ "node": node.name.as_str(), "config": config(node) }));
            return output.print_line(&json!({ "nodes": Vec::from_iter(nodes), "env": variables }).to_string());
        }
        for node in &nodes {
            output.print_line(&format!("{}: --config {}", node.name, config(node)))?;
        }
        output.print_line(&format!("{OPERATOR_DIR}: . {variables}"))?;
        output.flush()?;
        output.print_note("for the packages, copy the contents of a node's folder to /etc, owned by the user roster");
        output.print_note("keep the folder operator secret: it has the CA's key and the admin token");
        Ok(())
    }
}

/// Assigns the ports, and checks each configuration as its node will.
fn plan(arguments: Vec<(NodeName, Vec<String>)>) -> Result<Vec<Node>, String> {
    let mut nodes: Vec<Node> = Vec::new();
    for (name, hosts) in arguments {
        let Some(host) = hosts
            .first()
            .filter(|host| !is_wildcard(host) && !host.starts_with('*'))
        else {
            return Err(format!(
                "missing host of {name}: write {name}=HOST, with a name or address at which the others reach it"
            ));
        };
        if name.as_str() == OPERATOR_DIR {
            return Err(format!("invalid node name {name}: the operator's folder has that name"));
        }
        if nodes
            .first()
            .is_some_and(|first| is_loopback(&first.hosts[0]) != is_loopback(host))
        {
            return Err("invalid hosts: other machines can't reach a node on loopback; use its machine's name".into());
        }
        let neighbors = nodes.iter().filter(|other| same_machine(&other.hosts[0], host));
        let port_offset = neighbors.map(|other| other.port_offset + 1).max().unwrap_or(0);
        nodes.push(Node {
            name,
            hosts,
            port_offset,
        });
    }
    for node in &nodes {
        let mut settings: Settings = config_file::parse(&node.config(&nodes))?;
        settings.data_dir = Some(node.name.as_str().into());
        let result = settings.validate();
        result.map_err(|error| format!("invalid nodes: {} {}", error.setting, error.reason))?;
    }
    Ok(nodes)
}

fn is_loopback(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

fn same_machine(a: &str, b: &str) -> bool {
    let is_localhost = |host: &str| ["localhost", "127.0.0.1", "::1"].contains(&host);
    a.eq_ignore_ascii_case(b) || (is_localhost(a) && is_localhost(b))
}

impl Node {
    fn advertised(&self, base_port: i32) -> String {
        host_port(&self.hosts[0], base_port + self.port_offset)
    }

    fn listener(&self, base_port: i32) -> String {
        let host = match self.hosts[0].as_str() {
            host if is_loopback(host) => host,
            host if host.parse::<Ipv4Addr>().is_ok() => "0.0.0.0",
            // A name may have addresses of either family.
            _ => "::",
        };
        host_port(host, base_port + self.port_offset)
    }

    fn config(&self, all: &[Self]) -> String {
        let members = join(all, |node| format!("{}={}", node.name, node.advertised(PEER_PORT)));
        let settings = [
            ("name", self.name.to_string()),
            ("tls", TLS_DIR.into()),
            ("client-addr", self.listener(CLIENT_PORT)),
            ("client-advertise-addr", self.advertised(CLIENT_PORT)),
            ("peer-addr", self.listener(PEER_PORT)),
            ("peer-advertise-addr", self.advertised(PEER_PORT)),
            ("initial-cluster", members),
            ("join", join(all, |node| node.advertised(PEER_PORT))),
        ];
        let mut text = String::from(
            "# Relative paths start at this file's directory. The data is in /var/lib/roster if the file is under /etc,\n\
             # and otherwise in `data` next to it. See `roster help server` for the other keys.\n\
             portable = true\n",
        );
        text.extend(settings.map(|(key, value)| format!("{key} = \"{value}\"\n")));
        let is_name = |host: &&String| host.parse::<IpAddr>().is_err() && !host.starts_with('*');
        let aliases = Vec::from_iter(self.hosts[1..].iter().filter(is_name).cloned());
        if !aliases.is_empty() {
            text.push_str(&format!("allowed-host = \"{}\"\n", aliases.join(",")));
        }
        text
    }
}

fn join(nodes: &[Node], describe: impl Fn(&Node) -> String) -> String {
    Vec::from_iter(nodes.iter().map(describe)).join(",")
}

/// Creates all top-level folders before any file, so that nothing can be overwritten.
fn create_folders<'a>(nodes: &'a [Node], created: &mut Vec<&'a str>) -> Result<(), Box<dyn Error>> {
    for folder in nodes.iter().map(|node| node.name.as_str()).chain([OPERATOR_DIR]) {
        match DirBuilder::new().mode(PRIVATE_DIR_MODE).create(folder) {
            Ok(()) => created.push(folder),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                return Err(format!(
                    "{folder} exists; for a new cluster, use another directory; to add a node, use `roster cert`"
                )
                .into());
            }
            Err(error) => return Err(format!("{folder}: {error}").into()),
        }
    }
    Ok(())
}

fn write_files(nodes: &[Node]) -> Result<(), Box<dyn Error>> {
    let operator = Path::new(OPERATOR_DIR);
    let authority = Authority::open(&operator.join(CERTS_DIR))?;
    let name = TokenName::parse(ADMIN_NAME).expect("the name is valid");
    let (secret, request) = new_token(name, vec![Grant::Admin], rand::random());
    let hash = String::from_iter(request.secret_hash.iter().map(|byte| format!("{byte:02x}")));
    for node in nodes {
        let folder = Path::new(node.name.as_str());
        let tls = folder.join(TLS_DIR);
        DirBuilder::new().mode(PRIVATE_DIR_MODE).create(&tls)?;
        // The originals stay, so that `roster cert` finds the hosts when it renews a certificate.
        for entry in fs::read_dir(authority.issue(&node.name, &node.hosts, NODE_VALIDITY)?)? {
            let entry = entry?;
            fs::copy(entry.path(), tls.join(entry.file_name()))?;
        }
        write(&tls.join(ADMIN_HASH_FILE), &format!("{hash}\n"), PRIVATE_MODE)?;
        write(&folder.join(CONFIG_FILE), &node.config(nodes), PUBLIC_MODE)?;
    }
    write(&operator.join(TOKEN_FILE), &format!("{secret}\n"), PRIVATE_MODE)?;
    write(&operator.join(ENV_FILE), &variables(nodes)?, PRIVATE_MODE)?;
    Ok(())
}

fn variables(nodes: &[Node]) -> Result<String, Box<dyn Error>> {
    let operator = env::current_dir()?.join(OPERATOR_DIR);
    let operator = operator.to_str().ok_or("the current directory's path is not UTF-8")?;
    let variables = [
        ("ROSTER_ENDPOINTS", join(nodes, |node| node.advertised(CLIENT_PORT))),
        ("ROSTER_CA", format!("{operator}/{CERTS_DIR}/{CA_FILE}")),
        ("ROSTER_TOKEN_FILE", format!("{operator}/{TOKEN_FILE}")),
    ];
    let lines = variables.map(|(name, value)| format!("export {name}={}\n", quote(&value)));
    Ok(lines.concat())
}

fn write(path: &Path, text: &str, mode: u32) -> Result<(), String> {
    let result = files::write_atomically(path, &files::unique_extension(), text.as_bytes(), mode);
    result.map_err(|error| format!("{}: {error}", path.display()))
}
