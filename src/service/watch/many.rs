//! Many watches on one stream.
//!
//! One task reads the requests and owns a task for each watch. All tasks share one [`ResponseSender`]. If the client
//! half-closes the stream, the watches continue, and the stream closes when the last watch terminates.
//!
//! The task that reads the requests also sends the CANCELED message of each watch, after it has removed the watch from
//! its list. A client that has received this message can therefore reuse the watch id immediately.

use std::{collections::BTreeMap, time::Duration};

use tokio::{task::JoinSet, time::Instant};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, Streaming};

use super::{
    super::{
        call::{CALL_MAX, Freshness, ResponseSender, ResponseStream, header},
        status::{CallKind, bad_read, detail, stream_error},
    },
    MESSAGES_WAITING_MAX,
    running_watch::{RunningWatch, WatchEnd},
};
use crate::{
    model::limits::WATCHES_PER_STREAM_MAX,
    node::{Node, NodeError},
    wire::{
        ApiError, FieldErrors, Path, Reason, raw,
        request::{self, WatchMany},
        v1,
    },
};

/// The maximum time that CANCELED messages wait for buffer space when the node stops.
const CANCELED_WAIT_MAX: Duration = Duration::from_secs(1);

/// Serves many watches on one stream.
pub(in super::super) fn many(
    node: Node,
    requests: Streaming<v1::WatchManyRequest>,
) -> ResponseStream<raw::SharedWatchResponse> {
    ResponseStream::spawn(MESSAGES_WAITING_MAX, |responses| async move {
        let stream = WatchManyStream {
            node,
            responses: responses.clone(),
            open: BTreeMap::new(),
            tasks: JoinSet::new(),
        };
        if let Err(status) = stream.serve(requests).await {
            responses.end_with(status);
        }
    })
}

struct WatchManyStream {
    node: Node,
    responses: ResponseSender<raw::SharedWatchResponse>,
    /// The open watches by id, with the tokens that cancel them.
    open: BTreeMap<i64, CancellationToken>,
    /// One task per watch. Each returns the watch id and the reason why the watch terminated.
    tasks: JoinSet<(i64, WatchEnd)>,
}

impl WatchManyStream {
    async fn serve(mut self, mut requests: Streaming<v1::WatchManyRequest>) -> Result<(), Status> {
        let stop = self.node.stopping();
        let mut reading = true;
        while reading || !self.tasks.is_empty() {
            tokio::select! {
                () = stop.cancelled() => {
                    self.send_all_canceled().await;
                    return Err(detail(NodeError::ShuttingDown, CallKind::Read).into_status());
                }
                () = self.responses.closed() => return Ok(()),
                Some(ended) = self.tasks.join_next(), if !self.tasks.is_empty() => {
                    // Joining can't fail, because a panic aborts the process.
                    if let Ok((watch_id, end)) = ended {
                        self.open.remove(&watch_id);
                        self.unless_stopped(self.send_end(watch_id, end)).await;
                    }
                }
                request = requests.message(), if reading => match request.map_err(stream_error)? {
                    None => reading = false,
                    Some(request) => self.handle(request::watch_many(request).map_err(bad_read)?).await,
                }
            }
        }
        Ok(())
    }

    async fn handle(&mut self, request: WatchMany) {
        let (watch_id, wanted) = match request {
            WatchMany::Create { watch_id, watch } => (watch_id, watch),
            WatchMany::Cancel { watch_id } => {
                // If the watch has already terminated, the client has been sent CANCELED.
                if let Some(cancel) = self.open.get(&watch_id) {
                    cancel.cancel();
                }
                return;
            }
        };
        match self.check(watch_id, wanted) {
            // Waiting for buffer space stops a client that doesn't read from sending more requests.
            Err(detail) => self.unless_stopped(self.send_canceled(watch_id, Some(detail))).await,
            Ok(wanted) => {
                let cancel = CancellationToken::new();
                self.open.insert(watch_id, cancel.clone());
                let (node, responses) = (self.node.clone(), self.responses.clone());
                self.tasks
                    .spawn(async move { (watch_id, run_watch(node, responses, watch_id, wanted, cancel).await) });
            }
        }
    }

