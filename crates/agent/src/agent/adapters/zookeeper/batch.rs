//! Commits the waiting writes to a node and its children together, in their order (ADR 60).
//!
//! Each write succeeds or fails by itself. Those of one batch share a zxid, so [`Limits`] keeps apart the ones that
//! clients tell apart by it. Without `--zookeeper-shared-zxids`, those are all that leave their zxid in a node.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    mem,
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};

use super::{
    commit::{Committer, RETRY_TIMEOUT, contended_path},
    draft::Draft,
    fence::Fence,
    path,
    reply::{ErrorCode, Event, Written},
    store::NodeStore,
    tree::{is_in_mount, mount_at},
    wire::{Action, Operation},
};
use crate::{
    agent::{
        error::{Error, Result},
        shared::context::Context,
    },
    mount::Adapter,
};

/// Limits the writes of a batch, and the nodes and sessions that it compares. A transaction has room for a few more.
pub(super) const WRITES_MAX: usize = 200;
pub(super) const MAX_BYTES: usize = 64 << 10;

pub(super) type Results = Vec<Result<Written, ErrorCode>>;

/// The next writes of a connection.
struct Job {
    operations: Vec<Operation>,
    fence: Fence,
    queued_at: Instant,
    reply: oneshot::Sender<Result<Results>>,
}

/// The contended path, and the name of the callers' token.
type Lane = (String, Option<String>);

pub(super) struct Batches {
    context: Arc<Context>,
    pub(super) store: NodeStore,
    /// A lane is in the map for as long as a task commits its jobs.
    lanes: Mutex<BTreeMap<Lane, Vec<Job>>>,
}

pub(super) fn size_bytes(Operation { path, action }: &Operation) -> usize {
    match action {
        Action::Create { data, .. } | Action::SetData { data, .. } => path.len() + data.as_ref().map_or(0, Bytes::len),
        _ => path.len(),
    }
}

/// Returns true if the action gives a node its `czxid` or `mzxid`.
fn stamps_node(action: &Action) -> bool {
    matches!(action, Action::Create { .. } | Action::SetData { .. })
}

impl Batches {
    pub(super) fn new(context: Arc<Context>) -> Self {
        Self {
            store: NodeStore::new(context.backend.keys()),
            context,
            lanes: Mutex::default(),
        }
    }

    /// Returns true if the operation only concerns stored nodes, and leaves a draft unchanged if it fails.
    pub(super) fn accepts(&self, operation @ Operation { path, action }: &Operation) -> bool {
        let mounts = &self.context.config.mounts;
        let is_plain = match action {
            Action::Create { mode, .. } => !mode.is_sequential || !is_in_mount(mounts, &format!("{path}0")),
            Action::Delete { .. } | Action::SetData { .. } => true,
            Action::SetAcl { .. } | Action::Check { .. } | Action::Rejected(_) => false,
        };
        // The last condition leaves the warning about such a path to a write that runs alone.
        is_plain
            && size_bytes(operation) <= MAX_BYTES
            && !is_in_mount(mounts, path)
            && mount_at(mounts, path::split(path).0).is_none()
            && !mounts
                .for_adapter(Adapter::Zookeeper)
                .any(|mount| mount.resembles(path))
    }

    /// Returns true if the operation may join the batch of an earlier write of its connection.
    pub(super) fn accepts_as_next(&self, operation: &Operation) -> bool {
        (self.context.config.zookeeper_shared_zxids || !stamps_node(&operation.action)) && self.accepts(operation)
    }

    /// Runs the first operations, and returns their results. If there are none, the first one must run alone.
    pub(super) async fn run(
        self: &Arc<Self>,
        fence: Fence,
        author: Option<&str>,
        operations: Vec<Operation>,
    ) -> Result<Results> {
        let lane = (contended_path(operations.first()).to_owned(), author.map(str::to_owned));
        let (reply, results) = oneshot::channel();
        let job = Job {
            operations,
            fence,
            queued_at: Instant::now(),
            reply,
        };
        match self.lanes.lock().entry(lane) {
            Entry::Occupied(jobs) => jobs.into_mut().push(job),
            Entry::Vacant(lane) => {
                // With a task of its own, a batch outlasts the connection that has started it.
                tokio::spawn(Arc::clone(self).run_lane(lane.key().clone()));
                lane.insert(vec![job]);
            }
        }
        results
            .await
            .map_err(|_| Error::Failed("the agent is stopping".into()))?
    }

    async fn run_lane(self: Arc<Self>, lane: Lane) {
        let mut jobs = Vec::new();
        while self.take_jobs(&lane, &mut jobs) {
            let committer = Committer {
                context: &self.context,
                store: &self.store,
                fence: None,
                author: lane.1.as_deref(),
            };
            // The highest number of jobs in any attempt.
            let mut attempted = None;
            let edit = |draft: &mut Draft<'_>| {
                let limits = Limits {
                    shares_zxids: self.context.config.zookeeper_shared_zxids,
                    ..Limits::default()
                };
                // The lane only has the turn of its own path. Writes to others could conflict again and again.
                let results = run_jobs(draft, &jobs, limits, attempted.map(|_| lane.0.as_str()));
                attempted = attempted.max(Some(results.len()));
                results
            };
            match committer.commit(&lane.0, edit).await {
                Ok((results, revision)) => {
                    for (job, mut results) in jobs.drain(..results.len()).zip(results) {
                        results
                            .iter_mut()
                            .flatten()
                            .flatten()
                            .for_each(|it| it.resolve_zxids(revision));
                        drop(job.reply.send(results));
                    }
                }
                // After a definite error, each write finds out alone whether it was the cause.
                Err(error) => {
                    let overdue = jobs.partition_point(|job| job.queued_at.elapsed() >= RETRY_TIMEOUT);
                    for job in jobs.drain(..attempted.unwrap_or(jobs.len()).max(overdue)) {
                        let alone = (!error.is_temporary()).then(Vec::new);
                        drop(job.reply.send(alone.ok_or_else(|| Error::Failed(error.to_string()))));
                    }
                }
            }
        }
    }

    /// Appends the lane's new jobs. Closes the lane and returns false if there are none at all.
    fn take_jobs(&self, lane: &Lane, jobs: &mut Vec<Job>) -> bool {
        let mut lanes = self.lanes.lock();
        jobs.extend(lanes.get_mut(lane).map(mem::take).unwrap_or_default());
        jobs.retain(|job| !job.reply.is_closed());
        if jobs.is_empty() {
            lanes.remove(lane);
        }
        !jobs.is_empty()
    }
}

