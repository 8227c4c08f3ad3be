//! Lets nodes join, and keeps a member's addresses and membership up to date (docs/design/members.md).
//!
//! A member *checks in* by sending a Join request with its id to all known nodes. It does so whenever it has lost
//! contact with the leader, or its addresses differ from the configuration. Checking in handles two cases in which the
//! member no longer hears from the leader:
//!
//! - The member's address has changed. Each node verifies the new address and uses it at once, so that an election is
//!   possible even if all members have moved. The leader also commits the new address to the configuration.
//! - The member has been removed. Any node that knows of the removal reports it in its response.

use std::{collections::BTreeSet, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::Instant;

use super::{MembershipError, Node, check_member_format};
use crate::{
    model::{ClusterId, LogIndex, Member, MemberRole, NodeId},
    peer::{Addresses, Consensus as _, JoinError},
    throttle::Throttle,
    wire::{
        internal::{HelloResponse, JoinRequest},
        member::joining_member_from_proto,
    },
};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const CHECK_IN_INTERVAL: Duration = Duration::from_millis(750);
/// The maximum time that a member may go without confirmation that its state is current. After that, it contacts its
/// peers to verify that it is still a member. A healthy member receives two confirmations within this time.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(1);
/// A member logs a warning once it has spent this long trying to confirm its membership or update its addresses, and
/// repeats the warning at this interval.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
const CHANGE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The timeout for adding a learner. It allows for slow disks, because a node that doesn't learn its id starts over.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(6);

/// A successful response to Join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinReply {
    Joined(NodeId),
    /// A redirect to the leader at the given peer address.
    AskLeader(String),
}

/// The reason why a node must stop taking part in its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopReason {
    Removed,
    /// This node's data directory has been copied, and this process must not use it. The string describes the conflict.
    Duplicate(String),
}

// Methods that contact other nodes to confirm this node's membership and report its addresses.
impl Node {
    /// Checks in with the other nodes whenever this node needs to confirm its membership or update its addresses.
    /// Returns once this node is no longer a member. `seeds` are peer addresses to try in addition to those in the
    /// cluster configuration.
    pub async fn maintain_membership(&self, own: &Addresses, seeds: &[String]) -> StopReason {
        let warning_log = Throttle::new(WARNING_INTERVAL);
        let mut healthy_at = Instant::now();
        loop {
            let request = tokio::time::timeout(CHECK_INTERVAL, self.0.check_in_requested.notified());
            let is_requested = request.await.is_ok();
            if self.raft().is_removed(self.node_id()) {
                return StopReason::Removed;
            }
            let is_in_contact = self.age().is_some_and(|age| age <= CONTACT_TIMEOUT);
            if !is_requested && is_in_contact && self.is_configured_with(self.node_id(), &own.peer, &own.client) {
                healthy_at = Instant::now();
                continue;
            }
            let errors = match self.check_in(own, seeds).await {
                Ok(errors) => errors.join("; "),
                Err(stop_reason) => return stop_reason,
            };
            let is_quarantined = self.raft().quarantine().is_some();
            if healthy_at.elapsed() >= WARNING_INTERVAL && !is_quarantined && warning_log.allow() {
                if is_in_contact {
                    tracing::warn!(errors, "cannot update this node's addresses in the configuration");
                } else {
                    tracing::warn!(errors, "no contact with a quorum, or still catching up");
                }
            }
            tokio::time::sleep(CHECK_IN_INTERVAL).await;
        }
    }

    /// Triggers a check-in, in which this node sends its addresses to the other nodes and asks whether it is still a
    /// member.
    pub(crate) fn request_check_in(&self) {
        self.0.check_in_requested.notify_one();
    }

