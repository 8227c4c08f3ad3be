//! Lists the members and handles membership changes. Only the leader can change the membership, so other nodes forward
//! these calls to it.
//!
//! Changes are idempotent, so a node retries them until the call's deadline, even if an attempt may have succeeded. The
//! exception is a leadership transfer without a target, which a retry could reverse.

use std::time::Duration;

use tokio::time::Instant;
use tonic::Status;

use crate::{
    metrics::Stage,
    model::{Member, NodeId},
    node::{Configuration, MembershipError, Node},
    peer::PeerError,
    service::{
        caller::Caller,
        shared::writes::validate_write,
        status::{invalid_write_error, with_outcome},
    },
    wire::{
        ApiError, FieldErrors, Path, Reason, WriteOutcome,
        command::WriteRequest,
        internal::{ClusterRequest, ClusterResponse, MemberIds, cluster_request::Request as ClusterCall},
        member::member_to_proto,
        request,
        time::duration_to_proto,
        v1,
    },
};

/// The timeout for querying another node, for example for its status, member list or watcher counts.
const QUERY_TIMEOUT: Duration = Duration::from_millis(800);
/// The margin that is subtracted from a forwarded call's timeout, to leave time for the leader's response to arrive.
const RESPONSE_MARGIN: Duration = Duration::from_millis(100);
/// The minimum time that must remain before the deadline for a membership change to be retried. With less time, an
/// attempt that would otherwise succeed could time out.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(300);
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(1);

pub(in crate::service) enum MembershipRequest {
    Promote(Vec<NodeId>),
    Remove { id: NodeId, force: bool },
    Transfer(Option<NodeId>),
}

impl MembershipRequest {
    pub(in crate::service) fn validate(call: &ClusterCall) -> Result<Self, FieldErrors> {
        Ok(match call {
            ClusterCall::PromoteMembers(request) => Self::Promote(request::promote_members(request)?),
            ClusterCall::RemoveMember(request) => Self::Remove {
                id: request::remove_member(request)?,
                force: request.force,
            },
            ClusterCall::TransferLeadership(request) => Self::Transfer(request::transfer_leadership(request)?),
            ClusterCall::NodeStatus(_)
            | ClusterCall::ListMembers(_)
            | ClusterCall::CheckIn(_)
            | ClusterCall::AuthStatus(_)
            | ClusterCall::StateHashAt(_)
            | ClusterCall::ListWatchers(_)
            | ClusterCall::CountWatchers(_) => {
                return Err(FieldErrors::single(
                    &Path::Root.field("request"),
                    "must be a membership change or a leadership transfer",
                ));
            }
        })
    }

    /// Makes the change on this node, which must be the leader.
    pub(in crate::service) async fn run(
        &self,
        node: &Node,
        deadline: Instant,
    ) -> Result<ClusterResponse, MembershipError> {
        let change = node.raft().begin_change(deadline).await?;
        let mut response = ClusterResponse::default();
        match self {
            Self::Promote(ids) => change.promote(ids).await?,
            Self::Remove { id, force } => {
                // Notify the removed node. It would find out within a second anyway, but its clients would be kept
                // waiting until then.
                let notice = forward(node, *id, ClusterCall::CheckIn(true), QUERY_TIMEOUT);
                change.remove(*id, *force).await?;
                tokio::spawn(notice);
            }
            Self::Transfer(to) => response.leader = change.transfer_leadership(*to).await?.to_string(),
        }
        response.members = Some(list_locally(node));
        Ok(response)
    }
}

/// Returns the member list from this node's log. The response header is left unset.
pub(in crate::service) fn list_locally(node: &Node) -> v1::ListMembersResponse {
    let Configuration {
        members,
        is_changing,
        progress,
    } = node.raft().configuration();
    let to_proto = |member: &Member| {
        let progress = progress.get(&member.node_id);
        v1::Member {
            since_contact: progress.and_then(|progress| progress.since_contact.map(duration_to_proto)),
            lag: progress.and_then(|progress| progress.lag.try_into().ok()),
            quarantined: progress.is_some_and(|progress| progress.is_quarantined),
            ..member_to_proto(member)
        }
    };
    v1::ListMembersResponse {
        header: None,
        members: members.iter().map(to_proto).collect(),
        change_in_progress: is_changing,
        host_addresses: Vec::new(),
    }
}

/// Like [`list_locally`], but prefers the leader's list, which includes the progress of each member.
pub(super) async fn list_on_leader(node: &Node) -> v1::ListMembersResponse {
    let call = ClusterCall::ListMembers(v1::ListMembersRequest::default());
    if let Some(leader) = node.leader_id().filter(|leader| *leader != node.node_id())
        && let Ok(response) = query(node, leader, call).await
        && let Some(members) = response.members
    {
        return members;
    }
    list_locally(node)
}

/// Queries another member, for example for its status, member list or watcher counts.
pub(super) async fn query(node: &Node, member: NodeId, call: ClusterCall) -> Result<ClusterResponse, PeerError> {
    forward(node, member, call, QUERY_TIMEOUT).await
}

fn forward(
    node: &Node,
    to: NodeId,
    call: ClusterCall,
    timeout: Duration,
) -> impl Future<Output = Result<ClusterResponse, PeerError>> + use<> {
    let request = ClusterRequest {
        request: Some(call),
        timeout_ms: u64::try_from(timeout.saturating_sub(RESPONSE_MARGIN).as_millis()).unwrap_or(u64::MAX),
    };
    node.peers().forward_cluster_call(to, request, timeout)
}

