//! Helpers for deadlines, request headers and response headers, shared by all handlers.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use prost::Message;
use roster_api::POSITION_AGE_KEY;
use tokio::time::Instant;
use tonic::{Status, metadata::MetadataMap};

use crate::{
    model::Revision,
    node::{CALL_TIMEOUT, Freshness, Node},
    wire::{FieldErrors, Path, time::duration_to_proto, v1},
};

/// A request extension that keeps a request from being forwarded, for example because another node has forwarded it.
#[derive(Clone)]
pub(super) struct ServeLocally;

/// The size limit for requests to the services that don't require a token. Such requests contain only a name or a
/// password.
pub(super) const PUBLIC_REQUEST_MAX_BYTES: usize = 4 << 10;

/// The maximum margin between the node's deadline and the caller's. Below this cap, the margin is 10% of the caller's
/// timeout. The margin leaves time to send an error response before the caller gives up.
const MAX_DEADLINE_MARGIN: Duration = Duration::from_millis(100);
const TIMEOUT_KEY: &str = "grpc-timeout";

tokio::task_local! {
    static CALLER_DEADLINE: Instant;
}

pub(super) type RpcResult<T> = Result<tonic::Response<T>, Status>;

/// Returns the node's deadline for a call: shortly before the caller's, and at most [`CALL_TIMEOUT`] from now.
pub(super) fn deadline(metadata: &MetadataMap) -> Instant {
    let deadline = Instant::now() + time_left(metadata.as_ref());
    CALLER_DEADLINE
        .try_with(|callers| deadline.min(*callers))
        .unwrap_or(deadline)
}

/// Returns the time since the caller received the position from which it resumes a watch, if it says so.
pub(super) fn position_age(metadata: &MetadataMap) -> Result<Option<Duration>, FieldErrors> {
    let Some(value) = metadata.get(POSITION_AGE_KEY) else {
        return Ok(None);
    };
    match value.to_str().ok().and_then(|text| text.parse().ok()) {
        Some(age_ms) => Ok(Some(Duration::from_millis(age_ms))),
        None => Err(FieldErrors::single(
            &Path::Root.field(POSITION_AGE_KEY),
            "expected a number of milliseconds",
        )),
    }
}

/// Runs `call` in a scope where [`deadline`] never returns a time later than the caller's deadline, even if the request
/// message arrives late or has to wait for admission.
pub(super) fn with_caller_deadline<F: Future>(deadline: Instant, call: F) -> impl Future<Output = F::Output> {
    CALLER_DEADLINE.scope(deadline, call)
}

/// Returns the caller's timeout minus a margin that leaves time to send an error response.
pub(super) fn caller_time_left(headers: &HeaderMap) -> Option<Duration> {
    caller_timeout(headers).map(|timeout| timeout - (timeout / 10).min(MAX_DEADLINE_MARGIN))
}

/// Returns the time left to handle a call, based on the timeout in its headers and capped at `CALL_TIMEOUT`.
pub(super) fn time_left(headers: &HeaderMap) -> Duration {
    caller_time_left(headers).map_or(CALL_TIMEOUT, |time_left| time_left.min(CALL_TIMEOUT))
}

/// Subtracts `waited` from a call's timeout, so that the [`deadline`] is measured from the time the call arrived.
pub(super) fn deduct_wait(headers: &mut HeaderMap, waited: Duration) {
    let timeout = caller_timeout(headers).map_or(CALL_TIMEOUT, |timeout| timeout.min(CALL_TIMEOUT));
    let text = format!("{}u", timeout.saturating_sub(waited).as_micros());
    headers.insert(TIMEOUT_KEY, text.try_into().expect("a timeout is a valid header"));
}

fn caller_timeout(headers: &HeaderMap) -> Option<Duration> {
    parse_timeout(headers.get(TIMEOUT_KEY)?.to_str().ok()?)
}

