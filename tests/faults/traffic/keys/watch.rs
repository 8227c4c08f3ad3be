//! A key watcher, and a task that repeatedly resumes a watch on a different node.

use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use rand::Rng as _;
use roster_core::wire::etcd::{self, watch_client::WatchClient, watch_request::RequestUnion};
use tonic::Status;

use super::{
    super::{send::into_message, session::Session},
    send::{call, revision_of},
    think,
    wire::change_from_wire,
};
use crate::history::{
    Event,
    keys::{KeyCallResult, KeyRange, KeyWatch, KeyWatchResponse, Operation, Txn},
};

/// The time that the task keeps a watch open on one node before switching to another node.
const STREAM_DURATION: std::ops::Range<Duration> = Duration::from_millis(300)..Duration::from_secs(4);
/// The interval between requests for a progress notification.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(700);

/// A logical watch, which may span several streams.
pub(super) struct Watcher {
    range: KeyRange,
    /// The revision through which all changes have been received.
    position: i64,
    has_streamed: bool,
}

impl Watcher {
    /// Creates a watcher for the changes after `revision`.
    pub(super) fn after(range: KeyRange, revision: i64) -> Self {
        Self {
            range,
            position: revision,
            has_streamed: false,
        }
    }

    /// Runs and records a watch stream on the current node for `duration`, or until `is_last` returns true for a
    /// response. Returns false if the node canceled the watch, for example because the start revision has been
    /// compacted.
    pub(super) async fn run_stream(
        &mut self,
        session: &Session,
        duration: Duration,
        is_last: impl Fn(&KeyWatchResponse) -> bool,
    ) -> bool {
        let mut watch = KeyWatch {
            client: session.client_id,
            node: session.node().0,
            range: self.range.clone(),
            start_revision: self.position + 1,
            resumed: std::mem::replace(&mut self.has_streamed, true),
            responses: Vec::new(),
        };
        let is_canceled = tokio::select! {
            // Faults break streams all the time. The caller resumes the watch.
            end = read_stream(session, &mut watch, is_last) => end.is_ok_and(|is_canceled| is_canceled),
            () = session.sleep(duration) => false,
        };
        self.position = watch.responses.last().map_or(self.position, |last| last.revision);
        session.recorder.record(Event::KeyWatch(watch));
        !is_canceled
    }
}

/// Reads the stored keys, and then watches a random range from the revision of that read until the client is stopped.
/// Starts over if the watch is canceled.
pub(super) async fn run(mut session: Session) {
    while session.is_running() {
        let range = match session.rng.random_range(0..8) {
            // This range covers both the stored keys and the default mount (`/roster/`), so the node must merge events
            // from both.
            0 => KeyRange::new("/", KeyRange::UNBOUNDED),
            1..3 => KeyRange::directory(super::config::DIRECTORY),
            _ => KeyRange::all_stored_keys(),
        };
        let answer = call(
            &mut session,
            Txn::single(Operation::get(KeyRange::all_stored_keys())),
            None,
        )
        .await;
        think(&mut session).await;
        let KeyCallResult::Done { revision, .. } = answer else {
            continue;
        };
        let mut watcher = Watcher::after(range, revision);
        while session.is_running() {
            session.switch_node();
            let duration = session.rng.random_range(STREAM_DURATION);
            if !watcher.run_stream(&session, duration, |_| false).await {
                break;
            }
            think(&mut session).await;
        }
    }
}

/// Adds the responses of a new stream to `watch`. Returns true if the node canceled the watch.
async fn read_stream(
    session: &Session,
    watch: &mut KeyWatch,
    is_last: impl Fn(&KeyWatchResponse) -> bool,
) -> Result<bool, Status> {
    let mut messages = into_message(WatchClient::new(session.node().1).watch(requests(watch))).await?;
    while let Some(message) = messages.message().await? {
        if message.canceled {
            return Ok(true);
        }
        if message.created && message.events.is_empty() {
            continue;
        }
        let mut changes: Vec<_> = message.events.iter().map(change_from_wire).collect();
        let revision = changes.last().map_or(revision_of(message.header), |last| last.revision);
        // Drop the events for mounted keys, which represent instances. The reference model tracks only stored keys.
        changes.retain(|change| KeyRange::all_stored_keys().contains(&change.key));
        watch.responses.push(KeyWatchResponse {
            at: session.recorder.now(),
            revision,
            changes,
        });
        if watch.responses.last().is_some_and(&is_last) {
            break;
        }
    }
    Ok(false)
}

/// Returns the request stream for a watch: a create request, followed by periodic progress requests.
fn requests(watch: &KeyWatch) -> impl Stream<Item = etcd::WatchRequest> + Send + use<> {
    let create = RequestUnion::CreateRequest(etcd::WatchCreateRequest {
        key: watch.range.start.clone().into(),
        range_end: watch.range.end.clone().into(),
        start_revision: watch.start_revision,
        prev_kv: true,
        ..etcd::WatchCreateRequest::default()
    });
    let progress = futures_util::stream::unfold((), |()| async {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        Some((RequestUnion::ProgressRequest(etcd::WatchProgressRequest {}), ()))
    });
    tokio_stream::once(create)
        .chain(progress)
        .map(|request| etcd::WatchRequest {
            request_union: Some(request),
        })
}
