//! The Watch and WatchMany calls.
//!
//! Each watch runs in a task that reads one batch of changes at a time from the watch hub, and sends it when the
//! stream's buffer has space. If a client stops reading, the node holds only a few messages and at most one snapshot
//! for it until the stream is closed.

mod batching;
mod many;
mod running_watch;

use tokio::sync::mpsc;
use tonic::{Request, Status};

pub(super) use self::many::serve_watch_many;
use self::running_watch::RunningWatch;
use super::{
    call::{ResponseStream, deadline},
    status::read_error,
};
use crate::{
    node::{Node, NodeError},
    wire::{ApiError, Path, raw::SharedWatchResponse, request, v1},
};

/// The maximum number of messages that a stream buffers.
const STREAM_BUFFER: usize = 4;

type Sender = mpsc::Sender<SharedWatchResponse>;

/// Serves one watch on its own stream. If the watch can't start, the call fails.
pub(super) async fn serve_watch(
    node: Node,
    request: Request<v1::WatchRequest>,
) -> Result<ResponseStream<SharedWatchResponse>, Status> {
    let deadline = deadline(request.metadata());
    let request = request::watch(request.into_inner(), &Path::Root).map_err(read_error)?;
    let stop = node.stopping();
    let watch = RunningWatch::open(node, 0, request, deadline).await;
    let watch = watch.map_err(|error| error.into_status())?;
    Ok(ResponseStream::spawn(STREAM_BUFFER, |tx| async move {
        let error = tokio::select! {
            biased;
            () = stop.cancelled() => api_error(NodeError::ShuttingDown),
            error = watch.run(&tx) => error,
        };
        Err(error.into_status())
    }))
}

fn api_error(error: NodeError) -> Box<ApiError> {
    Box::new(error.into())
}
