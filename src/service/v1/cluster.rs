//! The `roster.v1.Cluster` service. The status, hash and member list RPCs work without a quorum.

use std::{sync::Arc, time::SystemTime};

use futures_util::future::join_all;
use tonic::{Request, Response, Status};

use super::{backup, host_addresses::HostAddresses, last_backup::LastBackup, members};
use crate::{
    blocking,
    budget::Budget,
    model::{Member, MemberRole, Role},
    mount::Adapter,
    node::{Alarm, AlarmKind, Node, StopPhase},
    peer::PeerError,
    registry::{Outcome, Settings},
    service::{
        call::{RpcResult, deadline, stale_header},
        caller::Caller,
        shared::reads::read,
        shared::{
            stream_body::{PlaceholderStream, respond},
            writes::{unexpected_outcome, write},
        },
        status::{invalid_write_error, read_error},
    },
    wire::{
        FieldErrors, Path,
        command::WriteRequest,
        internal::{ClusterResponse, cluster_request::Request as ClusterCall},
        member::member_to_proto,
        request,
        server_stubs::cluster_server::Cluster,
        settings::settings_to_proto,
        time::duration_to_proto,
        v1,
    },
};

pub(in crate::service) struct ClusterService {
    /// Allows only one backup at a time, because each backup pins an old version of the state in memory.
    backups: Budget,
    last_backup: Arc<LastBackup>,
    host_addresses: Arc<HostAddresses>,
}

pub(in crate::service) fn local_status(node: &Node) -> v1::GetNodeStatusResponse {
    let header = Some(stale_header(node));
    let (status, health, stop_phase) = (node.status(), node.health(), node.stop_phase());
    let pending_stop = stop_phase.and_then(|_| node.pending_stop_alarm(&health));
    v1::GetNodeStatusResponse {
        header,
        version: env!("CARGO_PKG_VERSION").into(),
        role: if node.is_replica() {
            MemberRole::Replica.name()
        } else if stop_phase == Some(StopPhase::Decided) {
            StopPhase::DECIDED_ROLE
        } else {
            status.role.name()
        }
        .into(),
        leader: status.leader.map(|leader| leader.name.to_string()).unwrap_or_default(),
        log_index: status.log_index.as_i64(),
        applied_index: status.applied_index.as_i64(),
        since_quorum: status.since_quorum.map(duration_to_proto),
        lease_clock_running: status.lease_clock_running,
        uptime: Some(duration_to_proto(status.uptime)),
        mounts_hash: node.mounts().hash(Adapter::Etcd),
        alarms: health.alarms.iter().chain(&pending_stop).map(alarm_to_proto).collect(),
        disk_free_bytes: health.disk_free_bytes.and_then(|bytes| bytes.try_into().ok()),
    }
}

/// Only admins see the names of tokens and the paths of files, which follow the colon in these alarms.
fn hide_details(caller: &Caller, status: &mut v1::GetNodeStatusResponse) {
    let kinds = [AlarmKind::TokenExpiring, AlarmKind::CertificateInvalid].map(AlarmKind::name);
    for alarm in status.alarms.iter_mut().filter(|it| kinds.contains(&it.kind.as_str())) {
        if let Some((summary, _)) = alarm.text.split_once(": ").filter(|_| !caller.is_admin()) {
            alarm.text = format!("{summary}; an admin sees the details");
        }
    }
}

fn alarm_to_proto(alarm: &Alarm) -> v1::Alarm {
    v1::Alarm {
        kind: alarm.kind.name().into(),
        text: alarm.text.clone(),
        since: Some(alarm.since.into()),
        advice: alarm.kind.advice().into(),
        member: alarm.member.as_ref().map(ToString::to_string).unwrap_or_default(),
    }
}

impl ClusterService {
    pub(in crate::service) fn new(last_backup: Arc<LastBackup>, host_addresses: Arc<HostAddresses>) -> Self {
        Self {
            backups: Budget::new(1),
            last_backup,
            host_addresses,
        }
    }
}

