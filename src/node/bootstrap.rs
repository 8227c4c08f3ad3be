//! Forms a new cluster, or joins the one that another node forms.
//!
//! The node that `--initial-cluster` lists first creates the cluster once *all* listed nodes respond and are empty. It
//! generates a cluster id, stores it durably, and sends it to the other nodes. Each of them stores it before it
//! responds. Only then does the first node start the log. Before a node has a cluster, it casts no votes and appends
//! nothing.
//!
//! If a node has no data but its peers already have a running cluster, the node has lost its disk or was never a
//! member. It must not return under its old id, so it stops.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use rand::Rng as _;
use tokio::sync::watch;

use crate::{
    model::{ClusterId, Member, NodeId, NodeName},
    peer::Peers,
    wire::{
        FORMAT, FieldErrors,
        internal::{BootstrapRequest, HelloResponse, NodeInfo},
        member::{initial_members_from_proto, member_to_node_info},
    },
};

/// The interval at which other nodes are asked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The interval between log messages about nodes that haven't responded yet.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// A fatal error that prevents a node from joining its cluster.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// The peers have a running cluster, and this node has no data from it.
    #[error(
        "can't join cluster {cluster_id}: {peer} already runs it, and this node has no data from it. Restore this \
         node's original data directory. If it is lost, leave the node stopped, because \
         this version can't replace a member"
    )]
    ClusterExists {
        /// The peer that belongs to the cluster.
        peer: NodeName,
        /// The cluster of the peer.
        cluster_id: String,
    },
    /// A peer belongs to a different cluster.
    #[error(
        "{peer} at {address} belongs to cluster {theirs}, but this node's data directory belongs to cluster {ours}: \
         check the addresses and data directories of both nodes"
    )]
    OtherCluster {
        /// The peer's name.
        peer: NodeName,
        /// The peer's address.
        address: String,
        /// The peer's cluster.
        theirs: String,
        /// This node's cluster.
        ours: ClusterId,
    },
    /// The name of the node at an address doesn't match `--initial-cluster`.
    #[error(
        "the node at {address} is named {reported:?}, but --initial-cluster lists it as {listed}: check the names and \
         addresses"
    )]
    OtherName {
        /// The address.
        address: String,
        /// The name that the node reports.
        reported: String,
        /// The name in the list.
        listed: NodeName,
    },
    /// The order of the initial cluster changed while the cluster was being formed.
    #[error(
        "--initial-cluster lists {name} as number {now}, but it was number {before} when the nodes began to form the \
         cluster: restore the order"
    )]
    Reordered {
        /// The node whose position has changed.
        name: NodeName,
        /// Its current position in the list, which would be its node id.
        now: NodeId,
        /// The node id that it has stored.
        before: NodeId,
    },
    /// The initial member list is invalid.
    #[error("can't form a cluster with the nodes of --initial-cluster: {0}")]
    Members(#[from] FieldErrors),
    /// The node's identity could not be stored.
    #[error("could not store this node's identity: {0}")]
    StoreIdentity(String),
}

/// A node's cluster identity and bootstrap progress, as needed by the Hello and Bootstrap RPCs.
#[derive(Debug)]
pub struct BootstrapState {
    name: NodeName,
    client_address: String,
    bootstrapped: watch::Sender<bool>,
    identity: watch::Sender<Option<ClusterIdentity>>,
    storing: Mutex<()>,
}

/// The cluster that a node belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterIdentity {
    /// The id of the cluster.
    pub cluster_id: ClusterId,
    /// The id of this node in the cluster.
    pub node_id: NodeId,
    /// The initial members. Empty after a restart, because the log contains the members then.
    pub members: Vec<Member>,
}

impl BootstrapState {
    /// Creates the state. `identity` is `None` if the node has no cluster yet. `bootstrapped` is true if the node's log
    /// is initialized.
    #[must_use]
    pub fn new(
        name: NodeName,
        client_address: String,
        identity: Option<ClusterIdentity>,
        bootstrapped: bool,
    ) -> Arc<Self> {
        Arc::new(Self {
            name,
            client_address,
            bootstrapped: watch::Sender::new(bootstrapped),
            identity: watch::Sender::new(identity),
            storing: Mutex::new(()),
        })
    }

    /// Returns the response to a Hello.
    #[must_use]
    pub fn hello(&self) -> HelloResponse {
        let identity = self.identity.borrow();
        HelloResponse {
            name: self.name.to_string(),
            cluster_id: identity
                .as_ref()
                .map(|identity| identity.cluster_id.to_string())
                .unwrap_or_default(),
            node_id: identity.as_ref().map_or(0, |identity| identity.node_id.0),
            empty: identity.is_none(),
            client_address: self.client_address.clone(),
            bootstrapped: *self.bootstrapped.borrow(),
            format: FORMAT,
        }
    }

