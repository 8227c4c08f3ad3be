//! The four-letter commands, with which programs check a server.

use super::{
    session::{TIMEOUT_MAX_MS, TIMEOUT_MIN_MS},
    store::NodeStore,
};
use crate::{
    agent::{anonymous::Level, backend::Snapshot, protocol::Protocol, shared::context::Context},
    mount::Adapter,
};

const NOT_SERVING: &str = "This ZooKeeper instance is not currently serving requests\n";
const VERSION: &str = concat!("3.8.0-roster-", env!("CARGO_PKG_VERSION"));

pub(super) fn answer(context: &Context, nodes: Option<&NodeStore>, command: &str) -> String {
    let snapshot = context
        .backend
        .snapshot()
        .ok()
        .filter(|_| *context.are_nodes_loaded.borrow());
    let connections = context.counts.open_connections(Protocol::Zookeeper);
    match (command, snapshot) {
        ("ruok", _) => "imok".into(),
        _ if context.config.policy.anonymous.level() == Level::Unknown => NOT_SERVING.into(),
        _ if context.config.policy.requires_token() => {
            format!("{command} is not allowed: this agent requires a token, and only answers ruok without one\n")
        }
        ("envi", _) => format!(
            "Environment:\nzookeeper.version={VERSION}\nhost.name={}\n",
            context.config.name
        ),
        ("conf", _) => configuration(context),
        ("srvr" | "stat" | "mntr" | "isro", None) => NOT_SERVING.into(),
        ("isro", Some(_)) if context.backend.are_disks_full() => "ro".into(),
        ("isro", Some(_)) if context.backend.is_full() && context.config.keys => "ro".into(),
        ("isro", Some(_)) => "rw".into(),
        ("srvr" | "stat", Some(snapshot)) => format!(
            "Zookeeper version: {VERSION}\nConnections: {connections}\nZxid: {:#x}\nMode: standalone\nNode count: {}\n",
            snapshot.revision.0,
            node_count(context, nodes, &snapshot)
        ),
        ("mntr", Some(snapshot)) => format!(
            "zk_version\t{VERSION}\nzk_server_state\tstandalone\nzk_num_alive_connections\t{connections}\n\
             zk_znode_count\t{}\nzk_uptime\t{}\n",
            node_count(context, nodes, &snapshot),
            context.counts.started_at.elapsed().unwrap_or_default().as_millis()
        ),
        _ => format!("{command} is not supported: Roster answers ruok, srvr, stat, mntr, conf, envi and isro\n"),
    }
}

fn configuration(context: &Context) -> String {
    let listeners = context.config.listeners.iter();
    let own = listeners.filter(|(protocol, _)| *protocol == Protocol::Zookeeper);
    let port = String::from_iter(own.map(|(_, address)| format!("clientPort={}\n", address.port())));
    format!("{port}minSessionTimeout={TIMEOUT_MIN_MS}\nmaxSessionTimeout={TIMEOUT_MAX_MS}\n")
}

/// Counts the root, the stored nodes and the instances, but not the parents that instances only imply.
fn node_count(context: &Context, nodes: Option<&NodeStore>, snapshot: &Snapshot) -> usize {
    let mounts = context.config.mounts.for_adapter(Adapter::Zookeeper);
    let instances: usize = mounts.map(|mount| snapshot.paths.shown.count(mount)).sum();
    nodes.map_or(0, |store| store.nodes().entries.len()).max(1) + instances
}
