//! Limits the number of open streams, and the memory that their subscriptions use.
//!
//! HTTP/2 only limits the number of streams per connection, which alone would allow 20 million streams on a node.

use http::Response;
use http_body_util::BodyExt as _;
use tonic::body::Body;

use super::shares::{Holder, Share};
use crate::{
    budget::{Budget, Exceeded, Rule},
    service::{
        call_kind::{Method, Shape},
        status::with_quota,
    },
    wire::{ApiError, Reason},
};

/// The limit on bidirectional streams is twice the limit on watches, but at least this. Server-streaming watches count
/// towards the watch limit instead.
const BIDIRECTIONAL_STREAMS_LIMIT_MIN: usize = 100_000;
/// The maximum number of reflection streams. The limit is low because these streams require no token and use large
/// buffers.
const REFLECTION_STREAMS_MAX: usize = 32;
/// The limit on the total memory used by watch selectors and xDS sessions.
const SUBSCRIPTIONS_MAX_BYTES: usize = 1 << 30;
/// Subscriptions up to this size aren't counted, so that they still succeed when large ones have exhausted the limit.
const SMALL_SUBSCRIPTION_MAX_BYTES: usize = 4 << 10;

/// A guard that counts a stream towards the limits until the guard is dropped.
#[derive(Default)]
pub(in crate::service) struct Reservation(Vec<Share>);

impl Reservation {
    /// Attaches the reservation to `response`, so that the reservation is held until the response body is dropped.
    pub(in crate::service) fn attach_to(self, response: Response<Body>) -> Response<Body> {
        if self.0.is_empty() {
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

pub(in crate::service) struct StreamLimits {
    bidirectional: Budget<Holder>,
    reflection: Budget<Holder>,
    watches: Budget<Holder>,
    event_streams: Budget<Holder>,
    subscription_bytes: Budget<Holder>,
}

impl Default for StreamLimits {
    fn default() -> Self {
        Self {
            reflection: Budget::new(REFLECTION_STREAMS_MAX),
            // The node's settings determine these three limits.
            bidirectional: Budget::per_holder(Rule::None),
            watches: Budget::per_holder(Rule::None),
            event_streams: Budget::per_holder(Rule::None),
            subscription_bytes: Budget::new(SUBSCRIPTIONS_MAX_BYTES)
                .with_rule(Rule::Remainder(SUBSCRIPTIONS_MAX_BYTES))
                .with_exempt_size(SMALL_SUBSCRIPTION_MAX_BYTES),
        }
    }
}

impl StreamLimits {
    pub(super) fn usage(&self) -> [(&'static str, usize); 5] {
        let Self {
            bidirectional,
            reflection,
            watches,
            event_streams,
            subscription_bytes,
        } = self;
        [
            ("streams", bidirectional.used()),
            ("reflection_streams", reflection.used()),
            ("watches", watches.used()),
            ("event_streams", event_streams.used()),
            ("subscription_bytes", subscription_bytes.used()),
        ]
    }

    /// Reserves a stream slot for a call that requires a token. The slot counts towards both the node's stream limit
    /// and the token's share of that limit. Returns an empty reservation if the method has no request stream.
    pub(in crate::service) fn reserve_stream(
        &self,
        method: &Method,
        holder: impl FnOnce() -> Option<Holder>,
        watch_limit: usize,
    ) -> Result<Reservation, Box<ApiError>> {
        if !method.has_request_stream() {
            return Ok(Reservation::default());
        }
        let limit = watch_limit.saturating_mul(2).max(BIDIRECTIONAL_STREAMS_LIMIT_MIN);
        if self.bidirectional.used() >= limit {
            return Err(limit_reached("node", format!("{limit} streams")));
        }
        let share = self
            .bidirectional
            .try_acquire_under(Rule::Remainder(limit), holder(), 1);
        Ok(Reservation(vec![share.map_err(|_| share_exceeded("streams"))?]))
    }

    /// Counts a watch towards its token's share of the node-wide watch limit. The watch hub enforces the node-wide
    /// limit itself.
    pub(in crate::service) fn reserve_watch(
        &self,
        holder: Option<Holder>,
        limit: usize,
    ) -> Result<Share, Box<ApiError>> {
        let share = self.watches.try_acquire_under(Rule::Remainder(limit), holder, 1);
        share.map_err(|_| share_exceeded("watches"))
    }

    /// Counts an HTTP event stream towards its token's share of `limit`.
    pub(in crate::service) fn reserve_event_stream(
        &self,
        holder: Option<Holder>,
        limit: usize,
    ) -> Result<Share, Box<ApiError>> {
        let share = self.event_streams.try_acquire_under(Rule::Remainder(limit), holder, 1);
        share.map_err(|_| share_exceeded("event streams"))
    }

    /// Counts a streaming call that requires no token (a health watch or reflection) towards the stream limits. Returns
    /// an empty reservation for a unary call.
    pub(in crate::service) fn reserve_public_stream(
        &self,
        method: &Method,
        of_connection: &Budget<Holder>,
    ) -> Result<Reservation, Box<ApiError>> {
        let reserve = |budget: &Budget<Holder>, subject, streams| {
            let share = budget.try_acquire(None, 1);
            share.map_err(|_| limit_reached(subject, format!("{} {streams}", budget.capacity())))
        };
        let mut shares = Vec::new();
        if method.shape != Shape::Unary {
            shares.push(reserve(
                of_connection,
                "connection",
                "health check and reflection streams",
            )?);
        }
        if method.has_request_stream() {
            shares.push(reserve(&self.reflection, "node", "reflection streams")?);
        }
        Ok(Reservation(shares))
    }

    /// Reserves memory for a subscription.
    pub(in crate::service) fn reserve_memory(
        &self,
        bytes: usize,
        holder: Option<Holder>,
    ) -> Result<Share, Box<ApiError>> {
        let share = self.subscription_bytes.try_acquire(holder, bytes);
        share.map_err(|exceeded| match exceeded {
            Exceeded::Capacity => {
                let mebibytes = SUBSCRIPTIONS_MAX_BYTES >> 20;
                limit_reached("node", format!("{mebibytes} MiB of selectors and xDS subscriptions"))
            }
            Exceeded::Rule => share_exceeded("memory for selectors and xDS subscriptions"),
        })
    }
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
    use crate::service::{
        Origin,
        limits::connection::{Connection, PUBLIC_STREAMS_PER_CONNECTION_MAX},
    };

    #[test]
    fn public_streams_count_until_their_responses_end() {
        const HEALTH_WATCH_PATH: &str = "/grpc.health.v1.Health/Watch";
        let limits = StreamLimits::default();
        let connection = Connection::new(Origin::UNKNOWN_CLIENT);
        let open = |path| {
            let response = Response::new(Body::new("data".to_owned()));
            limits
                .reserve_public_stream(Method::of(path), &connection.public_streams)
                .map(|it| it.attach_to(response))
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
        let limits = StreamLimits::default();
        let reserve_memory = |bytes, holder| limits.reserve_memory(bytes, holder);
        let _large = reserve_memory(SUBSCRIPTIONS_MAX_BYTES / 4 * 3, None).unwrap();
        assert!(reserve_memory(SUBSCRIPTIONS_MAX_BYTES / 2, None).is_err());
        assert!(reserve_memory(SUBSCRIPTIONS_MAX_BYTES / 6, Some(Holder(1))).is_err());
        assert_eq!(reserve_memory(SMALL_SUBSCRIPTION_MAX_BYTES, None).unwrap().amount(), 0);
    }
}
