//! `roster cluster status` and `roster cluster members`. The module [`super::settings`] has the third subcommand.

use std::{collections::BTreeSet, time::Duration};

use clap::{Args, Subcommand};
use futures_util::future::join_all;
use roster_client::{Client, Endpoint, Error, Options};

use super::{
    durations,
    failure::{ErrorObject, Failure},
    json,
    session::Session,
    settings::SettingsArgs,
    table::Table,
};
use crate::wire::{time::duration_from_proto, v1};

/// The default time limit for the response of a node.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Subcommand, Debug)]
pub(super) enum ClusterCommand {
    Status(StatusArgs),
    Members(MembersArgs),
    Settings(SettingsArgs),
}

/// Shows the status of every node
///
/// Works without a quorum, because each node responds from its own state. The nodes are those in --endpoints and all
/// members that one of them knows. Nodes that can't be reached are also shown.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster cluster status
  roster cluster status -o json | jq -r 'select(.role == \"leader\") | .header.node'")]
pub(super) struct StatusArgs {}

/// Lists the members of the cluster
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster cluster members")]
pub(super) struct MembersArgs {}

impl ClusterCommand {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        match self {
            Self::Status(StatusArgs {}) => status(session).await,
            Self::Members(MembersArgs {}) => members(session).await,
            Self::Settings(args) => args.run(session).await,
        }
    }
}

async fn members(session: &mut Session) -> Result<(), Failure> {
    let response = session.client.members().await?;
    if session.output.is_json() {
        return session.output.message("ListMembersResponse", &response);
    }
    let mut table = Table::new(["NODE", "ID", "ROLE", "CLIENT", "PEER"]);
    for member in &response.members {
        table.row([
            member.name.clone(),
            member.member_id.to_string(),
            member.role().as_str_name().to_ascii_lowercase(),
            member.client_address.clone(),
            member.peer_address.clone(),
        ]);
    }
    session.output.table(&table)
}

/// The status of one node, or the error if it can't be reached.
#[derive(Debug)]
struct NodeResult {
    /// The member's name, or an empty string if only the endpoint is known.
    name: String,
    /// The address that was called.
    address: String,
    answer: Result<v1::GetNodeStatusResponse, Error>,
}

async fn status(session: &mut Session) -> Result<(), Failure> {
    let client = session.client.with_timeout(session.timeout.unwrap_or(NODE_TIMEOUT));
    let requested_ids = query_all(&client).await;
    if session.output.is_json() {
        for node in &requested_ids {
            session.output.line(&object(node)?)?;
        }
    } else {
        let wide = session.output.is_wide();
        session.output.table(&table(&requested_ids, wide))?;
    }
    // One response is enough for success, because the output contains the errors of the other nodes.
    match requested_ids.into_iter().map(|node| node.answer).reduce(Result::or) {
        Some(Err(error)) => Err(error.into()),
        Some(Ok(_)) | None => Ok(()),
    }
}

/// Requests the status from all endpoints, and then from the members that aren't among them.
async fn query_all(client: &Client) -> Vec<NodeResult> {
    let endpoints = client.endpoints().as_slice();
    let carries_responses = join_all(endpoints.iter().map(|endpoint| query(client, endpoint))).await;
    let members = known_members(client, endpoints, &carries_responses).await;

    let mut names: BTreeSet<String> = BTreeSet::new();
    let mut results = Vec::new();
    for (endpoint, answer) in endpoints.iter().zip(carries_responses) {
        let address = endpoint.to_string();
        let name = match &answer {
            Ok(status) => status.header.as_ref().map(|header| header.node.clone()),
            Err(_) => {
                let member = members.iter().find(|member| member.client_address == address);
                member.map(|member| member.name.clone())
            }
        }
        .unwrap_or_default();
        // Two endpoints can belong to the same node.
        if name.is_empty() || names.insert(name.clone()) {
            results.push(NodeResult { name, address, answer });
        }
    }
    let others: Vec<&v1::Member> = members.iter().filter(|member| !names.contains(&member.name)).collect();
    let answers = join_all(others.iter().map(|member| query_member(client, member))).await;
    results.extend(others.iter().zip(answers).map(|(member, answer)| NodeResult {
        name: member.name.clone(),
        address: member.client_address.clone(),
        answer,
    }));
    // An endpoint that failed and has no name probably belongs to a member that is listed with another address. It
    // isn't known which one, so both are shown. Nodes without a name come last.
    results.sort_by(|a, b| (a.name.is_empty(), &a.name).cmp(&(b.name.is_empty(), &b.name)));
    results
}

/// Returns a client that calls only this node, and only once.
fn single_node_client(client: &Client, endpoint: &Endpoint) -> Client {
    let options = Options {
        unavailable_timeout: Duration::ZERO,
        unreachable_timeout: Duration::ZERO,
        ..client.options().clone()
    };
    Client::new(endpoint.clone().into(), options)
}

async fn query(client: &Client, endpoint: &Endpoint) -> Result<v1::GetNodeStatusResponse, Error> {
    single_node_client(client, endpoint).node_status().await
}

async fn query_member(client: &Client, member: &v1::Member) -> Result<v1::GetNodeStatusResponse, Error> {
    match member.client_address.parse::<Endpoint>() {
        Ok(endpoint) => query(client, &endpoint).await,
        Err(problem) => Err(Error::Unreachable {
            endpoint: member.client_address.clone(),
            problem: problem.to_string(),
            outcome: None,
        }),
    }
}

