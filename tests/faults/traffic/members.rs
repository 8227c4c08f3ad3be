//! Changes a cluster's membership through its API. These calls aren't recorded in the history as client traffic.

use std::time::Duration;

use roster_core::wire::v1::{PromoteMembersRequest, RemoveMemberRequest, TransferLeadershipRequest, cluster_client};
use tonic::Request;

use super::target::{Target, lazy_channel};

/// A membership change or leadership transfer request. Members are identified by id.
#[derive(Clone, Debug)]
pub enum MemberChange {
    Promote(Vec<u64>),
    Remove {
        id: u64,
        force: bool,
    },
    /// Transfers the leadership to the given member, or to the most up-to-date voter if `None`.
    Transfer(Option<u64>),
}

impl MemberChange {
    /// Returns the fault kind used to record this change in the history.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Promote(_) => "promote",
            Self::Remove { .. } => "remove",
            Self::Transfer(_) => "transfer",
        }
    }
}

/// Sends `change` to the node with the given index, without retrying.
///
/// # Errors
/// The call fails or times out. The change may still take effect.
pub async fn change_members(
    target: &Target,
    node: usize,
    change: &MemberChange,
    timeout: Duration,
) -> Result<(), String> {
    let mut client = cluster_client::ClusterClient::new(lazy_channel(&target.nodes[node].1, &target.connector));
    let call = async {
        match change {
            MemberChange::Promote(ids) => {
                let member_ids = ids.iter().map(|id| id.cast_signed()).collect();
                let request = with_timeout(PromoteMembersRequest { member_ids }, timeout);
                client.promote_members(request).await.map(drop)
            }
            &MemberChange::Remove { id, force } => {
                let member_id = id.cast_signed();
                let request = with_timeout(RemoveMemberRequest { member_id, force }, timeout);
                client.remove_member(request).await.map(drop)
            }
            MemberChange::Transfer(id) => {
                let to_member_id = id.unwrap_or(0).cast_signed();
                let request = with_timeout(TransferLeadershipRequest { to_member_id }, timeout);
                client.transfer_leadership(request).await.map(drop)
            }
        }
    };
    match tokio::time::timeout(timeout, call).await {
        Ok(result) => result.map_err(|status| status.message().to_owned()),
        Err(_elapsed) => Err("no response".to_owned()),
    }
}

fn with_timeout<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}
