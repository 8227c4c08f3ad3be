//! `roster explain`: shows why an instance is registered, or why it was removed. The module `service` explains a whole
//! service.
//!
//! Each node keeps its own history in memory, and loses the older part when it restarts or receives a snapshot. The
//! command therefore asks all nodes, and merges their answers.

mod merge;
mod service;
mod text;

use std::time::{Duration, SystemTime};

use clap::Args;
use futures_util::future::join_all;
use roster_api::{
    error::Reason,
    time::duration_from_proto,
    v1::{self, service_event::Kind},
};
use roster_client::{Client, Error};

use self::merge::{History, merge};
use super::{edit::TargetArgs, failure::Failure, rules, session::Session, suggest, timeline};
use crate::wire::json::Json;

/// The default timeout for each node's response.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum age at which a node's state is considered current. If even the most up-to-date node exceeds this age,
/// the command warns that its output may be outdated.
const AGE_WARNING_THRESHOLD: Duration = Duration::from_secs(2);
/// The number of rows of a service or an instance that are read from the timeline.
const TIMELINE_ROWS_MAX: usize = 1_000;

/// Shows what has happened to a service or an instance, when, and who did it
///
/// For a service, lists its instances, its outages and other changes, and its watchers. For an
/// instance, shows why it is registered or was removed, and merges its changes from all nodes, or from one if connected
/// to an admin socket. Each node retains up to 100,000 of the latest changes across all instances. Works without a
/// quorum.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster explain web
  roster explain web/1
  roster explain web/1 -o json | jq '.events[0]'    # the latest change")]
pub struct ExplainArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// Maximum number of changes to show
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    limit: u16,
}

/// A node's response, and a client for that node.
struct NodeResponse {
    client: Client,
    response: v1::ExplainInstanceResponse,
}

impl NodeResponse {
    fn header(&self) -> v1::Header {
        self.response.header.clone().unwrap_or_default()
    }
}

impl ExplainArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let client = session.client.with_timeout(session.timeout.unwrap_or(NODE_TIMEOUT));
        if let Some(name) = self.target.service_alone() {
            return service::run(session, &client, name, self.limit.into()).await;
        }
        let key = self.target.key(session, "explain")?;
        let request = v1::ExplainInstanceRequest {
            key: Some(key.clone()),
            limit: self.limit.into(),
        };
        let (answers, mut notes) = query_all_nodes(&client, &request).await?;
        let newest = &answers[0];
        let age = newest.header().age.and_then(duration_from_proto);
        if age.is_none_or(|age| age > AGE_WARNING_THRESHOLD) {
            notes.push("the nodes that answered have no quorum, so later changes may be missing".into());
        }
        let instance = read_instance(&newest.client, &key).await?;
        let removals = read_removals(&newest.client, &key).await.unwrap_or_else(|error| {
            notes.push(format!("authors and older removals are missing: {error}"));
            Vec::new()
        });
        let newest_client = newest.client.clone();
        let nodes: Vec<_> = answers.iter().map(|answer| answer.header().node).collect();
        let mut history = merge(answers.into_iter().map(|answer| answer.response), self.limit.into());
        history.has_more |= removals.len() > usize::from(self.limit);
        history.removals.extend(removals.into_iter().take(self.limit.into()));

        match read_rows(&newest_client, &key, stale_read()).await {
            Ok(rows) => history.actions = rows.into_iter().filter(timeline::is_operator_action).collect(),
            Err(error) => notes.push(format!("the authors of drains and updates are missing: {error}")),
        }
        if instance.is_none() && history.events.is_empty() && history.removals.is_empty() {
            notes.extend(suggest::for_instance(session, &key).await);
        }

        if let Some(instance) = instance.as_ref().filter(|it| it.drain.is_some() || it.share.is_some()) {
            let mut rules = rules::of_service(&newest_client, &key.namespace, &key.service, Some(stale_read())).await?;
            rules.retain(|rule| rules::steers(rule, instance));
            notes.extend(rules.iter().map(rules::sentence));
        }

        let summary = text::summary(&key, instance.as_ref(), &history, SystemTime::now());
        if session.output.is_json() {
            return session
                .output
                .print_line(&to_json(&summary, instance.as_ref(), &history, &nodes, &notes));
        }
        session.output.print_line(&summary)?;
        session
            .output
            .print_lines(text::history_lines(&key.id, &history, &nodes, self.limit.into()))?;
        session.output.flush()?;
        for note in notes {
            session.output.print_note(&note);
        }
        Ok(())
    }
}

