//! The `roster.v1.Datacenters` service.

use tonic::{Request, Response};

use crate::{
    model::{Position, Role, datacenter::Usability},
    node::Remote,
    service::{
        call::{RpcResult, stale_header},
        caller::Caller,
    },
    wire::{
        member::position_to_proto,
        server_stubs::datacenters_server::Datacenters,
        time::duration_to_proto,
        v1::{self, remote_datacenter::State},
    },
};

pub(in crate::service) struct DatacentersService;

#[tonic::async_trait]
impl Datacenters for DatacentersService {
    async fn list_datacenters(
        &self,
        request: Request<v1::ListDatacentersRequest>,
    ) -> RpcResult<v1::ListDatacentersResponse> {
        let caller = Caller::of(&request);
        let node = caller.authorize_any(Role::Read)?;
        Ok(Response::new(v1::ListDatacentersResponse {
            header: Some(stale_header(node)),
            local: node.datacenters().local.to_string(),
            remotes: node
                .datacenters()
                .remotes
                .iter()
                .map(|remote| describe(remote))
                .collect(),
        }))
    }
}

fn describe(remote: &Remote) -> v1::RemoteDatacenter {
    let config = &remote.config;
    let mut message = v1::RemoteDatacenter {
        name: config.name.to_string(),
        endpoints: config.endpoints.as_slice().iter().map(ToString::to_string).collect(),
        imported_services: config.import.to_string(),
        max_age: Some(duration_to_proto(config.max_age)),
        state: State::Loading.into(),
        error: remote.error().unwrap_or_default(),
        ..Default::default()
    };
    if let (usability, Some(mirror)) = remote.assess(None) {
        message.set_state(match usability {
            Usability::Current => State::Current,
            Usability::Stale => State::Stale,
            Usability::Awaited | Usability::Unusable => State::Expired,
        });
        message.age = Some(duration_to_proto(mirror.age()));
        let state = &mirror.hub.view().state;
        message.position = Some(position_to_proto(Position {
            cluster_id: mirror.cluster_id,
            revision: state.revision(),
        }));
        message.instances = state.instance_count().try_into().unwrap_or(i64::MAX);
    }
    message
}
