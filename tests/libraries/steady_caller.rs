//! Calls the service `greeter` through a `ServiceChannel`, and reports each call as `tests/clients/caller.py` does.
//! The optional argument is a datacenter.

#![allow(clippy::print_stdout, reason = "the test reads the output")]

use std::{error::Error, time::Duration};

use http_body_util::{BodyExt as _, Full};
use roster_client::{Client, Options, Policy, ServiceChannel};
use rustix::time::{ClockId, clock_gettime};
use tonic::body::Body;
use tower::ServiceExt as _;

const CALL_INTERVAL: Duration = Duration::from_millis(3);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The prefix of a gRPC message of length 0.
const EMPTY_MESSAGE: &[u8] = &[0; 5];

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let configured = Client::from_env()?;
    let options = Options {
        // The test chooses the node that it harms.
        random_start: false,
        ..configured.options().clone()
    };
    let mut client = Client::new(configured.endpoints().clone(), options);
    if let Some(name) = std::env::args().nth(1) {
        client = client.with_datacenter(name);
    }
    let channel = ServiceChannel::new(&client.discover("greeter").await?, Policy::RoundRobin);
    let now = || Duration::try_from(clock_gettime(ClockId::Monotonic)).map(|time| time.as_secs_f64());
    loop {
        let started_at = now()?;
        let result = tokio::time::timeout(CALL_TIMEOUT, hello(channel.clone())).await;
        let (greeter, error) = match result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(greeter) => (Some(greeter), None),
            Err(error) => (None, Some(error.to_string())),
        };
        let call =
            serde_json::json!({ "started_at": started_at, "ended_at": now()?, "greeter": greeter, "error": error });
        println!("{call}");
        tokio::time::sleep(CALL_INTERVAL).await;
    }
}

/// Returns the name of the greeter. Its messages aren't Protobuf, so there is no generated client.
async fn hello(channel: ServiceChannel) -> Result<String, Box<dyn Error>> {
    let request = http::Request::post("/Greeter/Hello")
        .version(http::Version::HTTP_2)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Body::new(Full::new(EMPTY_MESSAGE.into()) as Full<prost::bytes::Bytes>))?;
    let (head, body) = channel.oneshot(request).await?.into_parts();
    let body = body.collect().await?;
    let trailers = body.trailers().unwrap_or(&head.headers);
    if trailers.get("grpc-status").is_none_or(|status| status != "0") {
        return Err(format!("{trailers:?}").into());
    }
    Ok(String::from_utf8(body.to_bytes()[EMPTY_MESSAGE.len()..].to_vec())?)
}
