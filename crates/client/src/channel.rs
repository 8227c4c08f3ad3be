//! A transport for tonic's generated clients that follows a service.
//!
//! A call moves to another instance only if no connection has read any of its body. The first instance then hasn't
//! received a request, so this is safe for every method.

use std::{
    fmt,
    pin::{Pin, pin},
    sync::{Arc, Mutex},
    task::{Context, Poll},
    time::Duration,
};

use http_body::Frame;
use http_body_util::BodyExt as _;
use prost::bytes::Bytes;
use tonic::{
    Code, Status, TimeoutExpired,
    body::Body,
    transport::{self, Channel, Endpoint},
};
use tower::{Service, ServiceExt as _};

use crate::{Balancer, BalancerOptions, Discovery, Pick, lock};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of instances that one call tries.
const ATTEMPTS_MAX: usize = 10;

type Connect = dyn Fn(&str) -> Result<Channel, transport::Error> + Send + Sync;

/// A channel that sends each gRPC call to an instance of a service. Pass it to a generated client in place of a
/// [`Channel`]. Clones share the connections.
///
/// If an instance accepts no connection, the call goes to another one. If there is no instance, it fails with
/// `UNAVAILABLE`. Calls in flight continue when their instance leaves the list.
#[derive(Clone)]
pub struct ServiceChannel {
    balancer: Balancer,
    connect: Arc<Connect>,
}

impl ServiceChannel {
    /// Creates a channel that connects without TLS.
    #[must_use]
    pub fn new(discovery: &Discovery, options: impl Into<BalancerOptions>) -> Self {
        Self::with_transport(discovery, options, |address| {
            let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
            Ok(endpoint.connect_timeout(CONNECT_TIMEOUT).connect_lazy())
        })
    }

    /// Creates a channel that calls `connect` with the `host:port` of each instance, for example to configure TLS.
    /// Use [`Endpoint::connect_lazy`], and set a timeout for connecting.
    #[must_use]
    pub fn with_transport(
        discovery: &Discovery,
        options: impl Into<BalancerOptions>,
        connect: impl Fn(&str) -> Result<Channel, transport::Error> + Send + Sync + 'static,
    ) -> Self {
        Self {
            balancer: Balancer::new(discovery, options),
            connect: Arc::new(connect),
        }
    }

    async fn send(self, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        let (head, mut body) = request.into_parts();
        let mut attempts_left = self.balancer.instance_count().clamp(1, ATTEMPTS_MAX);
        loop {
            let pick = self.balancer.pick().map_err(|it| Status::unavailable(it.to_string()))?;
            attempts_left -= 1;
            match self.attempt(&pick, head.clone(), body, attempts_left > 0).await {
                Attempt::Answered(response) => {
                    if response.status().is_server_error() {
                        pick.failed();
                    } else {
                        report_status(&pick, response.headers());
                    }
                    return Ok(response.map(|body| hold_until_dropped(body, pick)));
                }
                Attempt::Failed(status) => {
                    pick.failed();
                    return Err(status);
                }
                Attempt::NotSent(unread, status) => {
                    pick.refused();
                    if attempts_left == 0 {
                        return Err(status);
                    }
                    body = unread;
                }
            }
        }
    }

    async fn attempt(&self, pick: &Pick, head: http::request::Parts, body: Body, can_move: bool) -> Attempt {
        let channel = match self.channel(pick) {
            Ok(channel) => channel,
            Err(error) => return Attempt::NotSent(body, Status::from_error(error.into())),
        };
        let unread = Arc::new(Mutex::new(Some(body)));
        let lent = LentBody {
            unread: Arc::clone(&unread),
            taken: None,
        };
        let mut call = pin!(channel.oneshot(http::Request::from_parts(head, Body::new(lent))));
        let result = tokio::select! {
            biased;
            result = &mut call => result,
            // Each waiting call would otherwise make its own attempt to connect, one after the other.
            () = pick.destination().refused.notified(), if can_move => {
                if let Some(body) = lock(&unread).take() {
                    return Attempt::NotSent(body, Status::unavailable(format!("cannot connect to {pick}")));
                }
                call.await
            }
        };
        let status = match result {
            Ok(response) => return Attempt::Answered(response),
            Err(error) => Status::from_error(error.into()),
        };
        // A call whose own deadline has passed says nothing about the instance.
        let is_expired = status.message() == TimeoutExpired(()).to_string();
        match lock(&unread).take() {
            Some(body) if !is_expired => Attempt::NotSent(body, status),
            _ => Attempt::Failed(status),
        }
    }

    fn channel(&self, pick: &Pick) -> Result<Channel, transport::Error> {
        let cached = &pick.destination().channel;
        if let Some(channel) = cached.get() {
            return Ok(channel.clone());
        }
        let channel = (self.connect)(pick.address())?;
        Ok(cached.get_or_init(|| channel).clone())
    }
}

enum Attempt {
    Answered(http::Response<Body>),
    Failed(Status),
    NotSent(Body, Status),
}

/// Counts a call as in flight for as long as its response is being read.
fn hold_until_dropped(body: Body, pick: Pick) -> Body {
    Body::new(body.map_frame(move |frame| {
        if let Some(trailers) = frame.trailers_ref() {
            report_status(&pick, trailers);
        }
        frame
    }))
}

/// Reports the outcome of a call if the headers or trailers have it.
fn report_status(pick: &Pick, fields: &http::HeaderMap) {
    match fields
        .get(Status::GRPC_STATUS)
        .map(|code| Code::from_bytes(code.as_bytes()))
    {
        Some(Code::Unavailable | Code::DeadlineExceeded) => pick.failed(),
        Some(_) => pick.succeeded(),
        None => {}
    }
}

impl Service<http::Request<Body>> for ServiceChannel {
    type Response = http::Response<Body>;
    type Error = Status;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Status>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(self.clone().send(request))
    }
}

impl fmt::Debug for ServiceChannel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let service = self.balancer.discovery().describe();
        f.debug_tuple("ServiceChannel").field(&service).finish()
    }
}

/// A request body that its sender can take back until it is first read.
struct LentBody {
    unread: Arc<Mutex<Option<Body>>>,
    taken: Option<Body>,
}

impl http_body::Body for LentBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.taken.is_none() {
            let body = lock(&self.unread).take();
            self.taken = body;
        }
        match &mut self.taken {
            Some(body) => Pin::new(body).poll_frame(context),
            None => Poll::Ready(Some(Err(Status::cancelled("the call has moved to another instance")))),
        }
    }
}