    /// Calls Join on all known nodes, including this one, which may be the leader. Returns their errors.
    async fn check_in(&self, own: &Addresses, seeds: &[String]) -> Result<Vec<String>, StopReason> {
        let others = self.raft().members().into_iter().map(|member| member.node_id);
        let others = others.filter(|id| *id != self.node_id());
        let mut addresses: BTreeSet<String> = others.filter_map(|id| self.peers().address(id)).collect();
        addresses.extend(seeds.iter().chain([&own.peer]).cloned());
        let request = JoinRequest {
            last_log_index: self.raft().status().last_log_index.0,
            ..self.peers().join_request(own, self.raft().newest_format())
        };
        let call = async |address| (address, self.peers().request_join(address, &request).await);
        let mut responses: FuturesUnordered<_> = addresses.iter().map(String::as_str).map(call).collect();
        let mut errors = Vec::new();
        while let Some((address, result)) = responses.next().await {
            match result {
                Ok(_) => {}
                Err(JoinError::Removed) => return Err(StopReason::Removed),
                Err(JoinError::Conflict(reason)) => return Err(StopReason::Duplicate(reason)),
                Err(error) => errors.push(format!("{address}: {error}")),
            }
        }
        Ok(errors)
    }

    fn is_configured_with(&self, id: NodeId, peer_address: &str, client_address: &str) -> bool {
        self.raft().members().iter().any(|member| {
            member.node_id == id && member.peer_address == peer_address && member.client_address == client_address
        })
    }
}

// The server side of the Join RPC.
impl Node {
    /// Handles a Join request, either from a new node or from an existing member that is confirming its membership and
    /// reporting its addresses.
    pub async fn serve_join(&self, request: JoinRequest) -> Result<JoinReply, JoinError> {
        // The configuration of a quarantined node may be wrong, so it must not report a removal.
        self.ensure_not_quarantined()
            .map_err(|error| JoinError::Unavailable(error.to_string()))?;
        let caller = joining_member_from_proto(request.node.clone());
        let caller = caller.map_err(|error| JoinError::Rejected(error.to_string()))?;
        if caller.node_id == NodeId(0) {
            self.admit(&caller, &request).await
        } else {
            self.serve_check_in(&caller, &request).await
        }
    }

    async fn admit(&self, caller: &Member, request: &JoinRequest) -> Result<JoinReply, JoinError> {
        if let Some(redirect) = self.redirect_to_leader()? {
            return Ok(redirect);
        }
        check_member_format(caller.name.as_str(), request.format).map_err(JoinError::Rejected)?;
        let hello = self.verify_address(caller, request).await?;
        let change = self.raft().begin_change(Instant::now() + ADMISSION_TIMEOUT).await?;
        let format = self.state().format().clone();
        if request.format < format.number {
            return Err(JoinError::Rejected(format!(
                "the cluster uses log format {}, which requires Roster {} or newer",
                format.number, format.version
            )));
        }
        let voter = change
            .members()
            .into_iter()
            .find(|member| member.voter && member.name == caller.name);
        if voter.is_some() && (hello.restoring || MemberRole::parse(&hello.role) == Some(MemberRole::Replica)) {
            return Err(MembershipError::NameTakenByVoter(caller.name.clone()).into());
        }
        let id = change.add_learner(caller).await?;
        if let Some(voter) = voter {
            tracing::info!(target: "audit", node = %caller.name, %id, replaces = voter.node_id.0, "replacement joined");
        }
        tracing::info!(node = %caller.name, %id, peer_addr = caller.peer_address, "a learner has joined");
        Ok(JoinReply::Joined(id))
    }

