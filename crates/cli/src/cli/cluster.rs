//! The `roster cluster` commands, and the implementation of `roster cluster status`.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

use clap::Subcommand;
use futures_util::future::join_all;
use roster_api::{time::duration_from_proto, v1};
use roster_client::{Client, Endpoint, Error, ErrorKind};

use super::{
    cluster_summary::{Summary, alarm_lines, alarms},
    failure::{Failure, error_object},
    members::{PromoteArgs, RemoveArgs, TransferArgs, print_members},
    session::Session,
    settings::SettingsArgs,
    table::{Table, escape_control_chars, format_age, or_dash},
};
use crate::wire::{json::Json, text::format_bytes};

/// The default timeout of a status request.
const NODE_STATUS_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Subcommand, Debug)]
pub enum ClusterCommand {
    /// Shows whether the cluster is healthy, the status of every node, and the alarms
    ///
    /// The first line summarizes any problems. In JSON output, each node's object includes that line as
    /// `cluster.summary`, and the overall state (healthy, degraded, unavailable, split or unknown) as `cluster.state`.
    ///
    /// Works without a quorum, because each node responds from its own state. Queries the nodes in --endpoints and all
    /// other members. Unreachable nodes are also shown. Fails if the nodes belong to different clusters.
    #[command(after_help = "\
Examples:
  roster cluster status
  roster cluster status -o json | jq -rs '.[0].cluster.state'
  roster cluster status -o json | jq -r 'select(.role == \"leader\") | .header.node'")]
    Status,
    /// Lists the members of the cluster
    ///
    /// LAG shows how far a member is behind the leader, in log entries. A learner receives the log, but doesn't vote.
    #[command(after_help = "Examples:\n  roster cluster members")]
    Members,
    Promote(PromoteArgs),
    Remove(RemoveArgs),
    Transfer(TransferArgs),
    Settings(SettingsArgs),
}

impl ClusterCommand {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        match self {
            Self::Status => print_status(session).await,
            Self::Members => print_members(session).await,
            Self::Promote(args) => args.run(session).await,
            Self::Remove(args) => args.run(session).await,
            Self::Transfer(args) => args.run(session).await,
            Self::Settings(args) => args.run(session).await,
        }
    }
}

/// The status of one node, or the error if it can't be reached.
#[derive(Debug)]
pub(super) struct NodeStatusResult {
    /// The member's name, or an empty string if only the endpoint is known.
    pub(super) name: String,
    pub(super) address: String,
    pub(super) result: Result<v1::GetNodeStatusResponse, Error>,
    /// The node's entry in the member list. If there is a leader, the entry includes the node's status as seen by the
    /// leader.
    pub(super) member: Option<v1::Member>,
    /// The learner that is replacing `member`, which has lost its data.
    pub(super) replacement: Option<v1::Member>,
}

impl NodeStatusResult {
    pub(super) fn has_quorum(&self) -> bool {
        self.result.as_ref().is_ok_and(|status| status.lease_clock_running)
    }

    /// Returns true if the node itself says that it is quarantined. The member list only says so if there is a leader.
    pub(super) fn reports_quarantine(&self) -> bool {
        let mut alarms = self.result.iter().flat_map(|status| &status.alarms);
        alarms.any(|alarm| alarm.member == self.name && matches!(&*alarm.kind, "MEMBER_QUARANTINED" | "LOG_DIVERGED"))
    }

    pub(super) fn cluster_id(&self) -> Option<&str> {
        Some(&self.result.as_ref().ok()?.header.as_ref()?.cluster_id)
    }

    pub(super) fn is_learner(&self) -> bool {
        self.result.as_ref().is_ok_and(|status| status.role == "learner")
    }

    fn lag(&self) -> Option<i64> {
        self.replacement.as_ref().or(self.member.as_ref())?.lag
    }
}

