//! The `roster.v1.Cluster` service. Only GetSettings and ChangeSettings need a quorum; the other calls return the
//! local state of one node or of each.

use std::time::Duration;

use futures_util::future::join_all;
use prost::Message as _;
use tonic::{Request, Response};

use super::{
    call::{RpcResult, deadline, read, stale_header},
    registry::{unexpected_outcome, write},
    status::read_error,
};
use crate::{
    model::Member,
    node::Node,
    peer::PeerError,
    registry::Outcome,
    wire::{
        FieldErrors, Path, command::WriteRequest, internal::ForwardPageRequest, member::member_to_proto, request,
        server_stubs::cluster_server::Cluster, settings::settings_to_proto, time::duration_to_proto, v1,
    },
};

/// The method name with which one node requests the status of another.
pub(super) const NODE_STATUS_METHOD: &str = "GetNodeStatus";
const MEMBER_STATUS_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) struct ClusterService {
    pub(super) node: Node,
}

impl ClusterService {
    pub(super) fn own_status(&self) -> v1::GetNodeStatusResponse {
        let header = Some(stale_header(&self.node));
        let status = self.node.status();
        v1::GetNodeStatusResponse {
            header,
            version: env!("CARGO_PKG_VERSION").into(),
            role: status.role.name().into(),
            leader: status.leader.map(|leader| leader.name.to_string()).unwrap_or_default(),
            log_index: status.log_index.as_i64(),
            applied_index: status.applied_index.as_i64(),
            since_quorum: status.since_quorum.map(duration_to_proto),
            lease_clock_running: status.lease_clock_running,
            uptime: Some(duration_to_proto(status.uptime)),
        }
    }

    fn members(&self) -> Vec<Member> {
        let mut members = self.node.raft().members();
        members.sort_by_key(|member| member.node_id);
        members
    }

    async fn member_status(&self, member: Member) -> v1::MemberStatus {
        let result = if member.node_id == self.node.node_id() {
            Ok(self.own_status())
        } else {
            self.remote_status(&member).await
        };
        v1::MemberStatus {
            member: Some(member_to_proto(&member)),
            error: result.as_ref().err().cloned().unwrap_or_default(),
            status: result.ok(),
        }
    }

    /// Asks a member over the peer port, because its client address may only be reachable from outside the cluster.
    async fn remote_status(&self, member: &Member) -> Result<v1::GetNodeStatusResponse, String> {
        let request = ForwardPageRequest {
            method: NODE_STATUS_METHOD.into(),
            request: Vec::new(),
        };
        let reply = self
            .node
            .peers()
            .forward_page(member.node_id, request, MEMBER_STATUS_TIMEOUT)
            .await;
        let reply = reply.map_err(|error| {
            let (name, address) = (self.node.name(), &member.peer_address);
            match error {
                PeerError::Remote(status) => format!("{name} cannot query {address}: {}", status.message()),
                _ => format!("{name} cannot reach {address}"),
            }
        })?;
        let status = v1::GetNodeStatusResponse::decode(reply.response.as_slice());
        status.map_err(|error| format!("invalid response: {error}"))
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn get_node_status(&self, _: Request<v1::GetNodeStatusRequest>) -> RpcResult<v1::GetNodeStatusResponse> {
        Ok(Response::new(self.own_status()))
    }

    async fn get_cluster_status(
        &self,
        _: Request<v1::GetClusterStatusRequest>,
    ) -> RpcResult<v1::GetClusterStatusResponse> {
        let members = join_all(self.members().into_iter().map(|member| self.member_status(member))).await;
        Ok(Response::new(v1::GetClusterStatusResponse {
            header: Some(stale_header(&self.node)),
            members,
        }))
    }

    async fn list_members(&self, _: Request<v1::ListMembersRequest>) -> RpcResult<v1::ListMembersResponse> {
        Ok(Response::new(v1::ListMembersResponse {
            header: Some(stale_header(&self.node)),
            members: self.members().iter().map(member_to_proto).collect(),
        }))
    }

    async fn get_settings(&self, request: Request<v1::GetSettingsRequest>) -> RpcResult<v1::GetSettingsResponse> {
        let deadline = deadline(request.metadata());
        let options = request::get_settings(request.into_inner()).map_err(read_error)?;
        let (header, state) = read(&self.node, options, deadline).await?;
        Ok(Response::new(v1::GetSettingsResponse {
            header: Some(header),
            settings: Some(settings_to_proto(state.settings())),
            format: state.format().number,
        }))
    }

    async fn change_settings(
        &self,
        request: Request<v1::ChangeSettingsRequest>,
    ) -> RpcResult<v1::ChangeSettingsResponse> {
        let (header, outcome) = write(&self.node, request.map(WriteRequest::ChangeSettings)).await?;
        let Outcome::SettingsChanged(settings) = outcome else {
            return Err(unexpected_outcome());
        };
        Ok(Response::new(v1::ChangeSettingsResponse {
            header: Some(header),
            settings: Some(settings_to_proto(&settings)),
        }))
    }

    async fn get_state_hash(&self, request: Request<v1::GetStateHashRequest>) -> RpcResult<v1::GetStateHashResponse> {
        let deadline = deadline(request.metadata());
        let at_index = request::get_state_hash(request.get_ref()).map_err(read_error)?;
        let header = Some(stale_header(&self.node));
        let result = self.node.state_hash(at_index, deadline).await;
        match result.map_err(read_error)? {
            Ok((applied_index, hash)) => Ok(Response::new(v1::GetStateHashResponse {
                header,
                applied_index: applied_index.as_i64(),
                hash: hash.to_vec(),
            })),
            Err(applied_index) => {
                let description = format!("is in the past: this node has already applied index {applied_index}");
                Err(read_error(FieldErrors::single(
                    &Path::Root.field("at_index"),
                    description,
                )))
            }
        }
    }
}
