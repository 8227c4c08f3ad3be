//! The `roster.v1.History` service.

use prost::Message as _;
use tonic::{Request, Response};

use super::{timeline, watchers::list_watchers};
use crate::{
    model::{KeyRange, Role},
    registry::{KeyVersion, Outcome},
    service::{
        call::{RpcResult, deadline},
        caller::Caller,
        shared::{
            paging::{PAGE_MAX_BYTES, fill},
            reads::read,
            writes::{unexpected_outcome, write},
        },
        status::read_error,
    },
    wire::{
        command::WriteRequest,
        history::{event_to_proto, version_to_proto},
        request,
        server_stubs::history_server::History,
        v1,
    },
};

pub(in crate::service) struct HistoryService;

#[tonic::async_trait]
impl History for HistoryService {
    async fn explain_service(
        &self,
        request: Request<v1::ExplainServiceRequest>,
    ) -> RpcResult<v1::ExplainServiceResponse> {
        let caller = Caller::of(&request);
        let (service, options) = request::explain_service(request.get_ref()).map_err(read_error)?;
        let node = caller.authorize_service(Role::Read, &service.0, &service.1)?;
        let (header, state) = read(node, options, deadline(request.metadata())).await?;
        let history = state.service_history();
        Ok(Response::new(v1::ExplainServiceResponse {
            header: Some(header),
            events: history.of_service(&service).map(|it| event_to_proto(it)).collect(),
            lost: history.loss(&service).is_some(),
            failures: state
                .recent_failures(&service)
                .map_or(0, |(count, _)| count.try_into().unwrap_or(i32::MAX)),
        }))
    }

    async fn list_lost_services(
        &self,
        request: Request<v1::ListLostServicesRequest>,
    ) -> RpcResult<v1::ListLostServicesResponse> {
        let caller = Caller::of(&request);
        let list = request::list_lost_services(request.get_ref()).map_err(read_error)?;
        let (node, readable) = caller.authorize_services(list.namespace.as_ref(), request.get_ref().only_readable)?;
        let (header, state) = read(node, list.read, deadline(request.metadata())).await?;
        let respond = move || {
            let losses = state
                .service_history()
                .losses(list.namespace.as_ref(), list.after.as_ref());
            let losses = losses.filter(|loss| readable.covers(&loss.key.namespace, &loss.key.service));
            let services = losses.map(|loss| v1::LostService {
                namespace: loss.key.namespace.to_string(),
                service: loss.key.service.to_string(),
                expiry: Some(event_to_proto(loss)),
            });
            let page = fill(services, list.page_size, PAGE_MAX_BYTES, v1::LostService::encoded_len);
            let last = page.elements.last().filter(|_| page.has_more);
            v1::ListLostServicesResponse {
                header: Some(header),
                next_page_token: last
                    .map(|it| format!("{}/{}", it.namespace, it.service))
                    .unwrap_or_default(),
                services: page.elements,
                restricted: readable.is_restricted(),
            }
        };
        caller.limits().queues.scan(respond).await.map(Response::new)
    }

    async fn dismiss_lost_service(
        &self,
        request: Request<v1::DismissLostServiceRequest>,
    ) -> RpcResult<v1::DismissLostServiceResponse> {
        let (header, Outcome::Dismissed { changed }) = write(request.map(WriteRequest::Dismiss)).await? else {
            return Err(unexpected_outcome());
        };
        let header = Some(header);
        Ok(Response::new(v1::DismissLostServiceResponse { header, changed }))
    }

    async fn list_watchers(&self, request: Request<v1::ListWatchersRequest>) -> RpcResult<v1::ListWatchersResponse> {
        list_watchers(&Caller::of(&request), request.into_inner())
            .await
            .map(Response::new)
    }

    async fn list_key_versions(
        &self,
        request: Request<v1::ListKeyVersionsRequest>,
    ) -> RpcResult<v1::ListKeyVersionsResponse> {
        let (caller, deadline) = (Caller::of(&request), deadline(request.metadata()));
        let (max_revision, options) = request::list_key_versions(request.get_ref()).map_err(read_error)?;
        let key = request.into_inner().key;
        let range = KeyRange::new(&key, &[]);
        let node = caller.authorize_range(Role::Read, &range)?;
        // The grant for a mounted key is that of its service, which must not reveal a stored key from before the mount.
        let is_stored = !range.is_inside_mount(node.mounts());
        let restricted = !caller.can_access_stored_keys(Role::Write, &range);
        let (header, state) = read(node, options, deadline).await?;
        let respond = move || {
            let current = state.keys().get(&key).filter(|_| is_stored);
            let is_old_value = |it: &KeyVersion| {
                it.value.is_some() && current.is_none_or(|stored| stored.mod_revision != it.last_revision())
            };
            let versions = state
                .versions_of(&key)
                .filter(|it| is_stored && it.revision <= max_revision && !(restricted && is_old_value(it)));
            let versions = versions.map(|it| version_to_proto(&it));
            let page = fill(versions, usize::MAX, PAGE_MAX_BYTES, v1::KeyVersion::encoded_len);
            v1::ListKeyVersionsResponse {
                header: Some(header),
                versions: page.elements,
                more: page.has_more,
                versioned: is_stored && state.is_versioned(&key),
                mod_revision: current.map_or(0, |it| it.mod_revision.as_i64()),
                has_lease: current.is_some_and(|it| it.lease_id.is_some()),
                restricted,
            }
        };
        caller.limits().queues.scan(respond).await.map(Response::new)
    }

    async fn erase_key_versions(
        &self,
        request: Request<v1::EraseKeyVersionsRequest>,
    ) -> RpcResult<v1::EraseKeyVersionsResponse> {
        let (header, Outcome::Compacted { changed }) = write(request.map(WriteRequest::EraseKeyVersions)).await? else {
            return Err(unexpected_outcome());
        };
        let (header, erased) = (Some(header), changed);
        Ok(Response::new(v1::EraseKeyVersionsResponse { header, erased }))
    }

    async fn list_keys_at(&self, request: Request<v1::ListKeysAtRequest>) -> RpcResult<v1::ListKeysAtResponse> {
        let (caller, deadline) = (Caller::of(&request), deadline(request.metadata()));
        let response = timeline::list_keys_at(&caller, request.into_inner(), deadline).await?;
        Ok(Response::new(response))
    }

    async fn list_timeline(&self, request: Request<v1::ListTimelineRequest>) -> RpcResult<v1::ListTimelineResponse> {
        let (caller, deadline) = (Caller::of(&request), deadline(request.metadata()));
        let response = timeline::list_timeline(caller, request.into_inner(), deadline).await?;
        Ok(Response::new(response))
    }
}