async fn print_status(session: &mut Session) -> Result<(), Failure> {
    let client = session
        .client
        .with_timeout(session.timeout.unwrap_or(NODE_STATUS_TIMEOUT));
    let nodes = if client.endpoints().first().is_unix() {
        query_through_node(&client).await?
    } else {
        query_all_nodes(&client).await
    };
    let summary = Summary::new(&nodes);
    if session.output.is_json() {
        for node in &nodes {
            session.output.print_line(&to_json(node, &summary)?)?;
        }
    } else {
        let wide = session.output.is_wide();
        session.output.print_line(&escape_control_chars(&summary.summary))?;
        session.output.print_lines(table(&nodes, wide).lines())?;
        session.output.print_lines(alarm_lines(&nodes, SystemTime::now()))?;
    }
    let statuses = nodes.iter().filter_map(|node| node.result.as_ref().ok());
    if statuses
        .map(|status| &status.mounts_hash)
        .collect::<BTreeSet<_>>()
        .len()
        > 1
    {
        let warning =
            "the nodes have different mounts, so etcd clients see different keys: compare their --config files";
        session.output.flush()?;
        session.output.print_note(warning);
    }
    if summary.is_split() {
        session.output.flush()?;
        let advice =
            "the nodes belong to different clusters: check --endpoints, and see docs/operations.md#other_cluster";
        return Err(Failure::Other(advice.into()));
    }
    // Succeed if any node responded. Errors from the other nodes have already been printed.
    match nodes.into_iter().map(|node| node.result).reduce(Result::or) {
        Some(Err(error)) => Err(error.into()),
        Some(Ok(_)) | None => Ok(()),
    }
}

/// Asks one node to collect the status of all members. A user who connects through the admin socket may lack the CA
/// certificate that is needed to query the members directly.
async fn query_through_node(client: &Client) -> Result<Vec<NodeStatusResult>, Error> {
    let convert = |v1::MemberStatus { member, status, error }| {
        let v1::Member {
            name,
            client_address: address,
            ..
        } = member.unwrap_or_default();
        let result = status.ok_or_else(|| Error::new(&address, ErrorKind::Unreachable(error)));
        NodeStatusResult {
            name,
            address,
            result,
            member: None,
            replacement: None,
        }
    };
    let (statuses, members) = tokio::try_join!(client.cluster_status(), client.members())?;
    let mut nodes: Vec<NodeStatusResult> = Vec::new();
    for node in statuses.members.into_iter().map(convert) {
        // A replacement comes after its predecessor, and takes its row.
        nodes.retain(|earlier| earlier.name != node.name);
        nodes.push(node);
    }
    Ok(with_members(nodes, &members.members))
}

fn with_members(mut nodes: Vec<NodeStatusResult>, members: &[v1::Member]) -> Vec<NodeStatusResult> {
    for node in &mut nodes {
        let mut namesakes = members.iter().filter(|member| member.name == node.name).cloned();
        (node.member, node.replacement) = (namesakes.next(), namesakes.next());
    }
    nodes
}

/// Queries the status of all configured endpoints, and then of any members that aren't among them.
async fn query_all_nodes(client: &Client) -> Vec<NodeStatusResult> {
    let endpoints = client.endpoints().as_slice();
    let addresses = endpoints.iter().map(Endpoint::to_string);
    let mut nodes = join_all(addresses.map(|address| query_node(client, address, None))).await;
    let members = list_members(client, &nodes).await;
    for (node, endpoint) in nodes.iter_mut().zip(endpoints).filter(|(node, _)| node.result.is_err()) {
        let is_at_endpoint =
            |member: &&v1::Member| endpoint.parse_member_address(&member.client_address).as_ref() == Ok(endpoint);
        if let Some(member) = members.iter().find(is_at_endpoint) {
            node.name.clone_from(&member.name);
        }
    }
    // Deduplicate by name and cluster, since two endpoints can point to the same node. Keep results without a name:
    // they come from unreachable endpoints that couldn't be matched to a member.
    let mut seen = BTreeSet::new();
    nodes.retain(|node| node.name.is_empty() || seen.insert((node.name.clone(), node.cluster_id().map(str::to_owned))));
    nodes.retain(|node| node.result.is_ok() || !seen.iter().any(|(name, id)| *name == node.name && id.is_some()));
    let mut names: BTreeSet<_> = seen.into_iter().map(|(name, _)| name).collect();
    let other_members = members
        .iter()
        .filter(|member| names.insert(member.name.clone()))
        .cloned();
    nodes.extend(
        join_all(other_members.map(|member| query_node(client, member.client_address, Some(member.name)))).await,
    );
    nodes.sort_by_key(|node| (node.name.is_empty(), node.name.clone()));
    with_members(nodes, &members)
}