    fn check(
        &self,
        watch_id: i64,
        wanted: Result<request::Watch, FieldErrors>,
    ) -> Result<request::Watch, Box<ApiError>> {
        let wanted = wanted.map_err(|errors| Box::new(ApiError::from(errors)))?;
        if self.open.contains_key(&watch_id) {
            let create = Path::Root.field("create");
            let problem = "is already used by an open watch";
            let refused = FieldErrors::one(&create.field("watch_id"), problem);
            return Err(Box::new(refused.into()));
        }
        if self.open.len() >= WATCHES_PER_STREAM_MAX {
            let problem = format!("too many watches on this stream: the limit is {WATCHES_PER_STREAM_MAX}");
            let mut detail = ApiError::new(Reason::TooManyWatches, problem);
            detail.quota = Some(("stream".into(), format!("{WATCHES_PER_STREAM_MAX} watches")));
            return Err(Box::new(detail));
        }
        Ok(wanted)
    }

    /// Waits until a message is sent. When the node stops, waits for at most [`CANCELED_WAIT_MAX`] more.
    async fn unless_stopped(&self, sent: impl Future<Output = ()>) {
        let stop = self.node.stopping();
        let timed_out = async {
            stop.cancelled().await;
            tokio::time::sleep(CANCELED_WAIT_MAX).await;
        };
        tokio::select! {
            () = timed_out => {}
            () = sent => {}
        }
    }

    /// Sends CANCELED for every watch when the node stops. Gives up after [`CANCELED_WAIT_MAX`].
    async fn send_all_canceled(&mut self) {
        let all_ended = async {
            while let Some(ended) = self.tasks.join_next().await {
                if let Ok((watch_id, end)) = ended {
                    self.send_end(watch_id, end).await;
                }
            }
        };
        // A client that doesn't read misses these messages. The status of the stream has the same information.
        let _in_time = tokio::time::timeout(CANCELED_WAIT_MAX, all_ended).await;
    }

    async fn send_end(&self, watch_id: i64, end: WatchEnd) {
        match end {
            WatchEnd::Disconnected => {}
            WatchEnd::Cancelled => self.send_canceled(watch_id, None).await,
            WatchEnd::Failed(detail) => self.send_canceled(watch_id, Some(detail)).await,
        }
    }

    async fn send_canceled(&self, watch_id: i64, why: Option<Box<ApiError>>) {
        let Some(permit) = self.responses.reserve().await else {
            return;
        };
        let asked_for = || tonic_types::pb::Status {
            code: Code::Ok.into(),
            ..Default::default()
        };
        let node = &self.node;
        let rest = raw::WatchResponse {
            watch_id,
            header: header(node, node.revision(), Freshness::Stale(node.age())).encoded(),
            kind: v1::watch_response::Kind::Canceled.into(),
            status: Some(why.map_or_else(asked_for, |detail| (*detail).into_proto())),
            ..raw::WatchResponse::default()
        };
        permit.send(raw::SharedWatchResponse {
            rest,
            ..raw::SharedWatchResponse::default()
        });
    }
}

async fn run_watch(
    node: Node,
    responses: ResponseSender<raw::SharedWatchResponse>,
    watch_id: i64,
    wanted: request::Watch,
    cancel: CancellationToken,
) -> WatchEnd {
    let deadline = Instant::now() + CALL_MAX;
    let opened = tokio::select! {
        () = cancel.cancelled() => return WatchEnd::Cancelled,
        opened = RunningWatch::open(node, watch_id, wanted, deadline) => opened,
    };
    match opened {
        Ok(running) => running.run(&responses, &cancel).await,
        Err(detail) => WatchEnd::Failed(detail),
    }
}
