//! The `roster.v1.Registry` service.

use std::sync::Arc;

use roster_api::LAST_CHANGE_KEY;
use tonic::{Request, Response, Status, Streaming};

use super::{
    drains::{LIST_DRAINS_METHOD, change_drain, count_watchers, list_drains},
    explain::explain_instance,
    watch::serve_watch,
    watch_many::serve_watch_many,
    watch_progress::WatchOutput,
    watch_services::{read_namespaces, read_services, serve_watch_services, summary_to_proto},
};
use crate::{
    model::Role,
    node::{Node, NodeError},
    registry::{BatchRegister, Command, Outcome, Rejection},
    service::{
        call::{RpcResult, deadline, encode},
        caller::Caller,
        shared::{
            paging::{PAGE_MAX_BYTES, collect_instance_page, dispatch_page_request, serve_page, serve_page_from},
            reads::read,
            sources::Wanted,
            stream_body::{PlaceholderStream, respond, respond_with},
            writes::{execute, unexpected_outcome, validate_write, write},
        },
        status::{invalid_write_error, not_found, read_error, write_error},
    },
    wire::{
        command::WriteRequest,
        instance::{encode_uncached, encoded},
        lease::count_to_proto,
        member::position_to_proto,
        output_fields::{apply_lease_fields, check_lease_fields},
        raw,
        reply::register_effect_to_proto,
        request,
        server_stubs::registry_server::Registry,
        time::duration_to_proto,
        v1,
    },
};

// The method names in forwarded page requests.
const LIST_METHOD: &str = "List";
const LIST_SERVICES_METHOD: &str = "ListServices";
const LIST_NAMESPACES_METHOD: &str = "ListNamespaces";

pub(in crate::service) struct RegistryService;

impl RegistryService {
    /// Serves a page request from another node. Returns `None` if `method` isn't a paged read of this service.
    pub(in crate::service) async fn serve_forwarded_page(
        &self,
        node: &Node,
        method: &str,
        request: &[u8],
    ) -> Option<Result<Vec<u8>, Status>> {
        Some(match method {
            LIST_METHOD => dispatch_page_request(node, request, |request| self.list(request)).await,
            LIST_SERVICES_METHOD => dispatch_page_request(node, request, |request| self.list_services(request)).await,
            LIST_NAMESPACES_METHOD => {
                dispatch_page_request(node, request, |request| self.list_namespaces(request)).await
            }
            LIST_DRAINS_METHOD => dispatch_page_request(node, request, |request| self.list_drains(request)).await,
            _ => return None,
        })
    }
}

#[tonic::async_trait]
impl Registry for RegistryService {
    async fn register(&self, mut request: Request<v1::RegisterRequest>) -> RpcResult<raw::RegisterResponse> {
        apply_lease_fields(request.get_mut()).map_err(invalid_write_error)?;
        let (header, outcome) = write(request.map(WriteRequest::Register)).await?;
        let Outcome::Registered { instance, effect } = outcome else {
            return Err(unexpected_outcome());
        };
        Ok(Response::new(raw::RegisterResponse {
            header: encode(&header),
            renew_after: instance.lease.map(|(_, ttl)| duration_to_proto(ttl.renew_after())),
            instance: encode_uncached(&instance),
            outcome: register_effect_to_proto(effect).into(),
        }))
    }

    async fn batch_register(&self, request: Request<v1::BatchRegisterRequest>) -> RpcResult<v1::BatchRegisterResponse> {
        let (caller, deadline) = (Caller::of(&request), deadline(request.metadata()));
        check_lease_fields(request.get_ref()).map_err(invalid_write_error)?;
        let batch = validate_write(WriteRequest::BatchRegister(request.into_inner()))?;
        let Command::BatchRegister(BatchRegister { instances, .. }) = &batch.request.command else {
            return Err(unexpected_outcome());
        };
        let ids = instances.iter().map(|spec| spec.key.id.as_str().to_owned()).collect();
        let (header, outcome) = execute(&caller, batch, deadline).await?;
        let Outcome::BatchRegistered { changed } = outcome else {
            return Err(unexpected_outcome());
        };
        Ok(Response::new(v1::BatchRegisterResponse {
            header: Some(header),
            ids,
            changed,
        }))
    }

    async fn update(&self, request: Request<v1::UpdateRequest>) -> RpcResult<raw::UpdateResponse> {
        let (header, outcome) = write(request.map(WriteRequest::Update)).await?;
        let Outcome::Updated { instance, changed } = outcome else {
            return Err(unexpected_outcome());
        };
        let instance = instance.ok_or_else(|| write_error(NodeError::OutcomeEvicted))?;
        Ok(Response::new(raw::UpdateResponse {
            header: encode(&header),
            instance: encode_uncached(&instance),
            changed,
        }))
    }