/// Returns the results of the first jobs, and at least of one. With `only`, a job ends before a write with another
/// contended path.
fn run_jobs(draft: &mut Draft<'_>, jobs: &[Job], mut limits: Limits, only: Option<&str>) -> Vec<Result<Results>> {
    let run = |job: &Job| {
        if let Err(error) = job.fence.check(draft.base.stored) {
            return Some(Err(error));
        }
        draft.lease = job.fence.lease();
        let operations = job
            .operations
            .iter()
            .take_while(|it| only.is_none_or(|path| path == contended_path(Some(it))));
        let results = Vec::from_iter(operations.map_while(|operation| limits.run(draft, operation)));
        results.first()?;
        draft.fences.push(job.fence.compare());
        Some(Ok(results))
    };
    jobs.iter().map_while(run).collect()
}

/// Decides where a batch ends.
#[derive(Default)]
struct Limits {
    shares_zxids: bool,
    has_stamped_node: bool,
    writes: usize,
    bytes: usize,
    /// Each version of a node has a zxid of its own.
    written: BTreeMap<String, Event>,
    /// The parents of new ephemeral nodes, with the lease that may add more. The `czxid` of a candidate for a lock
    /// serves as its rank and as its fencing token.
    candidates: BTreeMap<String, Option<i64>>,
}

impl Limits {
    /// Runs the operation, unless it has to wait for the next batch.
    fn run(&mut self, draft: &mut Draft<'_>, operation: &Operation) -> Option<Result<Written, ErrorCode>> {
        let size = self.writes.max(draft.read.len() + draft.fences.len());
        if size >= WRITES_MAX || self.bytes > MAX_BYTES {
            return None;
        }
        if self.has_stamped_node && stamps_node(&operation.action) && !self.shares_zxids {
            return None;
        }
        match (&operation.action, self.written.get(&operation.path)) {
            // A second creation or deletion fails.
            (_, None)
            | (Action::Create { .. }, Some(Event::Created))
            | (Action::Delete { .. }, Some(Event::Deleted)) => {}
            _ => return None,
        }
        if let Action::Create { mode, .. } = operation.action
            && mode.is_ephemeral
        {
            let (parent, owner) = (
                path::split(&operation.path).0,
                (!mode.is_sequential).then_some(draft.lease),
            );
            if self
                .candidates
                .get(parent)
                .is_some_and(|earlier| owner.is_none() || *earlier != owner)
            {
                return None;
            }
            self.candidates.insert(parent.into(), owner);
        }
        (self.writes, self.bytes) = (self.writes + 1, self.bytes + size_bytes(operation));
        let earlier_events = draft.events.len();
        let result = draft.run(operation);
        self.has_stamped_node |= result.is_ok() && stamps_node(&operation.action);
        self.written.extend(
            draft.events[earlier_events..]
                .iter()
                .map(|(event, path)| (path.clone(), *event)),
        );
        Some(result)
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::draft::tests::{operations, with_draft},
        *,
    };

    /// Returns the number of operations that fit into one batch, after the nodes `/a` and `/b` have been created.
    fn batch_length(script: &str, shares_zxids: bool) -> usize {
        with_draft(|draft| {
            draft.run_all(&operations("create /a, create /b")).unwrap();
            let mut limits = Limits {
                shares_zxids,
                ..Limits::default()
            };
            operations(script).iter().map_while(|it| limits.run(draft, it)).count()
        })
    }

    #[test]
    fn batch_ends_where_a_client_would_notice_a_shared_zxid() {
        for (script, by_default, with_shared_zxids) in [
            ("create /c, create /d", 1, 2),
            ("delete /a, create /c, delete /b", 3, 3),
            // A failed write leaves no zxid.
            ("create /a, create /c", 2, 2),
            ("set /a, set /a", 1, 1),
            ("create /c, delete /c", 1, 1),
            ("delete /a, delete /a", 2, 2),
            ("create -e /a/x, create -e /a/y", 1, 2),
            ("create -e -s /a/x, create -e -s /a/x", 1, 1),
            ("create -e -s /a/x, create -e -s /b/x", 1, 2),
        ] {
            let lengths = (batch_length(script, false), batch_length(script, true));
            assert_eq!(lengths, (by_default, with_shared_zxids), "{script}");
        }
    }

    #[test]
    fn batch_has_a_limited_size() {
        let script = vec!["delete /missing"; WRITES_MAX + 1].join(", ");
        assert_eq!(batch_length(&script, false), WRITES_MAX);
    }
}