/// Requests the status of one node. `name` defaults to the name in the response.
async fn query_node(client: &Client, mut address: String, name: Option<String>) -> NodeStatusResult {
    // Members advertise their addresses without a scheme.
    let endpoint = match name {
        Some(_) => client.endpoints().first().parse_member_address(&address),
        None => address.parse(),
    };
    let result = match endpoint {
        Ok(endpoint) => {
            address = endpoint.to_string();
            let result = Client::for_node(endpoint, client.options().clone()).node_status().await;
            result.and_then(|status| match header(&status).node {
                other if name.as_ref().is_some_and(|name| *name != other) => {
                    let cause = format!("this address belongs to node {other}: check --client-advertise-addr");
                    Err(Error::new(&address, ErrorKind::Unreachable(cause)))
                }
                _ => Ok(status),
            })
        }
        Err(error) => Err(Error::new(&address, ErrorKind::Unreachable(error.to_string()))),
    };
    let name = name.unwrap_or_else(|| result.as_ref().map(header).unwrap_or_default().node);
    NodeStatusResult {
        name,
        address,
        result,
        member: None,
        replacement: None,
    }
}

/// Asks each reachable endpoint for the cluster's members, and returns the first non-empty list. Nodes that report a
/// quorum are queried first, because their member list comes from the leader. Quarantined nodes come last, because
/// theirs may be from an old disk. `nodes` must be in the same order as the client's endpoints.
async fn list_members(client: &Client, nodes: &[NodeStatusResult]) -> Vec<v1::Member> {
    let mut candidates: Vec<_> = client.endpoints().as_slice().iter().zip(nodes).collect();
    candidates.sort_by_key(|(_, node)| (node.reports_quarantine(), !node.has_quorum()));
    for (endpoint, node) in candidates {
        let client = Client::for_node(endpoint.clone(), client.options().clone());
        if node.result.is_ok()
            && let Ok(response) = client.members().await
            && !response.members.is_empty()
        {
            return response.members;
        }
    }
    Vec::new()
}

fn header(status: &v1::GetNodeStatusResponse) -> v1::Header {
    status.header.clone().unwrap_or_default()
}

fn table(nodes: &[NodeStatusResult], wide: bool) -> Table<'_, NodeStatusResult> {
    let age = |duration: Option<_>| duration.and_then(duration_from_proto).map(format_age);
    let ago = |duration| age(duration).map_or("never".into(), |age| format!("{age} ago"));
    let clock_state = |is_running| if is_running { "running" } else { "stopped" };
    let disk_free = |status: &v1::GetNodeStatusResponse| {
        let bytes = status.disk_free_bytes.and_then(|bytes| bytes.try_into().ok());
        bytes.map(format_bytes).unwrap_or_default()
    };
    let alarm_kinds = |node: &NodeStatusResult| {
        let own = alarms(nodes)
            .into_iter()
            .filter(|alarm| !node.name.is_empty() && alarm.member == node.name);
        let kinds: BTreeSet<_> = own.map(|alarm| alarm.kind.as_str()).collect();
        or_dash(&Vec::from_iter(kinds).join(","))
    };
    Table::new(nodes)
        .column("NODE", |node| or_dash(&node.name))
        .column("ADDRESS", |node| &node.address)
        .column("ROLE", |node| {
            or_dash(match &node.result {
                Ok(status) => &status.role,
                Err(error) if error.reason().is_some() => "unknown",
                Err(_) => "unreachable",
            })
        })
        .column("LAG", |node| match (node.lag(), &node.result) {
            (_, Ok(status)) if status.role == "leader" => "-".into(),
            (lag, _) => lag.map_or("-".into(), |lag| lag.to_string()),
        })
        .column("DISK FREE", status_cell(disk_free))
        .column_if(wide, "LEADER", status_cell(|status| status.leader.clone()))
        .column_if(wide, "TERM", status_cell(|status| header(status).term))
        .column_if(wide, "QUORUM", status_cell(|status| ago(status.since_quorum)))
        .column_if(
            wide,
            "LEASE CLOCK",
            status_cell(|status| clock_state(status.lease_clock_running)),
        )
        .column("REVISION", status_cell(|status| header(status).revision))
        .column_if(wide, "LOG", status_cell(|status| status.log_index))
        .column_if(wide, "APPLIED", status_cell(|status| status.applied_index))
        .column_if(wide, "VERSION", status_cell(|status| status.version.clone()))
        .column_if(
            wide,
            "UPTIME",
            status_cell(|status| age(status.uptime).unwrap_or_default()),
        )
        .column_if(wide, "CLUSTER", status_cell(|status| header(status).cluster_id))
        .column("ALARMS", alarm_kinds)
        .column_if(nodes.iter().any(|node| node.result.is_err()), "ERROR", error_cell)
}

