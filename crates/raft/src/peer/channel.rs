//! A channel to another node, which notices if its host name has led to the wrong one (docs/design/members.md).

use std::{
    task::{Context, Poll},
    time::Duration,
};

use futures_util::future::BoxFuture;
use http::{Request, Response};
use roster_api::address_check::AddressCheck;
use tonic::{
    Status,
    body::Body,
    codegen::Service,
    transport::{Channel, Error},
};

/// The time for which DNS is consulted after a refusal. Callers retry sooner, and each refusal extends it.
const CHECK_DURATION: Duration = Duration::from_secs(3);

#[derive(Clone, Debug)]
pub(crate) struct PeerChannel {
    channel: Channel,
    check: AddressCheck,
}

impl PeerChannel {
    /// `check` must cover the connections of `channel`.
    pub(super) fn new(channel: Channel, check: AddressCheck) -> Self {
        Self { channel, check }
    }
}

impl Service<Request<Body>> for PeerChannel {
    type Response = Response<Body>;
    type Error = Error;
    type Future = BoxFuture<'static, Result<Response<Body>, Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.channel.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let (response, check) = (self.channel.call(request), self.check.clone());
        Box::pin(async move {
            let response = response.await?;
            if is_refusal(&response) {
                check.run_for(CHECK_DURATION);
            }
            Ok(response)
        })
    }
}

/// Returns true if a call has failed at once. That is how another node, another cluster, a node without data and an
/// unrelated server respond. An error with details is the result of a forwarded call, so it comes from the right node.
fn is_refusal(response: &Response<Body>) -> bool {
    let headers = response.headers();
    let has_failed = headers.get(Status::GRPC_STATUS).is_some_and(|code| code != "0");
    !response.status().is_success() || (has_failed && !headers.contains_key(Status::GRPC_STATUS_DETAILS))
}
