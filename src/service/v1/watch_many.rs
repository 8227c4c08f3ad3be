//! Implements the WatchMany call, which multiplexes many watches over one stream.
//!
//! One task reads the requests, sends the progress of the idle watches, and owns a task for each watch. If the client
//! half-closes the stream, the watches continue, and the stream closes when the last watch terminates.
//!
//! A watch id is released before its CANCELED message is sent, so the client can reuse the id immediately.

use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};

use futures_util::future::{AbortHandle, Abortable};
use tokio::{task::JoinSet, time::Instant};
use tonic::{Status, Streaming};

use super::{
    watch::{RunningWatch, Sender},
    watch_progress::{Progress, WatchOutput},
};
use crate::{
    fair_queue::for_client,
    model::{Role, datacenter::Datacenter, limits::WATCHES_PER_STREAM_MAX},
    node::{CALL_TIMEOUT, Node, NodeError},
    service::{
        call::{encode, stale_header},
        caller::{Caller, Denied},
        limits::connection::Sliced,
        shared::{
            stream::{ResponseStream, spawn_stream},
            watches::{STREAM_BUFFER_LEN, api_error},
        },
        status::{map_stream_error, read_error, with_quota},
    },
    wire::{
        ApiError, FieldErrors, Path, Reason,
        raw::SharedWatchResponse,
        request::{self, WatchMany},
        v1,
    },
};

/// The maximum time to spend sending CANCELED messages when the node shuts down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn serve_watch_many(
    caller: Caller,
    requests: Streaming<v1::WatchManyRequest>,
) -> Result<ResponseStream<WatchOutput>, Denied> {
    let node = caller.authorize_any(Role::Read)?.clone();
    Ok(spawn_stream(caller.clone(), STREAM_BUFFER_LEN, |tx| async move {
        let stop = node.stopping();
        let mut stream = WatchManyStream {
            node,
            caller,
            tx,
            watches: BTreeMap::new(),
            tasks: JoinSet::new(),
            progress: Arc::default(),
        };
        let timeout = async {
            stop.cancelled().await;
            tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
        };
        tokio::select! {
            result = stream.serve(requests) => result,
            () = timeout => Err(read_error(NodeError::ShuttingDown)),
        }
    }))
}

struct WatchManyStream {
    node: Node,
    caller: Caller,
    tx: Sender,
    /// The open watches by id.
    watches: BTreeMap<i64, AbortHandle>,
    /// One task per watch. Each returns the watch id and its error, which is `None` if the watch was canceled.
    tasks: JoinSet<(i64, Option<Box<ApiError>>)>,
    progress: Arc<Progress>,
}

impl WatchManyStream {
    async fn serve(&mut self, mut requests: Streaming<v1::WatchManyRequest>) -> Result<(), Status> {
        let stop = self.node.stopping();
        let mut stopped = pin!(stop.cancelled());
        let mut half_closed = false;
        let (tx, progress) = (self.tx.clone(), Arc::clone(&self.progress));
        while !half_closed || !self.tasks.is_empty() {
            let due_at = progress.due_at();
            let progress_permit = async {
                tokio::time::sleep_until(due_at?).await;
                Some(tx.reserve("watch").await)
            };
            tokio::select! {
                Some(permit) = progress_permit => {
                    progress.send_due(&self.node, permit.map_err(|error| error.into_status())?);
                }
                () = progress.rescheduled.notified() => {}
                () = &mut stopped => {
                    self.tasks.shutdown().await;
                    for &watch_id in self.watches.keys() {
                        self.send_canceled(watch_id, Some(api_error(NodeError::ShuttingDown))).await?;
                    }
                    return Err(read_error(NodeError::ShuttingDown));
                }
                // `join_next` can't return an error, because a panic in a task aborts the process.
                Some(Ok((watch_id, error))) = self.tasks.join_next() => {
                    self.watches.remove(&watch_id);
                    self.send_canceled(watch_id, error).await?;
                }
                request = requests.message(), if !half_closed => match request.map_err(map_stream_error)? {
                    None => half_closed = true,
                    Some(request) => self.handle(request).await?,
                }
            }
        }
        Ok(())
    }

