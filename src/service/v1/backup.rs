//! Serves SaveSnapshot: encodes a point-in-time view of the registry on a blocking thread, and streams it.

use std::{
    io::{self, BufWriter, Write},
    mem,
};

use tokio::{sync::mpsc, time::Instant};
use tonic::Status;

use crate::{
    budget::Budget,
    node::{Freshness, NodeError},
    service::{
        call::header,
        caller::Caller,
        shared::stream::{ResponseStream, spawn_stream},
        status::read_error,
    },
    wire::{request::ReadOptions, v1},
};

const CHUNK_BYTES: usize = 1 << 20;

/// Passes written bytes to an async task, and blocks while that task is busy.
struct ChunkSender(mpsc::Sender<Vec<u8>>);

impl Write for ChunkSender {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
        self.0
            .blocking_send(chunk.to_vec())
            .map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) async fn save(
    caller: &Caller,
    backups: &Budget,
    deadline: Instant,
) -> Result<ResponseStream<v1::SaveSnapshotResponse>, Status> {
    let node = caller.authorize_backup("save a backup")?;
    let busy = || read_error(NodeError::Overloaded { call_kind: "backups" });
    let permit = backups.try_acquire(None, 1).map_err(|_| busy())?;
    // After a linearizable read, the local state includes every write that was acknowledged before the call.
    node.read(ReadOptions::default(), deadline).await.map_err(read_error)?;
    let backup = node.raft().backup().await;
    let mut response = v1::SaveSnapshotResponse {
        header: Some(header(node, backup.state.revision(), Freshness::Linearizable)),
        instances: backup.state.instance_count().try_into().unwrap_or(i64::MAX),
        data: Vec::new(),
    };
    let (chunks_tx, mut chunks) = mpsc::channel(1);
    let encoder = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        backup.write(BufWriter::with_capacity(CHUNK_BYTES, ChunkSender(chunks_tx)))
    });
    let stop = node.stopping();
    Ok(spawn_stream(caller.clone(), 1, |responses| async move {
        let send = async {
            while let Some(data) = chunks.recv().await {
                response.data = data;
                responses
                    .send("backup", response.data.len(), mem::take(&mut response))
                    .await?;
            }
            // The receiver is still open, so the encoder can only have failed because the runtime is shutting down.
            let is_complete = matches!(encoder.await, Ok(Ok(())));
            is_complete
                .then_some(())
                .ok_or_else(|| read_error(NodeError::ShuttingDown))
        };
        let result = stop.run_until_cancelled(send).await;
        result.unwrap_or_else(|| Err(read_error(NodeError::ShuttingDown)))
    }))
}
