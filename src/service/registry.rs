//! The `roster.v1.Registry` service, and the steps that all write handlers share.

use rand::Rng as _;
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use super::{
    call::{Freshness, ResponseStream, deadline, header, read},
    lists,
    status::{CallKind, error_status, instance_not_found, invalid_read, invalid_write},
    watch,
};
use crate::{
    model::{Instance, InstanceId},
    node::{Node, NodeError},
    registry::{BatchRegister, Command, Outcome},
    wire::{
        header::Header,
        instance::{encoded, encoded_uncached},
        raw,
        reply::register_effect_to_proto,
        request::{self, Write, WriteRequest},
        served::registry_server::Registry,
        time::duration_to_proto,
        v1,
    },
};

#[derive(Clone)]
pub(super) struct RegistryService {
    node: Node,
}

impl RegistryService {
    pub(super) fn new(node: Node) -> Self {
        Self { node }
    }
}

#[tonic::async_trait]
impl Registry for RegistryService {
    async fn register(&self, request: Request<v1::RegisterRequest>) -> Result<Response<raw::RegisterResponse>, Status> {
        let (header, outcome) = write(&self.node, request.map(WriteRequest::Register)).await?;
        let Outcome::Registered { instance, effect } = outcome else {
            return Err(unexpected_outcome());
        };
        Ok(Response::new(raw::RegisterResponse {
            header: header.encoded(),
            renew_after: renew_after(&instance),
            instance: encoded_uncached(&instance),
            outcome: register_effect_to_proto(effect).into(),
        }))
    }

    async fn batch_register(
        &self,
        request: Request<v1::BatchRegisterRequest>,
    ) -> Result<Response<v1::BatchRegisterResponse>, Status> {
        let deadline = deadline(request.metadata());
        let batch = validate_write(WriteRequest::BatchRegister(request.into_inner()))?;
        let Command::BatchRegister(BatchRegister { instances, .. }) = &batch.request.command else {
            return Err(unexpected_outcome());
        };
        let ids = instances.iter().map(|spec| spec.key.id.as_str().to_owned()).collect();
        let (header, outcome) = execute(&self.node, batch, deadline).await?;
        let Outcome::BatchRegistered { changed } = outcome else {
            return Err(unexpected_outcome());
        };
        Ok(Response::new(v1::BatchRegisterResponse {
            header: Some(header.to_proto()),
            ids,
            changed,
        }))
    }

    async fn update(&self, request: Request<v1::UpdateRequest>) -> Result<Response<raw::UpdateResponse>, Status> {
        let (header, outcome) = write(&self.node, request.map(WriteRequest::Update)).await?;
        let Outcome::Updated { instance, changed } = outcome else {
            return Err(unexpected_outcome());
        };
        let instance = instance.ok_or_else(|| error_status(NodeError::OutcomeForgotten, CallKind::Write))?;
        Ok(Response::new(raw::UpdateResponse {
            header: header.encoded(),
            instance: encoded_uncached(&instance),
            changed,
        }))
    }

    async fn deregister(
        &self,
        request: Request<v1::DeregisterRequest>,
    ) -> Result<Response<v1::DeregisterResponse>, Status> {
        let (header, outcome) = write(&self.node, request.map(WriteRequest::Deregister)).await?;
        let Outcome::Deregistered { existed } = outcome else {
            return Err(unexpected_outcome());
        };
        Ok(Response::new(v1::DeregisterResponse {
            header: Some(header.to_proto()),
            existed,
        }))
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<raw::GetResponse>, Status> {
        let deadline = deadline(request.metadata());
        let (key, options) = request::get(request.into_inner()).map_err(invalid_read)?;
        let read = read(&self.node, options, deadline).await?;
        let Some(instance) = read.state.instance(&key) else {
            return Err(instance_not_found(key, read.state.revision()));
        };
        Ok(Response::new(raw::GetResponse {
            header: header(&self.node, read.state.revision(), Freshness::from_read(&read)).encoded(),
            instance: encoded(instance),
        }))
    }

    async fn list(&self, request: Request<v1::ListRequest>) -> Result<Response<raw::ListResponse>, Status> {
        lists::serve(&self.node, request).await
    }

    async fn list_services(
        &self,
        request: Request<v1::ListServicesRequest>,
    ) -> Result<Response<v1::ListServicesResponse>, Status> {
        lists::serve(&self.node, request).await
    }

    async fn list_namespaces(
        &self,
        request: Request<v1::ListNamespacesRequest>,
    ) -> Result<Response<v1::ListNamespacesResponse>, Status> {
        lists::serve(&self.node, request).await
    }

    type WatchStream = ResponseStream<raw::SharedWatchResponse>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let deadline = deadline(request.metadata());
        watch::serve_watch(self.node.clone(), request.into_inner(), deadline)
            .await
            .map(Response::new)
    }

    type WatchManyStream = ResponseStream<raw::SharedWatchResponse>;

    async fn watch_many(
        &self,
        request: Request<Streaming<v1::WatchManyRequest>>,
    ) -> Result<Response<Self::WatchManyStream>, Status> {
        Ok(Response::new(watch::serve_watch_many(
            self.node.clone(),
            request.into_inner(),
        )))
    }
}

fn renew_after(instance: &Instance) -> Option<prost_types::Duration> {
    instance.lease.map(|(_, ttl)| duration_to_proto(ttl.renew_after()))
}

/// Validates a write and proposes it. Returns the header of the response, and the outcome.
pub(super) fn write(
    node: &Node,
    request: Request<WriteRequest>,
) -> impl Future<Output = Result<(Header<'_>, Outcome), Status>> {
    let deadline = deadline(request.metadata());
    // Validate outside the async block, so that the future doesn't capture the request.
    let write = validate_write(request.into_inner());
    async move { execute(node, write?, deadline).await }
}

fn validate_write(request: WriteRequest) -> Result<Write, Status> {
    Write::new(request, random_id).map_err(invalid_write)
}

async fn execute(node: &Node, write: Write, deadline: Instant) -> Result<(Header<'_>, Outcome), Status> {
    let result = node.write(write, deadline).await;
    let (revision, outcome) = result.map_err(|error| error_status(error, CallKind::Write))?;
    Ok((header(node, revision, Freshness::Linearizable), outcome))
}

/// Returns 16 random hex digits.
fn random_id() -> InstanceId {
    let text = format!("{:016x}", rand::rng().random::<u64>());
    InstanceId::parse(&text).expect("hex digits are a valid id")
}

/// Returns the error for an outcome that doesn't belong to the command. Only a bug in Roster can cause it.
pub(super) fn unexpected_outcome() -> Status {
    tracing::error!("outcome does not match the command");
    error_status(NodeError::OutcomeUnknown, CallKind::Write)
}