/// Parses a gRPC timeout: up to eight digits and a unit. Returns `None` for an invalid timeout, which the node then
/// ignores.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if !(1..=8).contains(&digits.len()) || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(number * 3_600)),
        "M" => Some(Duration::from_secs(number * 60)),
        "S" => Some(Duration::from_secs(number)),
        "m" => Some(Duration::from_millis(number)),
        "u" => Some(Duration::from_micros(number)),
        "n" => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

pub(super) fn header(node: &Node, revision: Revision, freshness: Freshness) -> v1::Header {
    let (stale, age) = match freshness {
        Freshness::Linearizable => (false, None),
        Freshness::Stale(age) => (true, age),
    };
    v1::Header {
        cluster_id: node.cluster_id().to_string(),
        node: node.name().as_str().into(),
        term: node.term().as_i64(),
        revision: revision.as_i64(),
        stale,
        age: age.map(duration_to_proto),
        leader: node.leader().as_ref().map_or("", |leader| leader.name.as_str()).into(),
    }
}

/// Returns the header of a response that is based on the node's local state.
pub(super) fn stale_header(node: &Node) -> v1::Header {
    // Read the age before the revision, so that a concurrent apply can only cause the age to be overestimated.
    let freshness = Freshness::Stale(node.age());
    header(node, node.revision(), freshness)
}

/// Encodes a message for embedding in a [pre-encoded response](crate::wire::raw).
pub(super) fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

/// Returns the token in an `Authorization` header, or `None` if the scheme isn't Bearer.
pub(crate) fn bearer_token(value: &HeaderValue) -> Option<&[u8]> {
    let (scheme, token) = value.as_bytes().split_at_checked("Bearer ".len())?;
    scheme.eq_ignore_ascii_case(b"Bearer ").then(|| token.trim_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeout_header_is_parsed() {
        assert_eq!(parse_timeout("250m"), Some(Duration::from_millis(250)));
        assert_eq!(parse_timeout("2S"), Some(Duration::from_secs(2)));
        assert_eq!(
            parse_timeout("99999999H"),
            Some(Duration::from_secs(99_999_999 * 3_600))
        );
        assert_eq!(parse_timeout("7u"), Some(Duration::from_micros(7)));
        for text in ["", "m", "5", "5x", "-5m", "+5m", "123456789m", "5 m", "é"] {
            assert_eq!(parse_timeout(text), None, "{text:?}");
        }
    }

    #[test]
    fn waiting_counts_towards_the_timeout() {
        for (timeout, waited_ms, left_ms) in [(Some("3S"), 1_000, 1_900), (None, 2_000, 2_900), (Some("1S"), 2_000, 0)]
        {
            let mut headers = HeaderMap::new();
            if let Some(text) = timeout {
                headers.insert(TIMEOUT_KEY, text.parse().unwrap());
            }
            deduct_wait(&mut headers, Duration::from_millis(waited_ms));
            assert_eq!(time_left(&headers).as_millis(), left_ms, "{timeout:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn deadline_is_shortened_and_capped() {
        let time_left = |timeout: Option<&'static str>| {
            let mut metadata = MetadataMap::new();
            if let Some(text) = timeout {
                metadata.insert("grpc-timeout", text.parse().unwrap());
            }
            deadline(&metadata) - Instant::now()
        };
        assert_eq!(time_left(None), CALL_TIMEOUT);
        assert_eq!(time_left(Some("60S")), CALL_TIMEOUT);
        assert_eq!(time_left(Some("2S")), Duration::from_millis(1_900));
        assert_eq!(time_left(Some("100m")), Duration::from_millis(90));
        assert_eq!(time_left(Some("0m")), Duration::ZERO);
        assert_eq!(time_left(Some("nonsense")), CALL_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn late_handler_keeps_the_callers_deadline() {
        let callers = Instant::now() + Duration::from_secs(1);
        let handler = async {
            tokio::time::sleep(Duration::from_secs(2)).await;
            deadline(&MetadataMap::new())
        };
        assert_eq!(with_caller_deadline(callers, handler).await, callers);
    }
}