    /// Records that the log has started, so the cluster is running.
    pub fn set_bootstrapped(&self) {
        self.bootstrapped.send_replace(true);
    }

    /// Joins the cluster that another node has created. `store` must have made the identity durable when it returns.
    /// Repeated requests for the same cluster and node id succeed.
    ///
    /// # Errors
    /// A message for the node that created the cluster: this node belongs to another cluster or has another id, the
    /// members are invalid or don't include it, or its identity could not be stored.
    pub fn accept_identity(
        &self,
        request: &BootstrapRequest,
        store: impl FnOnce(&ClusterIdentity) -> Result<(), String>,
    ) -> Result<(), String> {
        // Only one request may store an identity.
        let _storing = self.storing.lock().unwrap_or_else(PoisonError::into_inner);
        let cluster_id = ClusterId::parse(&request.cluster_id).ok_or("cluster_id: must be 16 hex digits")?;
        let members = initial_members_from_proto(request.members.clone()).map_err(|error| error.to_string())?;
        let own = members.iter().find(|member| member.name == self.name);
        let node_id = own
            .ok_or_else(|| format!("the initial cluster doesn't include {}", self.name))?
            .node_id;
        match self.identity.borrow().as_ref() {
            Some(identity) if identity.cluster_id != cluster_id => {
                return Err(format!("this node belongs to cluster {}", identity.cluster_id));
            }
            Some(identity) if identity.node_id != node_id => {
                return Err(format!("this node has id {}, not {node_id}", identity.node_id));
            }
            Some(_) => return Ok(()),
            None => {}
        }
        let identity = ClusterIdentity {
            cluster_id,
            node_id,
            members,
        };
        store(&identity)?;
        self.identity.send_replace(Some(identity));
        Ok(())
    }

    /// Waits until the node belongs to a cluster.
    async fn wait_for_identity(&self) -> ClusterIdentity {
        let mut identity = self.identity.subscribe();
        let identity = identity
            .wait_for(Option::is_some)
            .await
            .expect("`self` holds the sender");
        identity.clone().expect("`wait_for` returns only when it is set")
    }
}

/// The names and peer addresses of the nodes in `--initial-cluster`, in the order of the list.
pub type InitialCluster = Vec<(NodeName, String)>;

/// Creates the cluster if this node is listed first. Otherwise, waits for the first node to send the cluster
/// identity. `store` must persist the identity.
///
/// # Errors
/// See [`BootstrapError`]. An operator has to resolve all of them.
pub async fn join_initial_cluster(
    state: &BootstrapState,
    listed: &InitialCluster,
    peers: &Peers,
    store: impl Fn(&ClusterIdentity) -> Result<(), String>,
) -> Result<ClusterIdentity, BootstrapError> {
    let first = listed.first().is_some_and(|(name, _)| *name == state.name);
    let Some(client_addresses) = ask_all(state, listed, peers, first, None).await? else {
        return Ok(state.wait_for_identity().await);
    };
    let members = members_of(listed, client_addresses)?;
    let cluster_id = random_cluster_id();
    let own = members
        .iter()
        .find(|member| member.name == state.name)
        .map_or(NodeId(1), |member| member.node_id);
    let identity = ClusterIdentity {
        cluster_id,
        node_id: own,
        members,
    };
    store(&identity).map_err(BootstrapError::StoreIdentity)?;
    state.identity.send_replace(Some(identity.clone()));
    Ok(identity)
}

/// Resumes the creation of a cluster after this node has crashed between storing its identity and starting the log.
/// Returns the members as listed.
///
/// # Errors
/// See [`BootstrapError`].
pub async fn resume_bootstrap(
    state: &BootstrapState,
    listed: &InitialCluster,
    peers: &Peers,
    identity: ClusterIdentity,
) -> Result<ClusterIdentity, BootstrapError> {
    let addresses = ask_all(state, listed, peers, true, Some(identity.cluster_id)).await?;
    Ok(ClusterIdentity {
        members: members_of(listed, addresses.unwrap_or_default())?,
        ..identity
    })
}

