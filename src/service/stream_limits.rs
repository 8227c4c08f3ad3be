//! Limits the number of open streams, and the memory of their subscriptions.
//!
//! HTTP/2 only limits the streams of one connection, which would allow 20 million on a node. All nodes of a process
//! share these limits.

use std::sync::Arc;

use http::Response;
use http_body_util::BodyExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tonic::body::Body;

use super::{
    connection::Connection,
    request_body::has_request_stream,
    shares::{Holder, Share, Shares},
    status::with_quota,
};
use crate::{
    model::limits::WATCHES_PER_NODE_MAX,
    wire::{ApiError, Reason},
};

/// The maximum number of streams on which clients send messages. Other streams have a watch, and count as that.
const BIDIRECTIONAL_STREAMS_MAX: usize = 100_000;
/// Reflection needs no token, and its streams have large buffers.
const REFLECTION_STREAMS_MAX: usize = 32;
/// The maximum number of streams without a token on one connection, for health checks and reflection.
pub(super) const PUBLIC_STREAMS_MAX: usize = 8;
/// The limit on the memory of all selectors of watches, and of all xDS sessions.
const SUBSCRIPTIONS_MAX_BYTES: usize = 1 << 30;
/// A smaller subscription isn't counted, so that a client with large ones can't deny these to others.
const SMALL_SUBSCRIPTION_MAX_BYTES: usize = 4 << 10;
const HEALTH_WATCH_PATH: &str = "/grpc.health.v1.Health/Watch";

static BIDIRECTIONAL_STREAMS: Semaphore = Semaphore::const_new(BIDIRECTIONAL_STREAMS_MAX);
static REFLECTION_STREAMS: Semaphore = Semaphore::const_new(REFLECTION_STREAMS_MAX);
static SUBSCRIPTION_BYTES: Semaphore = Semaphore::const_new(SUBSCRIPTIONS_MAX_BYTES);

/// Counts towards the limits until it is dropped.
#[derive(Default)]
pub(super) struct Reservation {
    of_node: Option<SemaphorePermit<'static>>,
    of_connection: Option<OwnedSemaphorePermit>,
    _of_token: Option<Share>,
}

impl Reservation {
    /// Keeps the reservation until the response has ended.
    pub(super) fn attach_to(self, response: Response<Body>) -> Response<Body> {
        if self.of_node.is_none() && self.of_connection.is_none() {
            return response;
        }
        response.map(|body| {
            Body::new(body.map_err(move |error| {
                let _reservation = &self;
                error
            }))
        })
    }
}

/// Reserves a stream for a call that needs a token, unless the call has only one request.
pub(super) fn reserve_stream(
    path: &str,
    holder: impl FnOnce() -> Option<Holder>,
) -> Result<Reservation, Box<ApiError>> {
    static SHARES: Shares = Shares::new();
    if !has_request_stream(path) {
        return Ok(Reservation::default());
    }
    let limit = || exhausted("node", format!("{BIDIRECTIONAL_STREAMS_MAX} streams"));
    let share = SHARES.try_acquire(holder(), 1, BIDIRECTIONAL_STREAMS_MAX);
    Ok(Reservation {
        of_node: Some(BIDIRECTIONAL_STREAMS.try_acquire().map_err(|_| limit())?),
        of_connection: None,
        _of_token: Some(share.ok_or_else(|| share_exceeded("streams"))?),
    })
}

/// Counts a watch towards the share of its token. The hub has the limit itself.
pub(super) fn reserve_watch(holder: Option<Holder>) -> Result<Share, Box<ApiError>> {
    static SHARES: Shares = Shares::new();
    let share = SHARES.try_acquire(holder, 1, WATCHES_PER_NODE_MAX);
    share.ok_or_else(|| share_exceeded("watches"))
}

/// Counts an event stream of the HTTP API towards the share of its token.
pub(super) fn reserve_event_stream(holder: Option<Holder>, limit: usize) -> Result<Share, Box<ApiError>> {
    static SHARES: Shares = Shares::new();
    SHARES
        .try_acquire(holder, 1, limit)
        .ok_or_else(|| share_exceeded("event streams"))
}

