//! Renews the lease of a client's session (docs/design/agent.md).
//!
//! An agent can't tell a slow commit from a node that has failed. So it tries the next node after the client library's
//! usual timeout, but also keeps waiting for the earlier attempts. The first confirmation counts.

use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use roster_api::{time::duration_from_proto, v1::leases_client::LeasesClient};
use roster_client::Client;
use tokio::{sync::Mutex, time::Instant};
use tonic::{Request, Response, Status, metadata::MetadataValue, transport::Channel};

use crate::{
    agent::error::Result,
    model::LeaseId,
    wire::{
        ApiError, Reason,
        lease::WAIT_FOR_COMMIT_KEY,
        v1::{self, renew_result::Outcome},
    },
};

/// A confirmed renewal. The lease lasts at least until `sent_at + ttl`.
pub(in crate::agent) struct Renewal {
    pub(in crate::agent) sent_at: Instant,
    pub(in crate::agent) ttl: Duration,
    pub(in crate::agent) has_instances: bool,
}

/// Renews a lease. Returns `None` if it has ended.
pub(super) async fn renew(client: &Client, lease_id: LeaseId) -> Result<Option<Renewal>> {
    let pending = Mutex::new((FuturesUnordered::new(), 0_u32));
    let send = |channel, request| async {
        let (attempts, count) = &mut *pending.lock().await;
        *count += 1;
        let latest = *count;
        attempts.push(attempt(channel, request).map(move |result| (latest, result)));
        loop {
            let (number, result) = attempts.next().await.expect("the latest attempt is pending");
            // The client library would blame the current node for the failure of an earlier attempt.
            if result.is_ok() || number == latest {
                return result.map(Response::new);
            }
        }
    };
    let request = v1::RenewRequest {
        seq: 0,
        lease_ids: vec![lease_id.as_i64()],
    };
    Ok(client.call_deduplicated(request, send).await?)
}

async fn attempt(channel: Channel, mut request: Request<v1::RenewRequest>) -> Result<Option<Renewal>, Status> {
    // The attempt outlives its timeout.
    request.metadata_mut().remove("grpc-timeout");
    request
        .metadata_mut()
        .insert(WAIT_FOR_COMMIT_KEY, MetadataValue::from_static("true"));
    let sent_at = Instant::now();
    let mut response = LeasesClient::new(channel).renew(request).await?.into_inner();
    let result = response.results.pop().unwrap_or_default();
    match (result.outcome(), result.ttl.and_then(duration_from_proto)) {
        (Outcome::Renewed, Some(ttl)) => Ok(Some(Renewal {
            sent_at,
            ttl,
            has_instances: result.instances > 0,
        })),
        (Outcome::NotFound, _) => Ok(None),
        _ => Err(ApiError::new(Reason::NoQuorum, "no quorum has confirmed the renewal").into_status()),
    }
}