    async fn serve_check_in(&self, caller: &Member, request: &JoinRequest) -> Result<JoinReply, JoinError> {
        let id = caller.node_id;
        if ClusterId::parse(&request.cluster_id) != Some(self.cluster_id()) {
            let reason = format!("the contacted node belongs to cluster {}", self.cluster_id());
            return Err(JoinError::Rejected(reason));
        }
        if self.raft().is_removed(id) {
            // A sole voter may have forgotten the caller's join. The caller's next report on its log shows that.
            if self.raft().is_sole_voter() {
                tokio::time::sleep(CONTACT_TIMEOUT).await;
                self.ensure_not_quarantined()
                    .map_err(|error| JoinError::Unavailable(error.to_string()))?;
            }
            return Err(JoinError::Removed);
        }
        let unknown = || JoinError::Unavailable(format!("the contacted node has no record of member {id}"));
        // A leader that has forgotten a join gives the same id to the next node that joins (docs/design/members.md).
        let has_callers_id = |member: &Member| member.node_id == id && member.name != caller.name;
        if self.raft().members().iter().any(has_callers_id) {
            return Err(unknown());
        }
        let known_address = self.peers().address(id).ok_or_else(unknown)?;
        if known_address != caller.peer_address {
            if !self.raft().is_log_intact(id, LogIndex(request.last_log_index)) {
                // Return a retryable error: the member may have acknowledged more entries since it sent this request.
                return Err(JoinError::Unavailable(format!(
                    "this data directory lacks log entries that this node ({}) has acknowledged: use the original \
                     directory, or replace the node",
                    caller.name
                )));
            }
            let (vacated, verified) = tokio::join!(
                self.verify_no_duplicate_at(&known_address, caller, request),
                self.verify_address(caller, request)
            );
            vacated.and(verified)?;
            if self.peers().override_address(id, &caller.peer_address) {
                tracing::info!(node = %caller.name, peer_addr = caller.peer_address, "member address changed");
                self.raft().peer_started(id).await;
            }
        }
        if !self.is_configured_with(id, &caller.peer_address, &caller.client_address) {
            if let Some(redirect) = self.redirect_to_leader()? {
                return Ok(redirect);
            }
            // The request may have been delayed, so check that its sender is still running at the advertised address.
            self.verify_address(caller, request).await?;
            let change = self.raft().begin_change(Instant::now() + CHANGE_TIMEOUT).await?;
            change.set_addresses(caller).await?;
        }
        Ok(JoinReply::Joined(id))
    }

    /// Returns a reply that redirects the caller to the leader, or `None` if this node is the leader.
    fn redirect_to_leader(&self) -> Result<Option<JoinReply>, MembershipError> {
        match self.leader_id().ok_or(MembershipError::NotLeader)? {
            leader if leader == self.node_id() => Ok(None),
            leader => {
                let address = self.peers().address(leader).ok_or(MembershipError::NotLeader)?;
                Ok(Some(JoinReply::AskLeader(address)))
            }
        }
    }

    /// Checks that the caller's process responds at the peer address that it advertises, and returns the response.
    async fn verify_address(&self, caller: &Member, request: &JoinRequest) -> Result<HelloResponse, JoinError> {
        let (name, address) = (self.name(), &caller.peer_address);
        match self.peers().hello(address).await {
            Ok(hello) if hello.nonce == request.nonce && hello.node_id == caller.node_id.0 => Ok(hello),
            Ok(hello) if crate::peer::host_name(address).is_some() => Err(JoinError::Unavailable(format!(
                "{name} found a different node ({}) at {address}: check DNS and --peer-advertise-addr",
                hello.name
            ))),
            Ok(hello) => Err(JoinError::Rejected(format!(
                "{name} found a different node ({}) at {address}: check --peer-advertise-addr",
                hello.name
            ))),
            Err(error) => Err(JoinError::Unavailable(format!(
                "{name} cannot reach this node at {address} ({error}): check --peer-advertise-addr"
            ))),
        }
    }

    /// Checks that no other process with the caller's node id responds at the caller's previous address. Two processes
    /// with the same id could each cast a vote in the same term.
    async fn verify_no_duplicate_at(
        &self,
        address: &str,
        caller: &Member,
        request: &JoinRequest,
    ) -> Result<(), JoinError> {
        let Ok(hello) = self.peers().hello(address).await else {
            return Ok(());
        };
        if hello.nonce != request.nonce && hello.node_id == caller.node_id.0 && hello.cluster_id == request.cluster_id {
            return Err(JoinError::Conflict(format!(
                "{} is also running at {address}, so one of the two data directories is a copy: compare them with \
                 `roster snapshot inspect`, and only keep the more recent one",
                caller.name
            )));
        }
        Ok(())
    }
}