/// Returns the members as the first node that responds knows them.
async fn known_members<T>(client: &Client, endpoints: &[Endpoint], answers: &[Result<T, Error>]) -> Vec<v1::Member> {
    for (endpoint, answer) in endpoints.iter().zip(answers) {
        if answer.is_err() {
            continue;
        }
        match single_node_client(client, endpoint).members().await {
            Ok(response) if !response.members.is_empty() => return response.members,
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "a node did not list the members"),
        }
    }
    Vec::new()
}

fn table(results: &[NodeResult], wide: bool) -> Table {
    let mut headings = vec![
        "NODE",
        "ADDRESS",
        "ROLE",
        "LEADER",
        "TERM",
        "QUORUM",
        "LEASE CLOCK",
        "REVISION",
    ];
    if wide {
        headings.extend(["LOG", "APPLIED", "VERSION", "UPTIME", "CLUSTER"]);
    }
    let columns = headings.len();
    if results.iter().any(|node| node.answer.is_err()) {
        headings.push("ERROR");
    }
    let mut table = Table::new(headings);
    for node in results {
        let name = if node.name.is_empty() { "-" } else { &node.name };
        let mut cells = vec![name.to_owned(), node.address.clone()];
        match &node.answer {
            Ok(status) => cells.extend(row(status, wide)),
            Err(error) => {
                cells.push("unreachable".into());
                cells.resize(columns, "-".into());
                cells.push(short(error));
            }
        }
        table.row(cells);
    }
    table
}

fn row(status: &v1::GetNodeStatusResponse, wide: bool) -> Vec<String> {
    let header = status.header.clone().unwrap_or_default();
    let dash = |text: &str| {
        if text.is_empty() {
            "-".to_owned()
        } else {
            text.to_owned()
        }
    };
    let quorum = match status.since_quorum.and_then(duration_from_proto) {
        Some(since) => format!("{} ago", durations::age(since)),
        None => "never".into(),
    };
    let clock = if status.lease_clock_running {
        "running"
    } else {
        "stopped"
    };
    let mut cells = vec![
        dash(&status.role),
        dash(&status.leader),
        header.term.to_string(),
        quorum,
        clock.to_owned(),
        header.revision.to_string(),
    ];
    if wide {
        cells.extend([
            status.log_index.to_string(),
            status.applied_index.to_string(),
            dash(&status.version),
            status
                .uptime
                .and_then(duration_from_proto)
                .map_or_else(|| "-".into(), durations::age),
            header.cluster_id,
        ]);
    }
    cells
}

/// Returns the reason why a node can't be reached. The address is omitted, because it has its own column.
fn short(error: &Error) -> String {
    match error {
        Error::Unreachable { problem, .. } | Error::ConnectionLost { problem, .. } => problem.clone(),
        Error::Timeout { waited, .. } => format!("no response within {}", durations::age(*waited)),
        other => other.to_string(),
    }
}

/// Returns a node's response as in the API's JSON, with the address that was called and the error, if there was one.
fn object(node: &NodeResult) -> Result<String, Failure> {
    let status = match &node.answer {
        Ok(status) => status.clone(),
        Err(_) => v1::GetNodeStatusResponse {
            header: Some(v1::Header {
                node: node.name.clone(),
                ..Default::default()
            }),
            ..Default::default()
        },
    };
    let mut object = json::value("GetNodeStatusResponse", &status).map_err(Failure::Failed)?;
    let error = node.answer.as_ref().err().map(ErrorObject::from_call);
    let error = serde_json::to_value(error).map_err(|error| Failure::Failed(error.to_string()))?;
    if let Some(fields) = object.as_object_mut() {
        fields.insert("address".into(), node.address.clone().into());
        fields.insert("error".into(), error);
    }
    Ok(object.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reached() -> NodeResult {
        NodeResult {
            name: "n1".into(),
            address: "10.0.0.1:7400".into(),
            answer: Ok(v1::GetNodeStatusResponse {
                header: Some(v1::Header {
                    node: "n1".into(),
                    term: 3,
                    revision: 42,
                    ..Default::default()
                }),
                role: "leader".into(),
                leader: "n1".into(),
                since_quorum: Some(prost_types::Duration {
                    seconds: 0,
                    nanos: 80_000_000,
                }),
                lease_clock_running: true,
                ..Default::default()
            }),
        }
    }

    fn unreached() -> NodeResult {
        NodeResult {
            name: "n2".into(),
            address: "10.0.0.2:7400".into(),
            answer: Err(Error::Unreachable {
                endpoint: "10.0.0.2:7400".into(),
                problem: "Connection refused (os error 111)".into(),
                outcome: None,
            }),
        }
    }

    #[test]
    fn status_shows_unreachable_nodes() {
        let lines = table(&[reached(), unreached()], false).lines();
        assert_eq!(
            lines,
            [
                "NODE  ADDRESS        ROLE         LEADER  TERM  QUORUM    LEASE CLOCK  REVISION  ERROR",
                "n1    10.0.0.1:7400  leader       n1      3     80ms ago  running      42",
                "n2    10.0.0.2:7400  unreachable  -       -     -         -            -         Connection refused (os error 111)",
            ]
        );
    }

    #[test]
    fn json_has_same_keys_for_unreachable_nodes() {
        let keys = |node: &NodeResult| -> Vec<String> {
            let text = object(node).expect("describable");
            let value: serde_json::Value = serde_json::from_str(&text).expect("JSON");
            let object = value.as_object().expect("an object");
            object.keys().cloned().collect()
        };
        assert_eq!(keys(&reached()), keys(&unreached()));
        let text = object(&unreached()).expect("describable");
        let value: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        assert_eq!(value["error"]["code"], "UNAVAILABLE");
        assert_eq!(value["header"]["node"], "n2");
    }
}