/// Reserves a stream for a call that needs no token, unless the call is unary.
pub(super) fn reserve_public_stream(path: &str, connection: &Connection) -> Result<Reservation, Box<ApiError>> {
    let (is_reflection, mut reservation) = (has_request_stream(path), Reservation::default());
    if is_reflection || path == HEALTH_WATCH_PATH {
        let permit = Arc::clone(&connection.public_streams).try_acquire_owned();
        let limit = || {
            exhausted(
                "connection",
                format!("{PUBLIC_STREAMS_MAX} streams of health checks and reflection"),
            )
        };
        reservation.of_connection = Some(permit.map_err(|_| limit())?);
    }
    if is_reflection {
        let limit = || exhausted("node", format!("{REFLECTION_STREAMS_MAX} reflection streams"));
        reservation.of_node = Some(REFLECTION_STREAMS.try_acquire().map_err(|_| limit())?);
    }
    Ok(reservation)
}

/// Reserves the memory of a subscription.
pub(super) fn reserve_memory(bytes: usize, holder: Option<Holder>) -> Result<Reservation, Box<ApiError>> {
    static SHARES: Shares = Shares::new();
    if bytes <= SMALL_SUBSCRIPTION_MAX_BYTES {
        return Ok(Reservation::default());
    }
    let share = SHARES.try_acquire(holder, bytes, SUBSCRIPTIONS_MAX_BYTES);
    let permit = SUBSCRIPTION_BYTES.try_acquire_many(bytes.try_into().unwrap_or(u32::MAX));
    let limit = || {
        exhausted(
            "node",
            format!(
                "{} MiB of selectors and xDS subscriptions",
                SUBSCRIPTIONS_MAX_BYTES >> 20
            ),
        )
    };
    Ok(Reservation {
        of_node: Some(permit.map_err(|_| limit())?),
        of_connection: None,
        _of_token: Some(share.ok_or_else(|| share_exceeded("memory for selectors and xDS subscriptions"))?),
    })
}

fn share_exceeded(what: &str) -> Box<ApiError> {
    let message = format!("a token may not hold more of this node's {what} than remains free; try another node");
    with_quota(ApiError::new(Reason::TooManyWatches, message), "token", what).into()
}

fn exhausted(subject: &str, limit: String) -> Box<ApiError> {
    let message = format!("this {subject} has reached its limit of {limit}");
    with_quota(ApiError::new(Reason::TooManyWatches, message), subject, limit).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::Origin;

    #[test]
    fn public_streams_count_until_their_responses_end() {
        let connection = Connection::new(Origin::UNKNOWN_CLIENT);
        let open = |path| {
            let response = Response::new(Body::new("data".to_owned()));
            reserve_public_stream(path, &connection).map(|it| it.attach_to(response))
        };
        let mut streams = Vec::from_iter((0..PUBLIC_STREAMS_MAX).map(|_| open(HEALTH_WATCH_PATH).unwrap()));
        open(HEALTH_WATCH_PATH).unwrap_err();
        open("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo").unwrap_err();
        open("/grpc.health.v1.Health/Check").unwrap();
        streams.pop();
        open(HEALTH_WATCH_PATH).unwrap();
    }

    #[test]
    fn large_subscriptions_leave_room_for_small_ones() {
        let _large = reserve_memory(SUBSCRIPTIONS_MAX_BYTES / 4 * 3, None).unwrap();
        assert!(reserve_memory(SUBSCRIPTIONS_MAX_BYTES / 2, None).is_err());
        assert!(reserve_memory(SUBSCRIPTIONS_MAX_BYTES / 6, Some(Holder(1))).is_err());
        assert!(
            reserve_memory(SMALL_SUBSCRIPTION_MAX_BYTES, None)
                .unwrap()
                .of_node
                .is_none()
        );
    }
}
