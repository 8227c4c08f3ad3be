//! Reads the streams that a node should never end.

use tonic::{Status, Streaming};

/// Returns the next message of a stream that the node is expected to keep open.
pub(crate) async fn next_message<T>(stream: &mut Streaming<T>) -> Result<T, Status> {
    stream.message().await?.ok_or_else(stream_closed)
}

/// Returns the status for a stream that the node closed without an error. It is treated as a lost connection.
pub(crate) fn stream_closed() -> Status {
    Status::from_error("the node closed the stream".into())
}