async fn member_statuses(node: &Node) -> Vec<v1::MemberStatus> {
    let members = node.raft().members();
    join_all(members.into_iter().map(|member| member_status(node, member))).await
}

async fn member_status(node: &Node, member: Member) -> v1::MemberStatus {
    let result = if member.node_id == node.node_id() {
        Ok(local_status(node))
    } else {
        remote_status(node, &member).await
    };
    v1::MemberStatus {
        member: Some(member_to_proto(&member)),
        error: result.as_ref().err().cloned().unwrap_or_default(),
        status: result.ok(),
    }
}

/// Fetches another member's status. Uses the peer port, because the member's client address may only be reachable from
/// outside the cluster.
async fn remote_status(node: &Node, member: &Member) -> Result<v1::GetNodeStatusResponse, String> {
    let call = ClusterCall::NodeStatus(v1::GetNodeStatusRequest {});
    let (name, address) = (node.name(), &member.peer_address);
    match members::query(node, member.node_id, call).await {
        Ok(response) => Ok(response.node_status.unwrap_or_default()),
        Err(PeerError::Remote(status)) => Err(format!("{name} cannot query {address}: {}", status.message())),
        Err(_) => Err(format!("{name} cannot reach {address}")),
    }
}

/// Runs a membership change. Returns this node's response header and the leader's response.
async fn change_members(request: Request<ClusterCall>) -> Result<(Option<v1::Header>, ClusterResponse), Status> {
    let (caller, deadline) = (Caller::of(&request), deadline(request.metadata()));
    let node = caller.authorize_admin(format!("{:?}", request.get_ref()))?;
    members::announce(&caller, request.get_ref(), deadline).await;
    let response = members::change(node, request.into_inner(), deadline).await?;
    Ok((Some(stale_header(node)), response))
}

