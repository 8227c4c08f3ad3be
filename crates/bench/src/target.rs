//! The nodes that a run calls, and its connections to them.

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use roster_client::Endpoint;
use serde_json::{Map, Value, json};
use tonic::transport::{Channel, Endpoint as Uri};

use crate::{
    Failure, Session,
    backend::{Backend, Connection, Member},
    options::{Connections, NodeSelection},
};

/// The timeout of status requests and of connection attempts.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The connections to the nodes that a run calls.
#[derive(Clone, Debug)]
pub(crate) struct Target<C> {
    /// The nodes that are called.
    members: Vec<Member>,
    connections: Vec<C>,
}

impl<C: Connection> Target<C> {
    /// Selects the nodes and connects to them.
    ///
    /// # Errors
    /// No node matches `to`, or a connection fails.
    pub(crate) async fn connect(
        session: &mut Session<'_, impl Backend<Connection = C>>,
        to: NodeSelection,
        connections: Connections,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        let (reachable, unreachable) = members(&session.backend).await?;
        for (endpoint, error) in unreachable {
            session
                .console
                .note(&format!("ignoring {endpoint}, which does not respond: {error}"));
        }
        let members = select(reachable, to)?;
        let count = connections.count(members.len());
        let channels = try_join_all((0..count).map(|index| channel(&members[index % members.len()].endpoint))).await?;
        let connections = channels
            .into_iter()
            .map(|channel| session.backend.connection(channel, timeout));
        let connections = try_join_all(connections).await?;
        Ok(Self { members, connections })
    }

    /// Returns the connection of a task. The tasks use the connections in turn.
    pub(crate) fn connection(&self, task: usize) -> C {
        self.connections[task % self.connections.len()].clone()
    }

    /// Returns the number of connections.
    pub(crate) fn connections(&self) -> usize {
        self.connections.len()
    }

    /// Adds the nodes and the number of connections to the parameters of a report.
    pub(crate) fn describe(&self, parameters: &mut Map<String, Value>) {
        let nodes = self.members.iter().map(|member| {
            json!({
                "name": member.name,
                "endpoint": member.endpoint.to_string(),
                "leader": member.is_leader,
            })
        });
        parameters.insert("nodes".into(), nodes.collect());
        parameters.insert("connections".into(), self.connections().into());
    }
}

/// Returns the nodes that respond, and the errors of those that don't.
///
/// # Errors
/// No node responds.
pub(crate) async fn members(backend: &impl Backend) -> Result<(Vec<Member>, Vec<(Endpoint, Failure)>), Failure> {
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

/// Returns the nodes that match `to`.
fn select(reachable: Vec<Member>, to: NodeSelection) -> Result<Vec<Member>, Failure> {
    let selection: Vec<Member> = reachable
        .into_iter()
        .filter(|member| match to {
            NodeSelection::Leader => member.is_leader,
            NodeSelection::Follower => !member.is_leader,
            NodeSelection::All => true,
        })
        .collect();
    match (selection.is_empty(), to) {
        (false, _) => Ok(selection),
        (true, NodeSelection::Leader) => Err(Failure::Unavailable(
            "--to leader: none of the nodes in --endpoints is the leader".into(),
        )),
        (true, NodeSelection::Follower | NodeSelection::All) => Err(Failure::Unavailable(
            "--to follower: none of the nodes in --endpoints is a follower".into(),
        )),
    }
}

/// Opens a separate connection to a node.
async fn channel(endpoint: &Endpoint) -> Result<Channel, Failure> {
    let to_failure = |error: tonic::transport::Error| {
        let cause = std::error::Error::source(&error)
            .map(ToString::to_string)
            .unwrap_or_default();
        Failure::Unavailable(format!("cannot connect to {endpoint}: {error} {cause}"))
    };
    transport_endpoint(endpoint)
        .map_err(to_failure)?
        .connect()
        .await
        .map_err(to_failure)
}

/// Returns a node's address with the client library's transport settings, so that servers see realistic pings.
pub fn transport_endpoint(endpoint: &Endpoint) -> Result<Uri, tonic::transport::Error> {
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

    fn names(to: NodeSelection) -> Vec<String> {
        let selection = select(three_members(), to).expect("some nodes match");
        selection.into_iter().map(|member| member.name).collect()
    }

    #[test]
    fn nodes_are_selected_by_role() {
        assert_eq!(names(NodeSelection::All), ["n1", "n2", "n3"]);
        assert_eq!(names(NodeSelection::Leader), ["n2"]);
        assert_eq!(names(NodeSelection::Follower), ["n1", "n3"]);
    }

    #[test]
    fn error_without_matching_node_names_option() {
        let followers = three_members().into_iter().filter(|member| !member.is_leader).collect();
        let failure = select(followers, NodeSelection::Leader).expect_err("no leader");
        assert!(matches!(failure, Failure::Unavailable(_)));
        assert!(failure.to_string().contains("--to leader"));
        let leader = three_members().into_iter().filter(|member| member.is_leader).collect();
        assert!(
            select(leader, NodeSelection::Follower).is_err_and(|failure| failure.to_string().contains("--to follower"))
        );
    }
}
