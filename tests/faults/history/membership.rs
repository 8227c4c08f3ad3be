//! History types for cluster membership: the configurations in the Raft log, and the harness's view of the membership
//! over time.

use std::collections::{BTreeMap, BTreeSet};

use roster_core::wire::internal;
use serde::{Deserialize, Serialize};

use super::RunNanos;

/// The payload of a membership entry. Hand-written histories may leave it empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Configuration {
    /// The ids of the voters. A joint configuration has two sets: the old voters, and the new ones.
    pub voters: Vec<BTreeSet<u64>>,
    /// The voters and learners, by id.
    pub members: BTreeMap<u64, Member>,
}

/// A member in a [`Configuration`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub name: String,
    #[serde(default)]
    pub peer_address: String,
}

impl Configuration {
    /// Returns the voters n1, n2 and so on, with the ids 1, 2 and so on.
    pub fn of_founders(peer_addresses: impl IntoIterator<Item = String>) -> Self {
        let member = |(id, peer_address): (u64, String)| {
            let name = format!("n{id}");
            (id, Member { name, peer_address })
        };
        let members: BTreeMap<u64, Member> = (1..).zip(peer_addresses).map(member).collect();
        Self {
            voters: vec![members.keys().copied().collect()],
            members,
        }
    }

    pub fn is_joint(&self) -> bool {
        self.voters.len() > 1
    }

    pub fn is_voter(&self, id: u64) -> bool {
        self.voters.iter().any(|voters| voters.contains(&id))
    }

    /// Returns the id of the member with the given name.
    pub fn id_of(&self, name: &str) -> Option<u64> {
        let member = self.members.iter().find(|(_, member)| member.name == name);
        member.map(|(id, _)| *id)
    }

    /// Returns the voters that weren't voters in `previous`.
    pub fn promoted_since(&self, previous: &Self) -> BTreeSet<u64> {
        let voters = self.voters.iter().flatten().copied();
        voters.filter(|id| !previous.is_voter(*id)).collect()
    }

    /// Returns the members that `other` doesn't list.
    pub fn members_missing_from<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = u64> + 'a {
        self.members
            .keys()
            .copied()
            .filter(|id| !other.members.contains_key(id))
    }
}

impl From<internal::Membership> for Configuration {
    fn from(membership: internal::Membership) -> Self {
        let member = |node: internal::NodeInfo| {
            let (name, peer_address) = (node.name, node.peer_address);
            (node.node_id, Member { name, peer_address })
        };
        let voters = membership.configs.into_iter();
        Self {
            voters: voters.map(|voters| voters.node_ids.into_iter().collect()).collect(),
            members: membership.nodes.into_iter().map(member).collect(),
        }
    }
}

/// Returns true if `ids` contains a majority of each set of voters. This is deliberately independent of the server's
/// quorum code.
pub fn is_quorum(voters: &[BTreeSet<u64>], ids: &BTreeSet<u64>) -> bool {
    let has_majority = |voters: &BTreeSet<u64>| 2 * voters.intersection(ids).count() > voters.len();
    voters.iter().all(has_majority)
}

/// The cluster's membership from time `at` until the next view. If a history has no views, the membership is fixed and
/// every member is a voter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipView {
    pub at: RunNanos,
    /// The voter sets. A quorum needs a majority of each set. There are several sets during a membership change.
    pub voters: Vec<BTreeSet<u64>>,
    /// The id of each node that is a member. A member that has lost its data isn't listed.
    pub nodes: BTreeMap<String, u64>,
}

impl MembershipView {
    /// Returns true if the nodes whose names satisfy `is_included` are a quorum.
    pub fn is_quorum(&self, is_included: impl Fn(&str) -> bool) -> bool {
        let included = self.nodes.iter().filter(|(name, _)| is_included(name));
        is_quorum(&self.voters, &included.map(|(_, id)| *id).collect())
    }
}
