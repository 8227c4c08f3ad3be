//! Selects the target nodes of a run and connects to them.

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use roster_client::Endpoint;
use serde_json::{Map, Value, json};
use tonic::transport::{Channel, Endpoint as TransportEndpoint};

use crate::{
    Failure, Session,
    backend::{Backend, Connection, Member},
    options::{ConnectionCount, NodeSelection},
};

/// The timeout for status requests and connection attempts.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The target nodes of a run and the connections to them.
#[derive(Clone, Debug)]
pub(crate) struct TargetNodes<C> {
    members: Vec<Member>,
    connections: Vec<C>,
}

impl<C: Connection> TargetNodes<C> {
    /// Selects the nodes and connects to them.
    pub(crate) async fn connect(
        session: &mut Session<'_, impl Backend<Connection = C>>,
        selection: NodeSelection,
        connections: ConnectionCount,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        let (reachable, unreachable) = probe_members(&session.backend).await?;
        for (endpoint, error) in unreachable {
            session
                .console
                .warn(&format!("skipping unreachable node {endpoint}: {error}"));
        }
        let members = select_members(reachable, selection)?;
        let count = connections.count(members.len());
        let channels = try_join_all(
            (0..count).map(|index| open_channel(&session.backend, &members[index % members.len()].endpoint)),
        )
        .await?;
        let connections = channels
            .into_iter()
            .map(|channel| session.backend.connection(channel, timeout));
        let connections = try_join_all(connections).await?;
        Ok(Self { members, connections })
    }

    /// Returns the connection for a task. Connections are assigned round-robin.
    pub(crate) fn connection(&self, task: usize) -> C {
        self.connections[task % self.connections.len()].clone()
    }

    pub(crate) fn connection_count(&self) -> usize {
        self.connections.len()
    }

    /// Adds the nodes and the number of connections to the parameters of a report.
    pub(crate) fn add_parameters(&self, parameters: &mut Map<String, Value>) {
        let nodes = self.members.iter().map(|member| {
            json!({
                "name": member.name,
                "endpoint": member.endpoint.to_string(),
                "leader": member.is_leader,
            })
        });
        parameters.insert("nodes".into(), nodes.collect());
        parameters.insert("connections".into(), self.connection_count().into());
    }
}

/// Returns the reachable members, and an error for each unreachable endpoint. Fails if no node is reachable.
pub(crate) async fn probe_members(backend: &impl Backend) -> Result<(Vec<Member>, Vec<(Endpoint, Failure)>), Failure> {
    let endpoints = backend.endpoints();
    let results = join_all(endpoints.iter().map(|endpoint| backend.member(endpoint))).await;
    let (mut reachable, mut unreachable) = (Vec::new(), Vec::new());
    for (endpoint, result) in endpoints.iter().zip(results) {
        match result {
            Ok(member) => reachable.push(member),
            Err(error) => unreachable.push((endpoint.clone(), error)),
        }
    }
    if reachable.is_empty()
        && let Some((_, error)) = unreachable.pop()
    {
        return Err(error);
    }
    Ok((reachable, unreachable))
}

fn select_members(reachable: Vec<Member>, selection: NodeSelection) -> Result<Vec<Member>, Failure> {
    let members: Vec<Member> = reachable
        .into_iter()
        .filter(|member| match selection {
            NodeSelection::Leader => member.is_leader,
            NodeSelection::Follower => !member.is_leader,
            NodeSelection::All => true,
        })
        .collect();
    match (members.is_empty(), selection) {
        (false, _) => Ok(members),
        (true, NodeSelection::Leader) => Err(Failure::Unavailable(
            "--to leader: none of the nodes in --endpoints is the leader".into(),
        )),
        (true, NodeSelection::Follower | NodeSelection::All) => Err(Failure::Unavailable(
            "--to follower: none of the nodes in --endpoints is a follower".into(),
        )),
    }
}

/// Opens a separate connection to a node.
async fn open_channel(backend: &impl Backend, endpoint: &Endpoint) -> Result<Channel, Failure> {
    let to_failure = |error: tonic::transport::Error| {
        let cause = std::error::Error::source(&error)
            .map(ToString::to_string)
            .unwrap_or_default();
        Failure::Unavailable(format!("cannot connect to {endpoint}: {error} {cause}"))
    };
    let transport = transport_endpoint(endpoint).map_err(to_failure)?;
    backend
        .connector(endpoint)
        .connect(&transport)
        .await
        .map_err(to_failure)
}

/// Builds a tonic endpoint with the client library's transport settings, so that servers see realistic HTTP/2 pings.
pub fn transport_endpoint(endpoint: &Endpoint) -> Result<TransportEndpoint, tonic::transport::Error> {
    endpoint.transport(STATUS_TIMEOUT)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three_members() -> Vec<Member> {
        ["n1", "n2", "n3"]
            .map(|name| Member {
                endpoint: name.parse().expect("valid endpoint"),
                name: name.into(),
                is_leader: name == "n2",
            })
            .into()
    }

    fn names(selection: NodeSelection) -> Vec<String> {
        let members = select_members(three_members(), selection).expect("some nodes match");
        members.into_iter().map(|member| member.name).collect()
    }

    #[test]
    fn nodes_are_selected_by_role() {
        assert_eq!(names(NodeSelection::All), ["n1", "n2", "n3"]);
        assert_eq!(names(NodeSelection::Leader), ["n2"]);
        assert_eq!(names(NodeSelection::Follower), ["n1", "n3"]);
    }

    #[test]
    fn selection_fails_if_no_node_matches() {
        let followers = three_members().into_iter().filter(|member| !member.is_leader).collect();
        let failure = select_members(followers, NodeSelection::Leader).expect_err("no leader");
        assert!(matches!(failure, Failure::Unavailable(_)));
        assert!(failure.to_string().contains("--to leader"));
        let leader = three_members().into_iter().filter(|member| member.is_leader).collect();
        assert!(
            select_members(leader, NodeSelection::Follower)
                .is_err_and(|failure| failure.to_string().contains("--to follower"))
        );
    }
}