fn members_after_change(
    (header, response): (Option<v1::Header>, ClusterResponse),
) -> Response<v1::ListMembersResponse> {
    Response::new(v1::ListMembersResponse {
        header,
        ..response.members.unwrap_or_default()
    })
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    type SaveSnapshotStream = PlaceholderStream<v1::SaveSnapshotResponse>;

    async fn get_node_status(
        &self,
        request: Request<v1::GetNodeStatusRequest>,
    ) -> RpcResult<v1::GetNodeStatusResponse> {
        let caller = Caller::of(&request);
        let mut status = local_status(caller.authorize_any(Role::Read)?);
        hide_details(&caller, &mut status);
        Ok(Response::new(status))
    }

    async fn get_cluster_status(
        &self,
        request: Request<v1::GetClusterStatusRequest>,
    ) -> RpcResult<v1::GetClusterStatusResponse> {
        let caller = Caller::of(&request);
        let node = caller.authorize_any(Role::Read)?;
        let mut members = member_statuses(node).await;
        for status in members.iter_mut().filter_map(|member| member.status.as_mut()) {
            hide_details(&caller, status);
        }
        Ok(Response::new(v1::GetClusterStatusResponse {
            header: Some(stale_header(node)),
            members,
        }))
    }

    async fn list_members(&self, request: Request<v1::ListMembersRequest>) -> RpcResult<v1::ListMembersResponse> {
        let caller = Caller::of(&request);
        let node = caller.authorize_any(Role::Read)?;
        let (mut response, statuses) = if request.get_ref().local {
            (members::list_locally(node), Vec::new())
        } else {
            tokio::join!(members::list_on_leader(node), member_statuses(node))
        };
        for v1::MemberStatus { member, status, .. } in statuses {
            let id = member.unwrap_or_default().member_id;
            if let Some(member) = response.members.iter_mut().find(|member| member.member_id == id) {
                member.version = status.unwrap_or_default().version;
            }
        }
        if request.get_ref().with_host_addresses {
            let addresses = self
                .host_addresses
                .find(node.node_id().as_i64(), &response.members)
                .await
                .map_err(read_error)?;
            response.host_addresses = addresses.iter().map(ToString::to_string).collect();
        }
        response.header = Some(stale_header(node));
        Ok(Response::new(response))
    }

    async fn promote_members(&self, request: Request<v1::PromoteMembersRequest>) -> RpcResult<v1::ListMembersResponse> {
        change_members(request.map(ClusterCall::PromoteMembers))
            .await
            .map(members_after_change)
    }

    async fn remove_member(&self, request: Request<v1::RemoveMemberRequest>) -> RpcResult<v1::ListMembersResponse> {
        change_members(request.map(ClusterCall::RemoveMember))
            .await
            .map(members_after_change)
    }

    async fn transfer_leadership(
        &self,
        request: Request<v1::TransferLeadershipRequest>,
    ) -> RpcResult<v1::TransferLeadershipResponse> {
        let (header, ClusterResponse { leader, .. }) =
            change_members(request.map(ClusterCall::TransferLeadership)).await?;
        Ok(Response::new(v1::TransferLeadershipResponse { header, leader }))
    }

    async fn save_snapshot(&self, request: Request<v1::SaveSnapshotRequest>) -> RpcResult<Self::SaveSnapshotStream> {
        let caller = Caller::of(&request);
        let stream = backup::save(&caller, &self.backups, deadline(request.metadata())).await?;
        Ok(respond(caller, stream))
    }

    async fn confirm_snapshot(
        &self,
        request: Request<v1::ConfirmSnapshotRequest>,
    ) -> RpcResult<v1::ConfirmSnapshotResponse> {
        let caller = Caller::of(&request);
        let header = Some(stale_header(caller.authorize_backup("confirm a backup")?));
        let last_backup = Arc::clone(&self.last_backup);
        if let Ok(Err(error)) = blocking::run(move || last_backup.record(SystemTime::now())).await {
            tracing::warn!(%error, "cannot save the time of the last backup");
        }
        Ok(Response::new(v1::ConfirmSnapshotResponse { header }))
    }

    async fn get_settings(&self, request: Request<v1::GetSettingsRequest>) -> RpcResult<v1::GetSettingsResponse> {
        let (caller, deadline) = (Caller::of(&request), deadline(request.metadata()));
        // Require read access to all namespaces, because the settings contain namespace and service names.
        let node = caller.authorize_namespace(Role::Read, None)?;
        let options = request::get_settings(request.into_inner()).map_err(read_error)?;
        let (header, state) = read(node, options, deadline).await?;
        Ok(Response::new(v1::GetSettingsResponse {
            header: Some(header),
            settings: Some(visible_settings(state.settings())),
            format: state.format().number,
        }))
    }

    async fn change_settings(
        &self,
        request: Request<v1::ChangeSettingsRequest>,
    ) -> RpcResult<v1::ChangeSettingsResponse> {
        let settings = request.get_ref().settings.as_ref();
        if settings.is_some_and(|it| it.max_remembered_requests.is_some()) {
            let reason = "is no longer a setting: the cluster remembers every request for 60 s";
            let errors = FieldErrors::single(&Path::Root.field("settings").field("max_remembered_requests"), reason);
            return Err(invalid_write_error(errors));
        }
        let (header, outcome) = write(request.map(WriteRequest::ChangeSettings)).await?;
        let Outcome::SettingsChanged(settings) = outcome else {
            return Err(unexpected_outcome());
        };
        Ok(Response::new(v1::ChangeSettingsResponse {
            header: Some(header),
            settings: Some(visible_settings(&settings)),
        }))
    }

    async fn get_state_hash(&self, request: Request<v1::GetStateHashRequest>) -> RpcResult<v1::GetStateHashResponse> {
        let (caller, deadline) = (Caller::of(&request), deadline(request.metadata()));
        let node = caller.authorize_any(Role::Admin)?;
        let at_index = request::get_state_hash(request.get_ref()).map_err(read_error)?;
        let header = Some(stale_header(node));
        let result = node.state_hash(at_index, deadline).await;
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

/// Leaves out the setting that only old logs need, so that a client can send the result back.
fn visible_settings(settings: &Settings) -> v1::Settings {
    v1::Settings {
        max_remembered_requests: None,
        ..settings_to_proto(settings)
    }
}