/// Sends the request to the configured endpoints, and then to the remaining members. Returns the responses, along with
/// notes about the members whose history is missing. There is always at least one response, and the most up-to-date
/// response comes first.
async fn query_all_nodes(
    client: &Client,
    request: &v1::ExplainInstanceRequest,
) -> Result<(Vec<NodeResponse>, Vec<String>), Failure> {
    let ask = async |endpoint| {
        let client = Client::for_node(endpoint, client.options().clone());
        let response = client.explain_instance(request.clone()).await?;
        Ok::<_, Error>(NodeResponse { client, response })
    };
    let endpoints = client.endpoints().as_slice();
    let mut results = join_all(endpoints.iter().cloned().map(ask)).await;
    // If all requests failed, prefer an error that a node returned, such as an invalid name, over a connection error.
    results.sort_by_key(|result| result.as_ref().err().map(|error| error.reason().is_none()));
    let mut results = results.into_iter();
    let first = results.next().expect("there is at least one endpoint")?;
    let (cluster_id, members) = (first.header().cluster_id, first.client.members().await);
    let mut answers: Vec<_> = [first].into_iter().chain(results.flatten()).collect();

    let mut notes = Vec::from_iter(
        members
            .as_ref()
            .err()
            .map(|error| format!("cannot list the members: {error}")),
    );
    let members = members.map(|response| response.members).unwrap_or_default();
    let has_answered = |answers: &[NodeResponse], name: &str| answers.iter().any(|answer| answer.header().node == name);
    if !endpoints[0].is_unix() {
        let others = members.iter().filter(|member| !has_answered(&answers, &member.name));
        let others = others.filter_map(|member| endpoints[0].parse_member_address(&member.client_address).ok());
        let others: Vec<_> = others.filter(|endpoint| !endpoints.contains(endpoint)).collect();
        answers.extend(join_all(others.into_iter().map(ask)).await.into_iter().flatten());
    }
    // Revisions of different clusters can't be merged.
    answers.retain(|answer| answer.header().cluster_id == cluster_id);
    answers.sort_by_key(|answer| answer.header().node);
    answers.dedup_by_key(|answer| answer.header().node);
    answers.sort_by_key(|answer| {
        let v1::Header { revision, age, .. } = answer.header();
        (-revision, age.and_then(duration_from_proto).unwrap_or(Duration::MAX))
    });
    let missing = members.iter().filter(|member| !has_answered(&answers, &member.name));
    notes.extend(missing.map(|member| format!("the history from node {} is missing", member.name)));
    Ok((answers, notes))
}

/// Reads an instance from one node's local state.
async fn read_instance(client: &Client, key: &v1::InstanceKey) -> Result<Option<v1::Instance>, Error> {
    let request = v1::GetRequest {
        key: Some(key.clone()),
        read: Some(stale_read()),
    };
    match client.get(request).await {
        Ok(response) => Ok(response.instance),
        Err(error) if error.reason() == Some(Reason::InstanceNotFound) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads the remembered removals of an instance from one node's local state, newest first.
async fn read_removals(client: &Client, key: &v1::InstanceKey) -> Result<Vec<v1::ServiceEvent>, Error> {
    let request = v1::ExplainServiceRequest {
        namespace: key.namespace.clone(),
        service: key.service.clone(),
        read: Some(stale_read()),
    };
    let mut events = client.explain_service(request).await?.events;
    events.retain(|it| it.id == key.id && matches!(it.kind(), Kind::Deregistered | Kind::Expired | Kind::Revoked));
    Ok(events)
}

/// Reads the newest rows of an instance, or of its service if the id is empty.
async fn read_rows(
    client: &Client,
    key: &v1::InstanceKey,
    read: v1::ReadOptions,
) -> Result<Vec<v1::TimelineRow>, Error> {
    let v1::InstanceKey { namespace, service, id } = key.clone();
    let request = v1::ListTimelineRequest {
        namespace: if namespace.is_empty() {
            "default".into()
        } else {
            namespace
        },
        service,
        id,
        read: Some(read),
        ..Default::default()
    };
    Ok(timeline::read(client, request, TIMELINE_ROWS_MAX).await?.rows)
}

fn stale_read() -> v1::ReadOptions {
    v1::ReadOptions {
        consistency: v1::read_options::Consistency::Stale.into(),
        ..Default::default()
    }
}

fn to_json(
    summary: &str,
    instance: Option<&v1::Instance>,
    history: &History,
    nodes: &[String],
    notes: &[String],
) -> String {
    let json = serde_json::json!({
        "summary": summary,
        "instance": instance.map(Json::new),
        "events": history.events.iter().map(Json::new).collect::<Vec<_>>(),
        "removals": history.removals.iter().map(Json::new).collect::<Vec<_>>(),
        "actions": history.actions.iter().map(Json::new).collect::<Vec<_>>(),
        "sinceRevision": history.since_revision.to_string(),
        "more": history.has_more,
        "nodes": nodes,
        "notes": notes,
    });
    json.to_string()
}
