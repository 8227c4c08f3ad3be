//! The Renew and KeepAlive calls. A lease that can't be renewed affects neither the other leases nor the stream.

use std::{future::poll_fn, pin::pin, task::Poll};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream::FuturesUnordered};
use tokio::time::Instant;
use tonic::{Status, Streaming};

use super::{
    call::{Batches, Freshness, ResponseSender, ResponseStream, SendError, header, stalled},
    status::{CallKind, bad_write, error_status, stream_error},
};
use crate::{
    model::{LeaseId, Revision, limits::RENEWAL_IDS_MAX},
    node::{Node, NodeError, Renewed},
    registry::RenewalOutcome,
    wire::{
        lease::renewal_to_proto,
        raw,
        request::{self, Renew},
        time::duration_to_proto,
        v1,
    },
};

/// The maximum number of unanswered requests on one stream.
const IN_FLIGHT_MAX: usize = 64;
/// The number of lease ids in unanswered requests at which a stream stops reading further requests.
const IDS_IN_FLIGHT_MAX: usize = 2 * RENEWAL_IDS_MAX;
/// The maximum number of response batches that a stream buffers. A batch is full at [`RENEWAL_IDS_MAX`] ids.
const BATCHES_WAITING_MAX: usize = 2;

/// Renews leases and returns a result for each of them. Renewals that aren't confirmed by the deadline are unconfirmed.
///
/// # Errors
/// `Overloaded` or `ShuttingDown`; no lease was renewed.
pub(super) async fn renew(node: &Node, renew: Renew, deadline: Instant) -> Result<raw::RenewResponse, NodeError> {
    let in_time = tokio::time::timeout_at(deadline, renew_valid(node, &renew)).await;
    let unconfirmed = |_elapsed| Ok((node.revision(), Vec::new()));
    let (revision, renewed) = in_time.unwrap_or_else(unconfirmed)?;
    Ok(response(node, &renew, revision, renewed, &mut None))
}

/// Renews the leases with valid ids and returns their results in the same order. The node limits how long that takes.
async fn renew_valid(node: &Node, renew: &Renew) -> Result<(Revision, Vec<Renewed>), NodeError> {
    let ids: Vec<LeaseId> = renew.lease_ids.iter().flatten().copied().collect();
    if ids.is_empty() {
        return Ok((node.revision(), Vec::new()));
    }
    node.renew(ids).await
}

/// The header of the previous response. Most responses of a batch have the same one.
type LastHeader = Option<((Revision, Freshness), Bytes)>;

/// Builds the response. Leases without a result in `renewed` are unconfirmed.
fn response(
    node: &Node,
    renew: &Renew,
    revision: Revision,
    renewed: Vec<Renewed>,
    last: &mut LastHeader,
) -> raw::RenewResponse {
    let mut renewed = renewed.into_iter();
    let mut shortest = None;
    // A response with unconfirmed renewals becomes stale, because no quorum has confirmed it.
    let mut freshness = Freshness::Linearizable;
    let mut results = Vec::with_capacity(renew.requested_ids.len());
    for (id, &asked) in renew.lease_ids.iter().zip(&renew.requested_ids) {
        let renewal = match id {
            None => Some(RenewalOutcome::NotFound),
            Some(_) => match renewed.next() {
                Some(Renewed::Known(renewal)) => Some(renewal),
                Some(Renewed::Unconfirmed) | None => {
                    freshness = Freshness::Stale(node.age());
                    None
                }
            },
        };
        if let Some(RenewalOutcome::Renewed { ttl, .. }) = renewal {
            shortest = Some(shortest.map_or(ttl, |shortest| ttl.min(shortest)));
        }
        let lease_id = asked;
        results.push(v1::RenewResult {
            lease_id,
            ..renewal_to_proto(id.unwrap_or_default(), renewal)
        });
    }
    last.take_if(|(of, _)| *of != (revision, freshness));
    let (_, header) = last.get_or_insert_with(|| ((revision, freshness), header(node, revision, freshness).encoded()));
    raw::RenewResponse {
        header: header.clone(),
        seq: renew.seq,
        results,
        renew_after: shortest.map(|ttl| duration_to_proto(ttl.renew_after())),
    }
}

/// Answers a stream of renewals, in any order, until the client closes its side or the node stops.
pub(super) fn stream(node: Node, requests: Streaming<v1::RenewRequest>) -> Batches<raw::RenewResponse> {
    let batches = ResponseStream::spawn(BATCHES_WAITING_MAX, |responses| async move {
        if let Err(status) = serve(&node, requests, &responses).await {
            responses.end_with(status);
        }
    });
    batches.into()
}