/// Asks all listed nodes for their identity. On the node that is listed first, returns their client addresses once all
/// of them have responded. On any other node, returns `None` once this node belongs to a cluster.
async fn ask_all(
    state: &BootstrapState,
    listed: &InitialCluster,
    peers: &Peers,
    first: bool,
    ours: Option<ClusterId>,
) -> Result<Option<Vec<String>>, BootstrapError> {
    let mut client_addresses = vec![String::new(); listed.len()];
    let mut last_logged = tokio::time::Instant::now();
    loop {
        let mut missing = BTreeSet::new();
        for ((node_id, (name, address)), client_address) in (1..).zip(listed).zip(&mut client_addresses) {
            if *name == state.name {
                if first {
                    check_order(&state.hello(), name, NodeId(node_id))?;
                }
                client_address.clone_from(&state.client_address);
                continue;
            }
            let Ok(hello) = peers.hello(address).await else {
                missing.insert(name);
                continue;
            };
            // All members store their identity before the cluster starts. If this node has one by now, it is a member,
            // even if its peers are already running the cluster.
            if !first && state.identity.borrow().is_some() {
                return Ok(None);
            }
            check_hello(&hello, name, address, ours)?;
            if first {
                check_order(&hello, name, NodeId(node_id))?;
            }
            client_address.clone_from(&hello.client_address);
        }
        if first && missing.is_empty() {
            return Ok(Some(client_addresses));
        }
        if last_logged.elapsed() >= LOG_INTERVAL {
            last_logged = tokio::time::Instant::now();
            tracing::info!(?missing, "waiting for the nodes of the initial cluster");
        }
        if first {
            tokio::time::sleep(RETRY_INTERVAL).await;
        } else if tokio::time::timeout(RETRY_INTERVAL, state.wait_for_identity())
            .await
            .is_ok()
        {
            return Ok(None);
        }
    }
}

/// Returns the listed nodes as members. The same checks apply as on the other nodes, because the client addresses come
/// from the network.
fn members_of(listed: &InitialCluster, client_addresses: Vec<String>) -> Result<Vec<Member>, FieldErrors> {
    let infos = (1..).zip(listed).zip(client_addresses);
    let infos = infos.map(|((node_id, (name, peer_address)), client_address)| NodeInfo {
        node_id,
        name: name.to_string(),
        peer_address: peer_address.clone(),
        client_address,
    });
    initial_members_from_proto(infos.collect())
}

