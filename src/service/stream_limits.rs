//! Limits the number of open streams, and the memory that their subscriptions use.
//!
//! HTTP/2 only limits the number of streams per connection, which alone would allow 20 million streams on a node. The
//! limits in this module are shared by all nodes that run in the same process.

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

/// The maximum number of bidirectional streams. Server-streaming watches count towards the watch limit instead.
const BIDIRECTIONAL_STREAMS_MAX: usize = 100_000;
/// The maximum number of reflection streams. The limit is low because these streams require no token and use large
/// buffers.
const REFLECTION_STREAMS_MAX: usize = 32;
/// The maximum number of health check and reflection streams per connection. These streams require no token.
pub(super) const PUBLIC_STREAMS_PER_CONNECTION_MAX: usize = 8;
/// The limit on the total memory used by watch selectors and xDS sessions.
const SUBSCRIPTIONS_MAX_BYTES: usize = 1 << 30;
/// Subscriptions up to this size aren't counted, so that they still succeed when large ones have exhausted the limit.
const SMALL_SUBSCRIPTION_MAX_BYTES: usize = 4 << 10;
const HEALTH_WATCH_PATH: &str = "/grpc.health.v1.Health/Watch";

static BIDIRECTIONAL_STREAMS: Semaphore = Semaphore::const_new(BIDIRECTIONAL_STREAMS_MAX);
static REFLECTION_STREAMS: Semaphore = Semaphore::const_new(REFLECTION_STREAMS_MAX);
static SUBSCRIPTION_BYTES: Semaphore = Semaphore::const_new(SUBSCRIPTIONS_MAX_BYTES);

/// A guard that counts a stream, or the memory of its subscriptions, towards the limits until the guard is dropped.
#[derive(Default)]
pub(super) struct Reservation {
    node_permit: Option<SemaphorePermit<'static>>,
    connection_permit: Option<OwnedSemaphorePermit>,
    _token_share: Option<Share>,
}

impl Reservation {
    /// Attaches the reservation to `response`, so that the reservation is held until the response body is dropped.
    pub(super) fn attach_to(self, response: Response<Body>) -> Response<Body> {
        if self.node_permit.is_none() && self.connection_permit.is_none() {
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

/// Reserves a stream slot for a call that requires a token. The slot counts towards both the node's stream limit and
/// the token's share of that limit. Returns an empty reservation if the method has no request stream.
pub(super) fn reserve_stream(
    path: &str,
    holder: impl FnOnce() -> Option<Holder>,
) -> Result<Reservation, Box<ApiError>> {
    static SHARES: Shares = Shares::new();
    if !has_request_stream(path) {
        return Ok(Reservation::default());
    }
    let limit = || limit_reached("node", format!("{BIDIRECTIONAL_STREAMS_MAX} streams"));
    let share = SHARES.try_acquire(holder(), 1, BIDIRECTIONAL_STREAMS_MAX);
    Ok(Reservation {
        node_permit: Some(BIDIRECTIONAL_STREAMS.try_acquire().map_err(|_| limit())?),
        connection_permit: None,
        _token_share: Some(share.ok_or_else(|| share_exceeded("streams"))?),
    })
}

/// Counts a watch towards its token's share of the node-wide watch limit. The watch hub enforces the node-wide limit
/// itself.
pub(super) fn reserve_watch(holder: Option<Holder>) -> Result<Share, Box<ApiError>> {
    static SHARES: Shares = Shares::new();
    let share = SHARES.try_acquire(holder, 1, WATCHES_PER_NODE_MAX);
    share.ok_or_else(|| share_exceeded("watches"))
}

/// Counts an HTTP event stream towards its token's share of `limit`.
pub(super) fn reserve_event_stream(holder: Option<Holder>, limit: usize) -> Result<Share, Box<ApiError>> {
    static SHARES: Shares = Shares::new();
    SHARES
        .try_acquire(holder, 1, limit)
        .ok_or_else(|| share_exceeded("event streams"))
}

/// Counts a streaming call that requires no token (a health watch or reflection) towards the stream limits. Returns an
/// empty reservation for a unary call.
pub(super) fn reserve_public_stream(path: &str, connection: &Connection) -> Result<Reservation, Box<ApiError>> {
    let (is_reflection, mut reservation) = (has_request_stream(path), Reservation::default());
    if is_reflection || path == HEALTH_WATCH_PATH {
        let permit = Arc::clone(&connection.public_streams).try_acquire_owned();
        let limit = || {
            limit_reached(
                "connection",
                format!("{PUBLIC_STREAMS_PER_CONNECTION_MAX} health check and reflection streams"),
            )
        };
        reservation.connection_permit = Some(permit.map_err(|_| limit())?);
    }
    if is_reflection {
        let limit = || limit_reached("node", format!("{REFLECTION_STREAMS_MAX} reflection streams"));
        reservation.node_permit = Some(REFLECTION_STREAMS.try_acquire().map_err(|_| limit())?);
    }
    Ok(reservation)
}

/// Reserves memory for a subscription.
pub(super) fn reserve_memory(bytes: usize, holder: Option<Holder>) -> Result<Reservation, Box<ApiError>> {
    static SHARES: Shares = Shares::new();
    if bytes <= SMALL_SUBSCRIPTION_MAX_BYTES {
        return Ok(Reservation::default());
    }
    let share = SHARES.try_acquire(holder, bytes, SUBSCRIPTIONS_MAX_BYTES);
    let permit = SUBSCRIPTION_BYTES.try_acquire_many(bytes.try_into().unwrap_or(u32::MAX));
    let limit = || {
        limit_reached(
            "node",
            format!(
                "{} MiB of selectors and xDS subscriptions",
                SUBSCRIPTIONS_MAX_BYTES >> 20
            ),
        )
    };
    Ok(Reservation {
        node_permit: Some(permit.map_err(|_| limit())?),
        connection_permit: None,
        _token_share: Some(share.ok_or_else(|| share_exceeded("memory for selectors and xDS subscriptions"))?),
    })
}

fn share_exceeded(what: &str) -> Box<ApiError> {
    let message = format!("this token would exceed its share of this node's {what}; try another node");
    with_quota(ApiError::new(Reason::TooManyWatches, message), "token", what).into()
}

fn limit_reached(subject: &str, limit: String) -> Box<ApiError> {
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
        let mut streams =
            Vec::from_iter((0..PUBLIC_STREAMS_PER_CONNECTION_MAX).map(|_| open(HEALTH_WATCH_PATH).unwrap()));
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
                .node_permit
                .is_none()
        );
    }
}
