//! The systems that are compared: how to start their servers, and how to ask for their state.

use std::{net::SocketAddr, path::Path, time::Duration};

use etcd_client::{ConnectOptions, ResponseHeader};
use roster_api::transport::Connector;
use roster_client::{Endpoint, Options, Token};
use serde_json::Value;

use super::zookeeper;
use crate::{
    error::Error,
    grpc,
    harness::{self, Addresses},
    http,
};

/// The password of all users of a secure etcd cluster.
pub(super) const ETCD_PASSWORD: &str = "only-for-this-benchmark";
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// The system under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum System {
    Roster,
    Etcd,
    Consul,
    Zookeeper,
}

/// The addresses of a Consul or ZooKeeper server, or of one of Roster's agents.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExtraAddresses {
    /// Consul's HTTP API, or ZooKeeper's protocol.
    pub(super) client: SocketAddr,
    pub(super) dns: SocketAddr,
    /// ZooKeeper holds its elections here.
    pub(super) gossip: SocketAddr,
}

impl System {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Roster => "Roster",
            Self::Etcd => "etcd",
            Self::Consul => "Consul",
            Self::Zookeeper => "ZooKeeper",
        }
    }

    /// Fails unless the server can serve a linearizable read.
    pub(super) async fn check_ready(
        self,
        address: &str,
        connector: &Connector,
        token: Option<&str>,
    ) -> Result<(), Error> {
        let check = async {
            match self {
                Self::Roster => {
                    let client = roster_client(address.parse()?, connector, token)?;
                    client.list_services(Default::default()).await?;
                }
                Self::Etcd => drop(etcd_client(address, connector, None).await?.get("a", None).await?),
                Self::Zookeeper => drop(zookeeper::mode(address).await?),
                Self::Consul => {
                    let nodes = get_json(address, "/v1/catalog/nodes?consistent").await?;
                    let count = nodes.as_array().map_or(0, Vec::len);
                    if count < super::cluster::NODE_COUNT {
                        return Err(Error(format!("only {count} servers have joined")));
                    }
                }
            }
            Ok(())
        };
        tokio::time::timeout(STATUS_TIMEOUT, check).await?
    }

    pub(super) async fn is_leader(
        self,
        address: &str,
        connector: &Connector,
        token: Option<&str>,
    ) -> Result<bool, Error> {
        Ok(match self {
            Self::Roster => {
                let client = roster_client(address.parse()?, connector, token)?;
                client.node_status().await?.role == "leader"
            }
            Self::Etcd => {
                let login = token.map(|_| ConnectOptions::new().with_user("root", ETCD_PASSWORD));
                let status = etcd_client(address, connector, login).await?.status().await?;
                status.header().map(ResponseHeader::member_id) == Some(status.leader())
            }
            Self::Consul => get_json(address, "/v1/agent/self").await?["Stats"]["consul"]["leader"] == "true",
            Self::Zookeeper => zookeeper::mode(address).await? == "leader",
        })
    }
}

fn roster_client(
    endpoint: Endpoint,
    connector: &Connector,
    token: Option<&str>,
) -> Result<roster_client::Client, Error> {
    let options = Options {
        timeout: STATUS_TIMEOUT,
        unavailable_timeout: Duration::ZERO,
        unreachable_timeout: Duration::ZERO,
        connector: connector.clone(),
        token: token.map(Token::new).transpose()?,
        ..Default::default()
    };
    Ok(roster_client::Client::new(endpoint.into(), options))
}

pub(super) async fn etcd_client(
    address: &str,
    connector: &Connector,
    login: Option<ConnectOptions>,
) -> Result<etcd_client::Client, Error> {
    let connection = grpc::Connection::open(&address.parse()?, connector, None).await;
    let channel = etcd_client::Channel::Tonic(connection.map_err(|error| error.message)?.channel);
    Ok(etcd_client::Client::from_channel(channel, login).await?)
}

pub(super) async fn get_json(address: &str, path: &str) -> Result<Value, Error> {
    let response = async { http::Connection::open(address).await?.get(path).await };
    let response = response.await.map_err(|error| error.message)?;
    Ok(serde_json::from_slice(&response.body)?)
}

/// Returns etcd's arguments for `node` in a cluster of `members`. `tls` is a directory that `roster cert` has written.
pub(super) fn etcd_arguments(node: &harness::Node, members: &[harness::Node], tls: Option<&Path>) -> Vec<String> {
    let Addresses { client, peer, .. } = node.addresses;
    let scheme = if tls.is_some() { "https" } else { "http" };
    let initial_cluster: Vec<_> = members
        .iter()
        .map(|member| format!("{}={scheme}://{}", member.name, member.addresses.peer))
        .collect();
    let mut arguments = vec![
        format!("--name={}", node.name),
        format!("--data-dir={}", node.data_dir.display()),
        format!("--listen-client-urls={scheme}://{client}"),
        format!("--advertise-client-urls={scheme}://{client}"),
        format!("--listen-peer-urls={scheme}://{peer}"),
        format!("--initial-advertise-peer-urls={scheme}://{peer}"),
        format!("--initial-cluster={}", initial_cluster.join(",")),
        "--initial-cluster-state=new".into(),
        "--log-level=warn".into(),
    ];
    if let Some(directory) = tls {
        arguments.extend([
            format!("--cert-file={}", directory.join("tls.crt").display()),
            format!("--key-file={}", directory.join("tls.key").display()),
            "--peer-auto-tls".into(),
        ]);
    }
    arguments
}

/// Returns the arguments of a Consul server with the timings that are recommended for production. It accepts any number
/// of connections from one address.
pub(super) fn consul_arguments(node: &harness::Node, own: ExtraAddresses, all: &[ExtraAddresses]) -> Vec<String> {
    let mut arguments = vec![
        "agent".into(),
        "-server".into(),
        format!("-bootstrap-expect={}", all.len()),
        format!("-node={}", node.name),
        format!("-data-dir={}", node.data_dir.display()),
        "-bind=127.0.0.1".into(),
        format!("-server-port={}", node.addresses.peer.port()),
        format!("-http-port={}", own.client.port()),
        format!("-dns-port={}", own.dns.port()),
        format!("-serf-lan-port={}", own.gossip.port()),
        "-serf-wan-port=-1".into(),
        "-retry-interval=200ms".into(),
        "-log-level=warn".into(),
        "-hcl=disable_update_check = true".into(),
        "-hcl=performance { raft_multiplier = 1 }".into(),
        "-hcl=limits { http_max_conns_per_client = 20000 }".into(),
    ];
    let others = all.iter().filter(|other| other.gossip != own.gossip);
    arguments.extend(others.map(|other| format!("-retry-join={}", other.gossip)));
    arguments
}

/// Returns the arguments of the agent that runs beside one of Roster's nodes.
pub(super) fn agent_arguments(node: &harness::Node, own: ExtraAddresses, replaced: System) -> Vec<String> {
    let (protocol, option) = match replaced {
        System::Zookeeper => ("zookeeper", "--keys".into()),
        _ => ("consul", format!("--dns={}", own.dns)),
    };
    vec![
        "agent".into(),
        format!("--name={}", node.name),
        format!("--data-dir={}-agent", node.data_dir.display()),
        format!("--endpoints={}", node.addresses.client),
        format!("--{protocol}={}", own.client),
        option,
    ]
}
