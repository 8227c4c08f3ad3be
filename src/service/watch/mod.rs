//! The Watch and WatchMany calls.
//!
//! A *step* is a set of changes that a client applies atomically: one revision, or several combined.
//!
//! Each watch is a task. It takes one step at a time from the hub, splits the step into messages, and sends them when
//! the stream's buffer has space. The hub's queue limits what accumulates for a slow client. A client that reads
//! nothing retains a few messages and at most one snapshot of the registry until its stream is closed.

mod many;
mod running_watch;
mod step;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::running_watch::{RunningWatch, WatchEnd};
use super::{call::ResponseStream, status::bad_read};
use crate::{
    node::Node,
    wire::{Path, raw, request, v1},
};

pub(super) use self::many::many;

/// The maximum number of messages that a stream buffers. They take little memory, because they share their records.
const MESSAGES_WAITING_MAX: usize = 4;

/// Serves one watch on its own stream. If the watch can't start, the call fails.
pub(super) async fn one(
    node: Node,
    request: v1::WatchRequest,
    deadline: Instant,
) -> Result<ResponseStream<raw::SharedWatchResponse>, Status> {
    let wanted = request::watch(request, &Path::Root).map_err(bad_read)?;
    let opened = RunningWatch::open(node, 0, wanted, deadline)
        .await
        .map_err(|detail| (*detail).into_status())?;
    Ok(ResponseStream::spawn(MESSAGES_WAITING_MAX, |responses| async move {
        match opened.run(&responses, &CancellationToken::new()).await {
            WatchEnd::Failed(detail) => responses.end_with(detail.into_status()),
            WatchEnd::Cancelled | WatchEnd::Disconnected => {}
        }
    }))
}
