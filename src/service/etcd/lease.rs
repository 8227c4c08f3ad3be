//! Implements etcd's Lease service on top of Roster's shared leases.

use std::time::Duration;

use futures_util::StreamExt as _;
use roster_api::time::duration_to_proto;
use tonic::{Request, Response, Status, Streaming};

use super::{AuthorizedCall, EtcdApi, error, range::RESPONSE_MAX_BYTES, require_leader};
use crate::{
    model::{
        Role,
        limits::{LONG_TTL_MAX_MS, TTL_MIN_MS},
    },
    mount::{
        Adapter,
        etcd::{lease_from_etcd, lease_to_etcd},
    },
    node::RenewalPace,
    registry::{Outcome, RenewalOutcome},
    service::{
        call::{RpcResult, deadline},
        shared::{
            renewals::{charge_renewal, renew_valid_ids},
            stream::spawn_stream,
            stream_body::{PlaceholderStream, respond},
            writes::unexpected_outcome,
        },
    },
    wire::{
        command::{Write, WriteRequest},
        etcd::{
            LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
            LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
            LeaseTimeToLiveResponse, lease_server::Lease,
        },
        v1,
    },
};

/// The maximum number of in-flight renewals per stream. etcd's Go client renews all of its leases over a single stream.
const RENEWALS_IN_FLIGHT_MAX: usize = 256;

fn to_seconds(duration: Duration) -> i64 {
    duration.as_secs().try_into().unwrap_or(i64::MAX)
}

#[tonic::async_trait]
impl Lease for EtcdApi {
    async fn lease_grant(&self, request: Request<LeaseGrantRequest>) -> RpcResult<LeaseGrantResponse> {
        let call = self.authorize_any(&request, Role::Write)?;
        let (deadline, LeaseGrantRequest { ttl, id }) = (deadline(request.metadata()), request.into_inner());
        let chosen = lease_from_etcd(id);
        match chosen {
            None if id != 0 => {
                return Err(Status::invalid_argument(
                    "invalid lease id: expected a positive number other than 2^62, or 0 to let the server choose",
                ));
            }
            // Authorization relies on assigned ids never being reused, so only trusted callers may choose among them.
            Some(id) if !id.is_caller_chosen() && !call.caller.has_unrestricted_role(Role::Write) => {
                return Err(Status::invalid_argument(
                    "invalid lease id: this token may choose 1 to 2^62 - 1, or 0 to let the server choose",
                ));
            }
            // In Roster's API, granting an existing lease renews it, but etcd clients expect an error.
            Some(id) if call.linearizable_state(deadline).await?.lease(id).is_some() => {
                return Err(error::lease_exists());
            }
            _ => {}
        }
        let ttl_ms = u64::try_from(ttl)
            .unwrap_or(0)
            .saturating_mul(1_000)
            .clamp(TTL_MIN_MS, LONG_TTL_MAX_MS);
        let request = v1::GrantLeaseRequest {
            lease_id: chosen.unwrap_or_default().as_i64(),
            ttl: Some(duration_to_proto(Duration::from_millis(ttl_ms))),
            request_id: roster_client::request_id(),
        };
        let write = Write::etcd_grant(call.caller.lease_grant_request(request));
        let write = write.map_err(|errors| Status::invalid_argument(errors.to_string()))?;
        let result = call.caller.write(write, deadline).await;
        let (revision, Outcome::Granted(lease)) = result.map_err(|it| it.into_status(error::from_node))? else {
            return Err(unexpected_outcome());
        };
        Ok(Response::new(LeaseGrantResponse {
            header: call.header(revision),
            id: lease_to_etcd(lease.lease_id),
            ttl: to_seconds(lease.ttl.as_duration()),
        }))
    }

    async fn lease_revoke(&self, request: Request<LeaseRevokeRequest>) -> RpcResult<LeaseRevokeResponse> {
        let call = self.authorize_any(&request, Role::Write)?;
        let deadline = deadline(request.metadata());
        let request = v1::RevokeLeaseRequest {
            lease_id: lease_from_etcd(request.get_ref().id)
                .ok_or_else(error::lease_not_found)?
                .as_i64(),
            request_id: roster_client::request_id(),
        };
        match call
            .write(WriteRequest::RevokeLease(request), deadline)
            .await?
            .map_err(error::from_node)?
        {
            (revision, Outcome::Revoked { existed: true, .. }) => {
                let header = call.header(revision);
                Ok(Response::new(LeaseRevokeResponse { header }))
            }
            _ => Err(error::lease_not_found()),
        }
    }

    type LeaseKeepAliveStream = PlaceholderStream<LeaseKeepAliveResponse>;