    async fn handle(&mut self, mut request: v1::WatchManyRequest) -> Result<(), Status> {
        let create = match &mut request.request {
            Some(v1::watch_many_request::Request::Create(create)) => Some(create),
            Some(v1::watch_many_request::Request::Resume(resume)) => resume.create.as_mut(),
            _ => None,
        };
        let watch = create.and_then(|create| create.watch.as_mut());
        let datacenter = watch.map_or(Ok(None), request::take_watched_datacenter);
        match request::watch_many(request).map_err(read_error)? {
            WatchMany::Create { watch_id, watch } => {
                if let Err(error) = self.create(watch_id, watch.and_then(|watch| Ok((watch, datacenter?)))) {
                    // Waiting for buffer space applies backpressure to a client that doesn't read.
                    self.send_canceled(watch_id, Some(error)).await?;
                }
            }
            WatchMany::Cancel { watch_id } => {
                if let Some(watch) = self.watches.get(&watch_id) {
                    watch.abort();
                }
            }
            WatchMany::ShareProgress { interval, seq } => self.progress.share(interval, seq),
        }
        Ok(())
    }

    fn create(
        &mut self,
        watch_id: i64,
        request: Result<(request::Watch, Option<Datacenter>), FieldErrors>,
    ) -> Result<(), Box<ApiError>> {
        let (mut request, datacenter) = request.map_err(ApiError::from)?;
        let allowed = self.caller.authorize_list(&request.selector, request.only_readable);
        let (node, readable) = allowed.map_err(Denied::into_api_error)?;
        let node = node.clone();
        readable.narrow(&mut request.selector);
        if self.watches.contains_key(&watch_id) {
            let path = Path::Root.field("create");
            let errors = FieldErrors::single(&path.field("watch_id"), "is already used by an open watch");
            return Err(Box::new(errors.into()));
        }
        if self.watches.len() >= WATCHES_PER_STREAM_MAX {
            let message = format!("too many watches on this stream: the limit is {WATCHES_PER_STREAM_MAX}");
            let error = ApiError::new(Reason::TooManyWatches, message);
            return Err(with_quota(error, "stream", format!("{WATCHES_PER_STREAM_MAX} watches")).into());
        }
        let (tx, caller, progress) = (self.tx.clone(), self.caller.clone(), Arc::clone(&self.progress));
        let (abort_handle, registration) = AbortHandle::new_pair();
        self.watches.insert(watch_id, abort_handle);
        self.tasks.spawn(async move {
            let run = for_client(tx.connection.client_key(), async {
                let deadline = Instant::now() + CALL_TIMEOUT;
                let open = RunningWatch::open(&caller, node, watch_id, request, datacenter, deadline);
                match Box::pin(open).await {
                    Ok(watch) => watch.run(&tx, Some(&progress)).await,
                    Err(error) => error,
                }
            });
            let result = Sliced::new(Arc::clone(&tx.connection), Abortable::new(run, registration)).await;
            (watch_id, result.and_then(Result::ok))
        });
        Ok(())
    }

    /// Sends CANCELED, the final message of a watch. Its status is OK if `error` is `None`.
    async fn send_canceled(&self, watch_id: i64, error: Option<Box<ApiError>>) -> Result<(), Status> {
        let mut response = SharedWatchResponse::default();
        response.per_watcher.watch_id = watch_id;
        response.per_watcher.header = encode(&stale_header(&self.node));
        response.per_watcher.kind = v1::watch_response::Kind::Canceled.into();
        response.per_watcher.status = Some(error.map(|error| error.into_proto()).unwrap_or_default());
        let output = WatchOutput::Response(response, None);
        self.tx.send("watch", output.heap_bytes(), output).await
    }
}