/// Names the caller as the author of a promotion or a removal in the timeline. The change goes ahead even if that fails.
pub(super) async fn announce(caller: &Caller, call: &ClusterCall, deadline: Instant) {
    let ids = match MembershipRequest::validate(call) {
        Ok(MembershipRequest::Promote(ids)) => ids,
        Ok(MembershipRequest::Remove { id, .. }) => vec![id],
        Ok(MembershipRequest::Transfer(_)) | Err(_) => return,
    };
    let node_ids = ids.iter().map(|id| id.0).collect();
    let Ok(write) = validate_write(WriteRequest::AnnounceMemberChange(MemberIds { node_ids })) else {
        return;
    };
    let timeout = ANNOUNCEMENT_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 4);
    if caller.is_recorded_as_author(&write) && caller.write(write, Instant::now() + timeout).await.is_err() {
        tracing::info!("cannot record the author of a change of members");
    }
}

/// Asks the leader to perform a membership change or leadership transfer. Retries until `deadline` after transient
/// errors, such as a change of leader.
pub(in crate::service) async fn change(
    node: &Node,
    call: ClusterCall,
    deadline: Instant,
) -> Result<ClusterResponse, Status> {
    let change = MembershipRequest::validate(&call).map_err(invalid_write_error)?;
    let mut outcome = WriteOutcome::NotApplied;
    loop {
        let error = match attempt(node, &change, &call, deadline).await {
            Ok(response) => return Ok(response),
            Err(error) => *error,
        };
        outcome = outcome.max(error.outcome.unwrap_or(WriteOutcome::Unknown));
        let is_transient = matches!(
            error.reason,
            Reason::NoLeader | Reason::NoQuorum | Reason::OutcomeUnknown | Reason::MembershipInProgress
        );
        let is_unsafe = outcome == WriteOutcome::Unknown && matches!(change, MembershipRequest::Transfer(None));
        if !is_transient || is_unsafe || Instant::now() + ATTEMPT_TIME_MIN > deadline || node.stopping().is_cancelled()
        {
            return Err(with_outcome(error, outcome));
        }
        node.wait_before_retry(deadline).await;
    }
}

async fn attempt(
    node: &Node,
    change: &MembershipRequest,
    call: &ClusterCall,
    deadline: Instant,
) -> Result<ClusterResponse, Box<ApiError>> {
    let _stage = Stage::Membership.start();
    let leader = node.leader_id().ok_or_else(|| api_error(&MembershipError::NotLeader))?;
    if leader == node.node_id() {
        return change
            .run(node, deadline)
            .await
            .map_err(|error| api_error(&error).into());
    }
    let timeout = deadline.saturating_duration_since(Instant::now());
    let error = match forward(node, leader, call.clone(), timeout).await {
        Ok(response) => return Ok(response),
        Err(PeerError::Remote(status)) => ApiError::from_status(&status),
        Err(PeerError::NotSent(_) | PeerError::QueueFull) => Some(api_error(&MembershipError::NoQuorum)),
        Err(PeerError::Broken | PeerError::TimedOut) => None,
    };
    Err(error
        .unwrap_or_else(|| api_error(&MembershipError::OutcomeUnknown))
        .into())
}

pub(in crate::service) fn api_error(error: &MembershipError) -> ApiError {
    let new = |reason| ApiError::new(reason, error.to_string());
    let mut api_error = match error {
        MembershipError::NotLeader => new(Reason::NoLeader),
        MembershipError::NoQuorum => new(Reason::NoQuorum),
        MembershipError::OutcomeUnknown => new(Reason::OutcomeUnknown),
        MembershipError::InProgress => new(Reason::MembershipInProgress),
        MembershipError::NotFound(id) => ApiError {
            resource: Some(("member".into(), id.to_string())),
            ..new(Reason::MemberNotFound)
        },
        MembershipError::NotCaughtUp { name, lag, .. } => ApiError {
            resource: Some(("member".into(), name.to_string())),
            metadata: [("lag".into(), lag.to_string())].into(),
            ..new(Reason::NotCaughtUp)
        },
        MembershipError::NotVoter(name) => {
            let description = format!("must be a voter, but {name} is a learner");
            FieldErrors::single(&Path::Root.field("to_member_id"), description).into()
        }
        MembershipError::LastVoter(_) => new(Reason::LastVoter),
        MembershipError::QuorumAtRisk { .. } => new(Reason::QuorumAtRisk),
        MembershipError::TooManyVoters | MembershipError::TooManyMembers => new(Reason::TooManyMembers),
        MembershipError::NameTakenByVoter(_)
        | MembershipError::NameTakenByLearner(_)
        | MembershipError::NotSilent(_)
        | MembershipError::Replica(_) => new(Reason::InvalidField),
    };
    api_error.outcome = Some(match error {
        MembershipError::OutcomeUnknown => WriteOutcome::Unknown,
        _ => WriteOutcome::NotApplied,
    });
    api_error
}

/// Like [`query`], with an error that can follow the member's name in a response.
pub(super) async fn query_or_explain(node: &Node, id: NodeId, call: ClusterCall) -> Result<ClusterResponse, String> {
    query(node, id, call).await.map_err(|error| match error {
        PeerError::Remote(status) => format!("returned an error: {}", status.message()),
        _ => format!("cannot be reached from {}", node.name()),
    })
}