    async fn lease_keep_alive(
        &self,
        requests: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> RpcResult<Self::LeaseKeepAliveStream> {
        let call = self.authorize_any(&requests, Role::Write)?;
        let requires_leader = require_leader::is_requested(requests.metadata().as_ref());
        Ok(respond(
            call.caller.clone(),
            spawn_stream(call.caller.clone(), RENEWALS_IN_FLIGHT_MAX, |tx| async move {
                let renewals = requests.into_inner().map(|request| {
                    let request = request.map_err(error::from_decoder);
                    let charge = charge_renewal(&call.caller, 1);
                    async { call.renew(request?.id).await.map(|response| (response, charge)) }
                });
                let mut responses = renewals.buffered(RENEWALS_IN_FLIGHT_MAX);
                let serve = async {
                    while let Some(response) = responses.next().await {
                        let (response, _charge) = response?;
                        tx.send("keep-alive stream", 0, response).await?;
                    }
                    Ok(())
                };
                require_leader::run_stream(&call.node, requires_leader, serve).await
            }),
        ))
    }

    async fn lease_time_to_live(&self, request: Request<LeaseTimeToLiveRequest>) -> RpcResult<LeaseTimeToLiveResponse> {
        let call = self.authorize_any(&request, Role::Read)?;
        let deadline = deadline(request.metadata());
        let LeaseTimeToLiveRequest { id, keys: with_keys } = request.into_inner();
        let state = call.linearizable_state(deadline).await?;
        let lease = lease_from_etcd(id).and_then(|id| state.lease(id));
        if let Some(lease) = lease {
            call.caller.authorize_lease_in(Role::Read, &state, lease.lease_id)?;
        }
        let (header, mounts) = (call.header(state.revision()), call.node.mounts().clone());
        let keys = match lease.filter(|_| with_keys) {
            Some(lease) => {
                call.caller
                    .limits()
                    .queues
                    .scan(move || {
                        let records = state
                            .lease_instances(lease.lease_id, None)
                            .filter_map(|key| state.instance(key));
                        let serving = records.filter(|record| record.is_serving());
                        let keys = serving.flat_map(|record| {
                            mounts
                                .for_adapter(Adapter::Etcd)
                                .filter_map(|mount| mount.path_of(&record.spec))
                        });
                        let stored = state.keys().of_lease(lease.lease_id).map(|stored| stored.key.to_vec());
                        let mut bytes = 0;
                        let keys = keys.map(String::into_bytes).chain(stored).map(|key| {
                            bytes += key.len();
                            let fits = bytes <= RESPONSE_MAX_BYTES;
                            fits.then_some(key)
                                .ok_or_else(|| error::response_too_large(RESPONSE_MAX_BYTES))
                        });
                        keys.collect::<Result<_, _>>()
                    })
                    .await??
            }
            None => Vec::new(),
        };
        Ok(Response::new(LeaseTimeToLiveResponse {
            header,
            id,
            ttl: lease.map_or(-1, |lease| to_seconds(lease.remaining)),
            granted_ttl: lease.map_or(0, |lease| to_seconds(lease.ttl.as_duration())),
            keys,
        }))
    }

    async fn lease_leases(&self, request: Request<LeaseLeasesRequest>) -> RpcResult<LeaseLeasesResponse> {
        let call = self.authorize(&request, |caller| caller.authorize_namespace(Role::Read, None))?;
        let state = call.linearizable_state(deadline(request.metadata())).await?;
        let header = call.header(state.revision());
        let list = move || {
            state
                .leases(None)
                .map(|lease| LeaseStatus {
                    id: lease_to_etcd(lease.lease_id),
                })
                .collect()
        };
        Ok(Response::new(LeaseLeasesResponse {
            header,
            leases: call.caller.limits().queues.scan(list).await?,
        }))
    }
}

impl AuthorizedCall {
    /// Renews a lease. Responds with a TTL of 0 if the lease doesn't exist. An error ends the stream, so that the
    /// client retries on another node.
    async fn renew(&self, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        let mut ids = [lease_from_etcd(id)];
        let result = renew_valid_ids(&self.caller, &mut ids, RenewalPace::Prompt).await;
        let (revision, outcomes) = result.map_err(|error| error.into_status(|_| error::timed_out()))?;
        let outcomes = if ids == [None] { Some(Vec::new()) } else { outcomes };
        let ttl = match outcomes.ok_or_else(error::timed_out)?.first() {
            Some(RenewalOutcome::Renewed { ttl, .. }) => to_seconds(ttl.as_duration()),
            Some(RenewalOutcome::NotFound) | None => 0,
        };
        let header = self.header(revision);
        Ok(LeaseKeepAliveResponse { header, id, ttl })
    }
}