/// Returns a formatter that shows a field of the status, or `-` for an unreachable node.
fn status_cell<T: ToString>(field: impl Fn(&v1::GetNodeStatusResponse) -> T) -> impl Fn(&NodeStatusResult) -> String {
    move |node| match &node.result {
        Ok(status) => or_dash(&field(status).to_string()),
        Err(_) => "-".into(),
    }
}

/// Formats a node's error for the ERROR column. Omits the address, which the ADDRESS column already shows.
fn error_cell(node: &NodeStatusResult) -> String {
    let Err(error) = &node.result else { return String::new() };
    match &error.kind {
        ErrorKind::Unreachable(cause) | ErrorKind::ConnectionLost(cause) => cause.clone(),
        ErrorKind::Timeout(timeout) => format!("no response within {}", format_age(*timeout)),
        _ => error.to_string(),
    }
}

/// Formats a node's status as JSON, with the additional fields `address`, `lag`, `error` and `cluster`.
fn to_json(node: &NodeStatusResult, summary: &Summary) -> Result<String, Failure> {
    let mut status = node.result.clone().unwrap_or_default();
    if node.result.is_err() {
        status.header.get_or_insert_default().node.clone_from(&node.name);
    }
    let mut json = serde_json::to_value(Json::new(&status))?;
    json["address"] = node.address.clone().into();
    json["lag"] = node.lag().map(|lag| lag.to_string()).into();
    json["cluster"] = serde_json::to_value(summary)?;
    json["error"] = serde_json::to_value(node.result.as_ref().err().map(error_object))?;
    Ok(json.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reachable_node() -> NodeStatusResult {
        NodeStatusResult {
            name: "n1".into(),
            address: "10.0.0.1:7400".into(),
            result: Ok(v1::GetNodeStatusResponse {
                header: Some(v1::Header {
                    node: "n1".into(),
                    revision: 42,
                    ..Default::default()
                }),
                role: "leader".into(),
                disk_free_bytes: Some(61 << 30),
                alarms: vec![v1::Alarm {
                    kind: "MEMBER_UNREACHABLE".into(),
                    member: "n2".into(),
                    ..Default::default()
                }],
                ..Default::default()
            }),
            member: None,
            replacement: None,
        }
    }

    fn unreachable_node() -> NodeStatusResult {
        NodeStatusResult {
            replacement: None,
            name: "n2".into(),
            address: "10.0.0.2:7400".into(),
            result: Err(Error::new(
                "10.0.0.2:7400",
                ErrorKind::Unreachable("Connection refused".into()),
            )),
            member: Some(v1::Member {
                lag: Some(7),
                ..Default::default()
            }),
        }
    }

    #[test]
    fn status_shows_unreachable_nodes() {
        let lines = table(&[reachable_node(), unreachable_node()], false).lines();
        assert_eq!(
            lines,
            [
                "NODE  ADDRESS        ROLE         LAG  DISK FREE  REVISION  ALARMS              ERROR",
                "n1    10.0.0.1:7400  leader       -    61 GiB     42        -",
                "n2    10.0.0.2:7400  unreachable  7    -          -         MEMBER_UNREACHABLE  Connection refused",
            ]
        );
    }

    #[test]
    fn json_has_same_keys_for_unreachable_nodes() {
        let keys = |node: &NodeStatusResult| -> Vec<String> {
            let text = to_json(node, &Summary::new(&[])).unwrap();
            let value: serde_json::Value = serde_json::from_str(&text).unwrap();
            let object = value.as_object().expect("an object");
            object.keys().cloned().collect()
        };
        assert_eq!(keys(&reachable_node()), keys(&unreachable_node()));
        let text = to_json(&unreachable_node(), &Summary::new(&[])).unwrap();
        let value: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(value["error"]["code"], "UNAVAILABLE");
        assert_eq!(value["header"]["node"], "n2");
    }
}
