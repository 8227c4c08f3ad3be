//! Implements the Renew and KeepAlive calls. A failure to renew one lease doesn't affect other leases or close the
//! stream.

use std::{future::poll_fn, pin::pin, task::Poll};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream::FuturesUnordered};
use roster_api::BACKGROUND_KEY;
use tokio::time::Instant;
use tonic::{
    Response, Status, Streaming,
    metadata::{MetadataMap, MetadataValue},
};

use crate::{
    model::{Revision, Role, limits::RENEWAL_IDS_MAX},
    node::{Freshness, Node, NodeError, RenewalPace},
    registry::RenewalOutcome,
    service::{
        call::{encode, header},
        caller::{CallError, Caller, Denied},
        shared::{
            renewals::{RenewalOutcomes, charge_renewal, renew_valid_ids},
            stream::{Sender, spawn_stream},
            stream_body::{PlaceholderStream, append, respond_with},
        },
        status::{invalid_write_error, map_stream_error, write_error},
    },
    wire::{
        FieldErrors, Path,
        lease::renewal_to_proto,
        raw,
        request::{self, Renew},
        time::duration_to_proto,
        v1,
    },
};

/// The maximum number of in-flight requests on one stream.
const MAX_IN_FLIGHT_REQUESTS: usize = 64;
/// The number of in-flight lease ids at which a stream pauses reading requests.
const MAX_IN_FLIGHT_LEASE_IDS: usize = 2 * RENEWAL_IDS_MAX;
/// The maximum number of response batches that a stream buffers. A batch is full at [`RENEWAL_IDS_MAX`] ids.
const MAX_BUFFERED_BATCHES: usize = 2;

/// Returns the pace that the metadata of a call asks for.
pub(super) fn pace(metadata: &MetadataMap) -> Result<RenewalPace, FieldErrors> {
    match metadata.get(BACKGROUND_KEY).map(MetadataValue::as_bytes) {
        None | Some(b"false") => Ok(RenewalPace::Prompt),
        Some(b"true") => Ok(RenewalPace::Background),
        Some(_) => Err(FieldErrors::single(
            &Path::Root.field(BACKGROUND_KEY),
            "must be true or false",
        )),
    }
}

/// Renews leases and returns a result for each of them. Renewals that aren't committed by the deadline are reported as
/// `UNCONFIRMED`. On an error, no lease was renewed. Depending on the `pace`, that may happen earlier.
pub(super) async fn renew(
    caller: &Caller,
    renew: Renew,
    deadline: Instant,
    pace: RenewalPace,
) -> Result<raw::RenewResponse, Status> {
    let (node, mut renew) = (caller.authorize_any(Role::Write)?, renew);
    let renewal = renew_valid_ids(caller, &mut renew.lease_ids, pace);
    let result = tokio::time::timeout_at(deadline, renewal).await;
    let result = result.unwrap_or_else(|_| Ok((node.revision(), None)));
    let (revision, outcomes) = result.map_err(|error| error.into_status(write_error))?;
    Ok(response(node, &renew, revision, outcomes, &mut None))
}

/// Caches the last encoded header, because most responses in a batch have identical headers.
type CachedHeader = Option<((Revision, Freshness), Bytes)>;

/// Builds a Renew response. Leases without a result in `outcomes` are reported as `UNCONFIRMED`.
fn response(
    node: &Node,
    renew: &Renew,
    revision: Revision,
    outcomes: RenewalOutcomes,
    last: &mut CachedHeader,
) -> raw::RenewResponse {
    // Only a committed renewal proves that this node is up to date. If none was committed, mark the response as stale.
    let freshness = if outcomes.is_some() {
        Freshness::Linearizable
    } else {
        Freshness::Stale(node.age())
    };
    let mut outcomes = outcomes.unwrap_or_default().into_iter();
    let mut min_ttl = None;
    let mut results = Vec::with_capacity(renew.requested_ids.len());
    for (id, &lease_id) in renew.lease_ids.iter().zip(&renew.requested_ids) {
        let renewal = match id {
            None => Some(RenewalOutcome::NotFound),
            Some(_) => outcomes.next(),
        };
        if let Some(RenewalOutcome::Renewed { ttl, .. }) = renewal {
            min_ttl = Some(min_ttl.map_or(ttl, |min_ttl| ttl.min(min_ttl)));
        }
        results.push(renewal_to_proto(lease_id, renewal));
    }
    last.take_if(|(key, _)| *key != (revision, freshness));
    let (_, header) = last.get_or_insert_with(|| ((revision, freshness), encode(&header(node, revision, freshness))));
    raw::RenewResponse {
        header: header.clone(),
        seq: renew.seq,
        results,
        renew_after: min_ttl.map(|ttl| duration_to_proto(ttl.renew_after())),
    }
}

