//! The service of the client port, which is replaced once the node has joined its cluster.

use std::{
    convert::Infallible,
    error::Error,
    sync::Arc,
    task::{Context, Poll},
};

use arc_swap::ArcSwap;
use bytes::Bytes;
use http::{Request, Response};
use http_body::Body;
use tower::Service;

use crate::service::{Api, ResponseFuture};

/// An [`Api`] that can be replaced at runtime, also for open connections.
#[derive(Clone)]
pub(super) struct SwappableApi(Arc<ArcSwap<Api>>);

impl SwappableApi {
    pub(super) fn new(api: Api) -> Self {
        Self(Arc::new(ArcSwap::from_pointee(api)))
    }

    /// Replaces the API for all further requests.
    pub(super) fn set(&self, api: Api) {
        self.0.store(Arc::new(api));
    }
}

/// Passes each request to the current API.
impl<B> Service<Request<B>> for SwappableApi
where
    B: Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Send + Unpin + 'static,
{
    type Response = Response<tonic::body::Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> ResponseFuture {
        self.0.load().answer(request)
    }
}