    async fn deregister(&self, request: Request<v1::DeregisterRequest>) -> RpcResult<v1::DeregisterResponse> {
        let (header, outcome) = write(request.map(WriteRequest::Deregister)).await?;
        let Outcome::Deregistered { existed } = outcome else {
            return Err(unexpected_outcome());
        };
        Ok(Response::new(v1::DeregisterResponse {
            header: Some(header),
            existed,
        }))
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> RpcResult<raw::GetResponse> {
        let (caller, deadline) = (Caller::of(&request), deadline(request.metadata()));
        let (key, options) = request::get(request.into_inner()).map_err(read_error)?;
        let (header, state) = read(caller.authorize_instance(Role::Read, &key)?, options, deadline).await?;
        let Some(instance) = state.instance(&key) else {
            return Err(not_found(Rejection::InstanceNotFound(key), state.revision()));
        };
        Ok(Response::new(raw::GetResponse {
            header: encode(&header),
            instance: encoded(instance),
        }))
    }

    async fn list(&self, mut request: Request<v1::ListRequest>) -> RpcResult<raw::ListResponse> {
        let (datacenter, mut selector, page) =
            request::list_in_datacenter(request.get_ref().clone()).map_err(read_error)?;
        let caller = Caller::of(&request);
        let only_readable = request.get_ref().selector.as_ref().is_some_and(|it| it.only_readable);
        let (node, readable) = caller.authorize_list(&selector, only_readable)?;
        readable.narrow(&mut selector);
        readable.keep_local(&mut request);
        let limits = caller.limits();
        let selector = Arc::new(selector);
        let wanted = datacenter.map(|datacenter| Wanted {
            datacenter,
            selector: Arc::clone(&selector),
        });
        let wanted = wanted.as_ref();
        let mut response = serve_page_from(node, wanted, LIST_METHOD, &request, page, |header, page| async move {
            let after = page.after().cloned();
            let records =
                collect_instance_page(limits, &page.state, &selector, after, page.size(), PAGE_MAX_BYTES).await;
            let records = records.map_err(read_error)?;
            let last = records.elements.last().filter(|_| records.has_more);
            Ok(raw::ListResponse {
                header: encode(&header),
                instances: records.elements.iter().map(|record| encoded(record)).collect(),
                next_page_token: page.next_token(last.map(|record| record.key().clone())),
                position: encode(&position_to_proto(page.source.position(node, page.state.revision()))),
                datacenter: wanted
                    .map(|_| page.source.name(node).as_str().into())
                    .unwrap_or_default(),
                restricted: readable.is_restricted(),
            })
        })
        .await?;
        if wanted.is_none() && request.metadata().contains_key(LAST_CHANGE_KEY) {
            response
                .metadata_mut()
                .insert(LAST_CHANGE_KEY, node.hub().instances_changed_at().0.into());
        }
        Ok(response)
    }

    async fn list_services(
        &self,
        mut request: Request<v1::ListServicesRequest>,
    ) -> RpcResult<v1::ListServicesResponse> {
        let (namespace, page) = request::list_services(request.get_ref()).map_err(read_error)?;
        let caller = Caller::of(&request);
        let limits = caller.limits();
        let (node, readable) = caller.authorize_services(namespace.as_ref(), request.get_ref().only_readable)?;
        readable.keep_local(&mut request);
        serve_page(node, LIST_SERVICES_METHOD, &request, page, |header, page| async move {
            // Read one extra service to find out whether there is another page.
            let summaries = read_services(
                limits,
                page.state.clone(),
                (namespace, readable.clone()),
                page.after().cloned(),
                page.size() + 1,
            );
            let summaries = summaries.await.map_err(read_error)?.into_iter();
            let (services, next_page_token) = page.fill(summaries.map(|summary| {
                let message = summary_to_proto(&summary);
                ((summary.namespace, summary.service), message)
            }));
            Ok(v1::ListServicesResponse {
                header: Some(header),
                services,
                next_page_token,
                restricted: readable.is_restricted(),
            })
        })
        .await
    }

    async fn list_namespaces(
        &self,
        mut request: Request<v1::ListNamespacesRequest>,
    ) -> RpcResult<v1::ListNamespacesResponse> {
        let page = request::list_namespaces(request.get_ref()).map_err(read_error)?;
        let caller = Caller::of(&request);
        let limits = caller.limits();
        let (node, readable) = caller.authorize_services(None, request.get_ref().only_readable)?;
        readable.keep_local(&mut request);
        serve_page(
            node,
            LIST_NAMESPACES_METHOD,
            &request,
            page,
            |header, page| async move {
                let (state, after, count) = (page.state.clone(), page.after().cloned(), page.size() + 1);
                let restricted = readable.is_restricted();
                let summaries = read_namespaces(limits, state, readable, after, count).await?;
                let (namespaces, next_page_token) = page.fill(summaries.into_iter().map(|summary| {
                    let message = v1::NamespaceSummary {
                        namespace: summary.namespace.to_string(),
                        services: count_to_proto(summary.services),
                        instances: count_to_proto(summary.instances),
                    };
                    (summary.namespace, message)
                }));
                Ok(v1::ListNamespacesResponse {
                    header: Some(header),
                    namespaces,
                    next_page_token,
                    restricted,
                })
            },
        )
        .await
    }

    type WatchStream = PlaceholderStream<raw::SharedWatchResponse>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> RpcResult<Self::WatchStream> {
        let caller = Caller::of(&request);
        let responses = serve_watch(&caller, request).await?;
        Ok(respond_with(caller, responses, WatchOutput::append_to))
    }

    type WatchManyStream = PlaceholderStream<raw::SharedWatchResponse>;

    async fn watch_many(&self, request: Request<Streaming<v1::WatchManyRequest>>) -> RpcResult<Self::WatchManyStream> {
        let caller = Caller::of(&request);
        let responses = serve_watch_many(caller.clone(), request.into_inner())?;
        Ok(respond_with(caller, responses, WatchOutput::append_to))
    }

    type WatchServicesStream = PlaceholderStream<v1::WatchServicesResponse>;

    async fn watch_services(&self, request: Request<v1::WatchServicesRequest>) -> RpcResult<Self::WatchServicesStream> {
        let caller = Caller::of(&request);
        let responses = serve_watch_services(&caller, request).await?;
        Ok(respond(caller, responses))
    }

    async fn explain_instance(
        &self,
        request: Request<v1::ExplainInstanceRequest>,
    ) -> RpcResult<v1::ExplainInstanceResponse> {
        explain_instance(&Caller::of(&request), request.into_inner())
            .await
            .map(Response::new)
    }

    async fn drain(&self, request: Request<v1::DrainRequest>) -> RpcResult<v1::DrainResponse> {
        let v1::DrainRequest { key, request_id } = request.get_ref().clone();
        let write = |key, request_id| WriteRequest::Drain(v1::DrainRequest { key, request_id });
        let (header, changed, others) = change_drain(&request, key, request_id, write).await?;
        Ok(Response::new(v1::DrainResponse {
            header,
            changed,
            others,
        }))
    }

    async fn undrain(&self, request: Request<v1::UndrainRequest>) -> RpcResult<v1::UndrainResponse> {
        let v1::UndrainRequest { key, request_id } = request.get_ref().clone();
        let write = |key, request_id| WriteRequest::Undrain(v1::UndrainRequest { key, request_id });
        let (header, changed, others) = change_drain(&request, key, request_id, write).await?;
        Ok(Response::new(v1::UndrainResponse {
            header,
            changed,
            others,
        }))
    }

    async fn list_drains(&self, request: Request<v1::ListDrainsRequest>) -> RpcResult<v1::ListDrainsResponse> {
        list_drains(&Caller::of(&request), request).await
    }

    async fn set_rule(&self, request: Request<v1::SetRuleRequest>) -> RpcResult<v1::SetRuleResponse> {
        let (header, Outcome::DrainChanged { changed }) = write(request.map(WriteRequest::SetRule)).await? else {
            return Err(unexpected_outcome());
        };
        let header = Some(header);
        Ok(Response::new(v1::SetRuleResponse { header, changed }))
    }

    async fn clear_rule(&self, request: Request<v1::ClearRuleRequest>) -> RpcResult<v1::ClearRuleResponse> {
        let (header, Outcome::DrainChanged { changed }) = write(request.map(WriteRequest::ClearRule)).await? else {
            return Err(unexpected_outcome());
        };
        let header = Some(header);
        Ok(Response::new(v1::ClearRuleResponse { header, changed }))
    }

    async fn list_rules(&self, request: Request<v1::ListRulesRequest>) -> RpcResult<v1::ListRulesResponse> {
        let (caller, deadline) = (Caller::of(&request), deadline(request.metadata()));
        super::rules::list_rules(&caller, request.get_ref(), deadline)
            .await
            .map(Response::new)
    }

    async fn count_watchers(&self, request: Request<v1::CountWatchersRequest>) -> RpcResult<v1::CountWatchersResponse> {
        count_watchers(&Caller::of(&request), request.into_inner())
            .await
            .map(Response::new)
    }
}