async fn serve(
    node: &Node,
    mut requests: Streaming<v1::RenewRequest>,
    responses: &ResponseSender<Vec<raw::RenewResponse>>,
) -> Result<(), Status> {
    let stop = node.stopping();
    let mut stopped = pin!(stop.cancelled());
    let mut in_flight = FuturesUnordered::new();
    let (mut ids, mut open) = (0, true);
    while open || !in_flight.is_empty() {
        let has_capacity = in_flight.len() < IN_FLIGHT_MAX && ids < IDS_IN_FLIGHT_MAX;
        tokio::select! {
            () = &mut stopped => return Err(error_status(NodeError::ShuttingDown, CallKind::Write)),
            Some(answered) = next_batch(&mut in_flight), if !in_flight.is_empty() => {
                ids -= answered.iter().map(|(count, _)| count).sum::<usize>();
                let (mut batch, mut header, mut failed) = (Vec::with_capacity(answered.len()), None, None);
                for (_, answered) in answered {
                    match answered {
                        Ok((renew, revision, renewed)) => {
                            batch.push(response(node, &renew, revision, renewed, &mut header));
                        }
                        Err(error) => failed = Some(error_status(error, CallKind::Write)),
                    }
                }
                // While a client doesn't read, the node doesn't read its requests either, so its leases expire.
                tokio::select! {
                    () = &mut stopped => return Err(error_status(NodeError::ShuttingDown, CallKind::Write)),
                    permit = responses.reserve_in_time() => match permit {
                        Ok(permit) => permit.send(batch),
                        Err(SendError::Disconnected) => return Ok(()),
                        Err(SendError::Stalled) => return Err(stalled("renewal stream").into_status()),
                    },
                }
                failed.map_or(Ok(()), Err)?;
            }
            request = requests.message(), if open && has_capacity => match request.map_err(stream_error)? {
                None => open = false,
                Some(request) => {
                    let wanted = request::renew(request).map_err(bad_write)?;
                    let count = wanted.requested_ids.len();
                    ids += count;
                    in_flight.push(async move { (count, renew_for_stream(node, wanted).await) });
                }
            }
        }
    }
    Ok(())
}

/// Waits until a response is ready, and returns it with all others that are ready by then, up to the size of a batch.
/// Returns `None` at the end of the stream. Each item comes with the number of ids that it answers. Cancel-safe: items
/// are taken and returned in the same poll.
async fn next_batch<T>(stream: &mut (impl Stream<Item = (usize, T)> + Unpin)) -> Option<Vec<(usize, T)>> {
    let (mut all, mut ids) = (Vec::new(), 0);
    poll_fn(|context| {
        while ids < RENEWAL_IDS_MAX {
            match stream.poll_next_unpin(context) {
                Poll::Ready(Some((count, item))) => {
                    ids += count;
                    all.push((count, item));
                }
                Poll::Pending if all.is_empty() => return Poll::Pending,
                Poll::Ready(None) | Poll::Pending => break,
            }
        }
        Poll::Ready(())
    })
    .await;
    (!all.is_empty()).then_some(all)
}

/// Renews leases for a stream. Overload doesn't close the stream: the renewals are reported as unconfirmed.
async fn renew_for_stream(node: &Node, wanted: Renew) -> Result<(Renew, Revision, Vec<Renewed>), NodeError> {
    match renew_valid(node, &wanted).await {
        Ok((revision, renewed)) => Ok((wanted, revision, renewed)),
        Err(NodeError::Overloaded { .. }) => Ok((wanted, node.revision(), Vec::new())),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, stream};

    use super::*;

    #[tokio::test]
    async fn batch_has_ready_responses_up_to_limit() {
        let ready = stream::iter([1, 1, RENEWAL_IDS_MAX, 1]).map(|ids| (ids, ()));
        let mut answers = ready.chain(stream::pending());
        let counts = |batch: Option<Vec<(usize, ())>>| -> Vec<usize> {
            batch.into_iter().flatten().map(|(ids, ())| ids).collect()
        };
        assert_eq!(counts(next_batch(&mut answers).await), [1, 1, RENEWAL_IDS_MAX]);
        assert_eq!(
            counts(next_batch(&mut answers).await),
            [1],
            "a pending response must not delay the others"
        );
        assert!(next_batch(&mut answers).now_or_never().is_none());
        assert!(next_batch(&mut stream::empty::<(usize, ())>()).await.is_none());
    }
}