/// Serves a KeepAlive stream until the client half-closes it or the node stops. Responses may be out of order.
pub(super) fn stream(
    caller: Caller,
    requests: Streaming<v1::RenewRequest>,
    pace: RenewalPace,
) -> Result<Response<PlaceholderStream<raw::RenewResponse>>, Denied> {
    let node = caller.authorize_any(Role::Write)?.clone();
    let batches = spawn_stream(caller.clone(), MAX_BUFFERED_BATCHES, |responses| {
        let caller = caller.clone();
        async move { serve(&node, &caller, requests, responses, pace).await }
    });
    Ok(respond_with(caller, batches, |batch, frame| frame.extend(batch)))
}

/// Serves a renewal stream. Responses are encoded in batches, and each batch is sent as one frame.
async fn serve(
    node: &Node,
    caller: &Caller,
    mut requests: Streaming<v1::RenewRequest>,
    responses: Sender<Vec<u8>>,
    pace: RenewalPace,
) -> Result<(), Status> {
    let stop = node.stopping();
    let mut shutdown = pin!(stop.cancelled());
    let mut in_flight = FuturesUnordered::new();
    let (mut ids_in_flight, mut open) = (0, true);
    while open || !in_flight.is_empty() {
        let has_capacity = in_flight.len() < MAX_IN_FLIGHT_REQUESTS && ids_in_flight < MAX_IN_FLIGHT_LEASE_IDS;
        tokio::select! {
            () = &mut shutdown => return Err(write_error(NodeError::ShuttingDown)),
            Some(results) = next_batch(&mut in_flight), if !in_flight.is_empty() => {
                ids_in_flight -= results.iter().map(|(count, _)| count).sum::<usize>();
                let (mut batch, mut header, mut failure) = (Vec::new(), None, None);
                for (_, (renew, result, _charge)) in results {
                    let (revision, outcomes) = match result {
                        Ok(renewed) => renewed,
                        // Overload doesn't close the stream: the renewals are reported as unconfirmed.
                        Err(CallError::Failed(NodeError::Overloaded { .. })) => (node.revision(), None),
                        Err(error) => {
                            failure = Some(error.into_status(write_error));
                            continue;
                        }
                    };
                    append(&response(node, &renew, revision, outcomes, &mut header), &[], &mut batch);
                }
                // Backpressure: if the client stops reading responses, the node stops reading requests, and the
                // client's leases expire.
                tokio::select! {
                    () = &mut shutdown => return Err(write_error(NodeError::ShuttingDown)),
                    sent = responses.send("renewal stream", batch.capacity(), batch) => sent?,
                }
                failure.map_or(Ok(()), Err)?;
            }
            request = requests.message(), if open && has_capacity => match request.map_err(map_stream_error)? {
                None => open = false,
                Some(request) => {
                    let mut renew = request::renew(request).map_err(invalid_write_error)?;
                    let count = renew.requested_ids.len();
                    ids_in_flight += count;
                    let charge = charge_renewal(caller, count);
                    in_flight.push(async move {
                        let result = renew_valid_ids(caller, &mut renew.lease_ids, pace).await;
                        (count, (renew, result, charge))
                    });
                }
            }
        }
    }
    Ok(())
}

/// Waits for one response, then collects any others that are ready, until the batch is full. Each item is a pair of
/// (number of lease ids, response). Returns `None` if the stream has ended. Cancel-safe, because all items are
/// collected in a single poll.
async fn next_batch<T>(stream: &mut (impl Stream<Item = (usize, T)> + Unpin)) -> Option<Vec<(usize, T)>> {
    let (mut batch, mut ids) = (Vec::new(), 0);
    poll_fn(|context| {
        while ids < RENEWAL_IDS_MAX {
            match stream.poll_next_unpin(context) {
                Poll::Ready(Some((count, item))) => {
                    ids += count;
                    batch.push((count, item));
                }
                Poll::Pending if batch.is_empty() => return Poll::Pending,
                Poll::Ready(None) | Poll::Pending => break,
            }
        }
        Poll::Ready(())
    })
    .await;
    (!batch.is_empty()).then_some(batch)
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, stream};

    use super::*;

    #[tokio::test]
    async fn batch_collects_ready_responses_up_to_limit() {
        let ready = stream::iter([1, 1, RENEWAL_IDS_MAX, 1]).map(|ids| (ids, ()));
        let mut responses = ready.chain(stream::pending());
        let counts = |batch: Option<Vec<(usize, ())>>| -> Vec<usize> {
            batch.into_iter().flatten().map(|(ids, ())| ids).collect()
        };
        assert_eq!(counts(next_batch(&mut responses).await), [1, 1, RENEWAL_IDS_MAX]);
        assert_eq!(
            counts(next_batch(&mut responses).await),
            [1],
            "a pending response must not delay the others"
        );
        assert!(next_batch(&mut responses).now_or_never().is_none());
        assert!(next_batch(&mut stream::empty::<(usize, ())>()).await.is_none());
    }
}
