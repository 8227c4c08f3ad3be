//! The `roster.v1.Cluster` service. Only its settings calls need a quorum; the others return the node's local state.

use tonic::{Request, Response, Status};

use super::{
    call::{Freshness, deadline, header, read},
    registry::{unexpected_outcome, write},
    status::{CallKind, error_status, invalid_fields, invalid_read},
};
use crate::{
    model::LogIndex,
    node::Node,
    registry::Outcome,
    wire::{
        FieldErrors, Path,
        member::member_to_proto,
        request::{self, WriteRequest},
        served::cluster_server::Cluster,
        settings::settings_to_proto,
        time::duration_to_proto,
        v1,
    },
};

#[derive(Clone)]
pub(super) struct ClusterService {
    node: Node,
}

impl ClusterService {
    pub(super) fn new(node: Node) -> Self {
        Self { node }
    }

    fn header(&self) -> Option<v1::Header> {
        // Read the age before the revision, so that a concurrent apply can only overestimate the age.
        let freshness = Freshness::Stale(self.node.age());
        Some(header(&self.node, self.node.revision(), freshness).to_proto())
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn get_node_status(
        &self,
        _request: Request<v1::GetNodeStatusRequest>,
    ) -> Result<Response<v1::GetNodeStatusResponse>, Status> {
        let header = self.header();
        let status = self.node.status();
        Ok(Response::new(v1::GetNodeStatusResponse {
            header,
            version: env!("CARGO_PKG_VERSION").into(),
            role: status.role.name().into(),
            leader: status.leader.map(|leader| leader.name.to_string()).unwrap_or_default(),
            log_index: status.log_index.as_i64(),
            applied_index: status.applied_index.as_i64(),
            since_quorum: status.since_quorum.map(duration_to_proto),
            lease_clock_running: status.lease_clock_running,
            uptime: Some(duration_to_proto(status.uptime)),
        }))
    }

    async fn list_members(
        &self,
        _request: Request<v1::ListMembersRequest>,
    ) -> Result<Response<v1::ListMembersResponse>, Status> {
        let header = self.header();
        let mut members = self.node.members();
        members.sort_by_key(|member| member.node_id);
        Ok(Response::new(v1::ListMembersResponse {
            header,
            members: members.iter().map(member_to_proto).collect(),
        }))
    }

    async fn get_settings(
        &self,
        request: Request<v1::GetSettingsRequest>,
    ) -> Result<Response<v1::GetSettingsResponse>, Status> {
        let deadline = deadline(request.metadata());
        let options = request::get_settings(request.into_inner()).map_err(invalid_read)?;
        let read = read(&self.node, options, deadline).await?;
        Ok(Response::new(v1::GetSettingsResponse {
            header: Some(header(&self.node, read.state.revision(), Freshness::from_read(&read)).to_proto()),
            settings: Some(settings_to_proto(read.state.settings())),
            format: read.state.format().number,
        }))
    }

    async fn change_settings(
        &self,
        request: Request<v1::ChangeSettingsRequest>,
    ) -> Result<Response<v1::ChangeSettingsResponse>, Status> {
        let (header, outcome) = write(&self.node, request.map(WriteRequest::ChangeSettings)).await?;
        let Outcome::SettingsChanged(settings) = outcome else {
            return Err(unexpected_outcome());
        };
        Ok(Response::new(v1::ChangeSettingsResponse {
            header: Some(header.to_proto()),
            settings: Some(settings_to_proto(&settings)),
        }))
    }

    async fn get_state_hash(
        &self,
        request: Request<v1::GetStateHashRequest>,
    ) -> Result<Response<v1::GetStateHashResponse>, Status> {
        let deadline = deadline(request.metadata());
        let at_index = request::get_state_hash(request.get_ref()).map_err(invalid_read)?;
        let header = self.header();
        let result = self.node.state_hash(at_index.unwrap_or(LogIndex(0)), deadline).await;
        match result.map_err(|error| error_status(error, CallKind::Read))? {
            Ok(state_hash) => Ok(Response::new(v1::GetStateHashResponse {
                header,
                applied_index: state_hash.applied_index.as_i64(),
                hash: state_hash.hash,
            })),
            Err(applied_index) => {
                let problem = format!("must be greater than {applied_index}, which this node has already applied");
                Err(invalid_fields(
                    FieldErrors::one(&Path::Root.field("at_index"), problem),
                    CallKind::Read,
                ))
            }
        }
    }
}