/// Sends the cluster's identity to the other members until each has stored it. If this node crashes meanwhile, it sends
/// the identity again.
///
/// # Errors
/// `OtherName`, `OtherCluster` or `Reordered` if a node responds that can't be a member.
pub async fn send_identity(name: &NodeName, identity: &ClusterIdentity, peers: &Peers) -> Result<(), BootstrapError> {
    let request = BootstrapRequest {
        cluster_id: identity.cluster_id.to_string(),
        members: identity.members.iter().map(member_to_node_info).collect(),
    };
    for member in identity.members.iter().filter(|member| member.name != *name) {
        while let Err(error) = peers.bootstrap(&member.peer_address, request.clone()).await {
            tracing::debug!(member = %member.name, error = %error, "could not send the cluster identity to a member");
            if let Ok(hello) = peers.hello(&member.peer_address).await {
                check_same_cluster(&hello, member, identity.cluster_id)?;
                check_order(&hello, &member.name, member.node_id)?;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
    Ok(())
}

/// Checks after a restart that the nodes at the members' addresses belong to the same cluster.
///
/// # Errors
/// `OtherCluster`.
pub async fn check_members(
    name: &NodeName,
    cluster_id: ClusterId,
    members: &[Member],
    peers: &Peers,
) -> Result<(), BootstrapError> {
    for member in members.iter().filter(|member| member.name != *name) {
        // A member that doesn't respond can't be checked here, but the peer port checks every later connection. A node
        // with another name has only moved to the former address of a member.
        if let Ok(hello) = peers.hello(&member.peer_address).await
            && hello.name == member.name.as_str()
        {
            check_same_cluster(&hello, member, cluster_id)?;
        }
    }
    Ok(())
}

/// Tells the other members that this node is running again. The leader then sends what the node has missed without
/// waiting for its next retry.
pub async fn announce_to_members(name: NodeName, members: Vec<Member>, peers: Arc<Peers>) {
    let others = members.iter().filter(|member| member.name != name);
    let greetings = others.map(async |member| {
        // `peers` may not know the address yet.
        peers.set_address(member.node_id, &member.peer_address);
        if let Err(error) = peers.greet(member.node_id).await {
            // An unreachable member can't be the leader.
            tracing::debug!(member = %member.name, %error, "could not tell a member that this node is running");
        }
    });
    futures_util::future::join_all(greetings).await;
}

fn check_hello(
    hello: &HelloResponse,
    listed: &NodeName,
    address: &str,
    ours: Option<ClusterId>,
) -> Result<(), BootstrapError> {
    if hello.name != listed.as_str() {
        return Err(BootstrapError::OtherName {
            address: address.to_owned(),
            reported: hello.name.clone(),
            listed: listed.clone(),
        });
    }
    let theirs = ClusterId::parse(&hello.cluster_id);
    let in_other_cluster = theirs.is_some() && ours.is_some() && theirs != ours;
    if hello.bootstrapped || in_other_cluster {
        return Err(BootstrapError::ClusterExists {
            peer: listed.clone(),
            cluster_id: hello.cluster_id.clone(),
        });
    }
    Ok(())
}

/// Checks that a node with a stored identity still has the position in the list that gave it its id. Otherwise two
/// nodes could get the same id.
fn check_order(hello: &HelloResponse, name: &NodeName, listed: NodeId) -> Result<(), BootstrapError> {
    if hello.empty || hello.node_id == listed.0 {
        return Ok(());
    }
    Err(BootstrapError::Reordered {
        name: name.clone(),
        now: listed,
        before: NodeId(hello.node_id),
    })
}

fn check_same_cluster(hello: &HelloResponse, member: &Member, ours: ClusterId) -> Result<(), BootstrapError> {
    if hello.name != member.name.as_str() {
        return Err(BootstrapError::OtherName {
            address: member.peer_address.clone(),
            reported: hello.name.clone(),
            listed: member.name.clone(),
        });
    }
    if !hello.empty && hello.cluster_id != ours.to_string() {
        return Err(BootstrapError::OtherCluster {
            peer: member.name.clone(),
            address: member.peer_address.clone(),
            theirs: hello.cluster_id.clone(),
            ours,
        });
    }
    Ok(())
}

fn random_cluster_id() -> ClusterId {
    loop {
        if let Some(id) = ClusterId::new(rand::rng().random()) {
            return id;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::PeersConfig;

    fn info(node_id: u64, name: &str) -> NodeInfo {
        NodeInfo {
            node_id,
            name: name.to_owned(),
            peer_address: "127.0.0.1:7500".to_owned(),
            client_address: "127.0.0.1:7400".to_owned(),
        }
    }

    #[test]
    fn invalid_members_are_rejected_and_not_stored() {
        let long = "x".repeat(100_000);
        let cases = [
            (vec![info(0, "n1")], "members[0].node_id: must not be 0"),
            (vec![info(1, "n1"), info(1, "n2")], "members[1].node_id: "),
            (vec![info(1, "n1"), info(2, "n1")], "members[1].name: "),
            (vec![info(1, "n 1")], "members[0].name: "),
            (
                vec![NodeInfo {
                    peer_address: long.clone(),
                    ..info(1, "n1")
                }],
                "members[0].peer_address: is 100000 bytes long",
            ),
            (
                vec![
                    info(1, "n1"),
                    NodeInfo {
                        client_address: long,
                        ..info(2, "n2")
                    },
                ],
                "members[1].client_address: is 100000 bytes long",
            ),
            (
                (1..=10).map(|id| info(id, &format!("n{id}"))).collect(),
                "members: has 10 members",
            ),
        ];
        for (members, expected) in cases {
            let state = BootstrapState::new(NodeName::parse("n1").unwrap(), String::new(), None, false);
            let cluster_id = "00000000000000ff".to_owned();
            let problem = state
                .accept_identity(&BootstrapRequest { cluster_id, members }, |identity| {
                    panic!("stored {identity:?}")
                })
                .expect_err(expected);
            assert!(problem.starts_with(expected), "{problem}");
            assert!(state.hello().empty);
        }
    }

    #[test]
    fn other_node_id_in_the_same_cluster_is_rejected() {
        let state = BootstrapState::new(NodeName::parse("n2").unwrap(), String::new(), None, false);
        let take = |members: Vec<NodeInfo>| {
            let cluster_id = "00000000000000ff".to_owned();
            state.accept_identity(&BootstrapRequest { cluster_id, members }, |_| Ok(()))
        };
        take(vec![info(1, "n1"), info(2, "n2")]).unwrap();
        take(vec![info(1, "n1"), info(2, "n2")]).unwrap();
        let problem = take(vec![info(2, "n1"), info(1, "n2")]).unwrap_err();
        assert_eq!(problem, "this node has id 2, not 1");
    }

    #[tokio::test]
    async fn formation_does_not_resume_with_a_reordered_list() {
        let [n1, n2] = ["n1", "n2"].map(|name| NodeName::parse(name).unwrap());
        let identity = ClusterIdentity {
            cluster_id: ClusterId::new(255).unwrap(),
            node_id: NodeId(1),
            members: Vec::new(),
        };
        let state = BootstrapState::new(n1.clone(), String::new(), Some(identity.clone()), false);
        let peers = Peers::new(PeersConfig {
            name: n1.clone(),
            runtime: tokio::runtime::Handle::current(),
            connector: Default::default(),
        });
        let unreachable = "127.0.0.1:1".to_owned();
        let listed = vec![(n2, unreachable.clone()), (n1, unreachable)];
        let error = resume_bootstrap(&state, &listed, &peers, identity).await.unwrap_err();
        assert!(
            matches!(
                &error,
                BootstrapError::Reordered {
                    now: NodeId(2),
                    before: NodeId(1),
                    ..
                }
            ),
            "{error}"
        );
    }
}
