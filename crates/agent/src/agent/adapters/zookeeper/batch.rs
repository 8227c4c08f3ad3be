//! Commits the waiting writes to a node and its children together, in their order (docs/design/agent.md).
//!
//! Each write succeeds or fails by itself. [`Zxids`] says which of them share a zxid.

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
/// The same limit for a transaction with steps, in which each write takes six elements.
const STEPS_MAX: usize = 150;
pub(super) const MAX_BYTES: usize = 64 << 10;

pub(super) type Results = Vec<Result<Written, ErrorCode>>;

pub(super) enum Batched {
    /// The results of the first operations, and at least of one.
    Ran(Results),
    /// The cluster has refused the batch. The first operation must run alone, to find out whether it was the cause.
    Refused,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Zxids {
    /// Each write is a step of the transaction, and has its own zxid.
    #[default]
    Separate,
    /// With `--zookeeper-shared-zxids`, a batch has one zxid.
    Shared,
}

/// The next writes of a connection.
struct Job {
    operations: Vec<Operation>,
    fence: Fence,
    queued_at: Instant,
    reply: oneshot::Sender<Result<Batched>>,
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

impl Batches {
    pub(super) fn new(context: Arc<Context>) -> Self {
        Self {
            store: NodeStore::new(context.backend.keys()),
            context,
            lanes: Mutex::default(),
        }
    }

    fn zxids(&self) -> Zxids {
        if self.context.config.zookeeper_shared_zxids {
            Zxids::Shared
        } else {
            Zxids::Separate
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

    /// Runs as many of the operations as fit into the next batch.
    pub(super) async fn run(
        self: &Arc<Self>,
        fence: Fence,
        author: Option<&str>,
        operations: Vec<Operation>,
    ) -> Result<Batched> {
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
            let (mut attempted, zxids) = (None, self.zxids());
            let edit = |draft: &mut Draft<'_>| {
                let mut limits = Limits {
                    zxids,
                    ..Limits::default()
                };
                // The lane only has the turn of its own path. Writes to others could conflict again and again.
                let results = run_jobs(draft, &jobs, &mut limits, attempted.map(|_| lane.0.as_str()));
                attempted = attempted.max(Some(results.len()));
                (results, limits.steps_so_far)
            };
            match committer.commit(&lane.0, edit).await {
                Ok(((mut results, steps_so_far), revision)) => {
                    resolve_zxids(&mut results, &steps_so_far, revision);
                    for (job, results) in jobs.drain(..results.len()).zip(results) {
                        drop(job.reply.send(results.map(Batched::Ran)));
                    }
                }
                Err(error) => {
                    let overdue = jobs.partition_point(|job| job.queued_at.elapsed() >= RETRY_TIMEOUT);
                    for job in jobs.drain(..attempted.unwrap_or(jobs.len()).max(overdue)) {
                        let refused = (!error.is_temporary()).then_some(Batched::Refused);
                        drop(job.reply.send(refused.ok_or_else(|| Error::Failed(error.to_string()))));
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

/// Gives each write the revision of its step. The last step has `revision`.
fn resolve_zxids(results: &mut [Result<Results>], steps_so_far: &[usize], revision: i64) {
    let steps = steps_so_far.last().copied().unwrap_or(0);
    for (result, so_far) in results.iter_mut().flatten().flatten().zip(steps_so_far) {
        if let Ok(written) = result {
            written.resolve_zxids(revision - i64::try_from(steps - so_far).expect("a batch has few steps"));
        }
    }
}

/// Returns the results of the first jobs, and at least of one. With `only`, a job ends before a write with another
/// contended path.
fn run_jobs(draft: &mut Draft<'_>, jobs: &[Job], limits: &mut Limits, only: Option<&str>) -> Vec<Result<Results>> {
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
    zxids: Zxids,
    /// For each write that has run, the number of steps that had ended after it.
    steps_so_far: Vec<usize>,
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
        let size = self.steps_so_far.len().max(draft.read.len() + draft.fences.len());
        let fits = match self.zxids {
            Zxids::Separate => size < STEPS_MAX && !draft.needs_earlier_zxid(operation),
            Zxids::Shared => size < WRITES_MAX && self.may_share_zxid(draft.lease, operation),
        };
        if !fits || self.bytes > MAX_BYTES {
            return None;
        }
        let earlier_events = draft.events.len();
        let result = draft.run(operation);
        if self.zxids == Zxids::Separate {
            draft.end_step();
        } else {
            let events = draft.events[earlier_events..].iter();
            self.written.extend(events.map(|(event, path)| (path.clone(), *event)));
        }
        self.bytes += size_bytes(operation);
        self.steps_so_far.push(draft.steps.ended());
        Some(result)
    }

    /// Returns false if clients tell the operation from an earlier one by its zxid.
    fn may_share_zxid(&mut self, lease: i64, operation: &Operation) -> bool {
        match (&operation.action, self.written.get(&operation.path)) {
            // A second creation or deletion fails.
            (_, None)
            | (Action::Create { .. }, Some(Event::Created))
            | (Action::Delete { .. }, Some(Event::Deleted)) => {}
            _ => return false,
        }
        if let Action::Create { mode, .. } = operation.action
            && mode.is_ephemeral
        {
            let (parent, owner) = (path::split(&operation.path).0, (!mode.is_sequential).then_some(lease));
            if self
                .candidates
                .get(parent)
                .is_some_and(|earlier| owner.is_none() || *earlier != owner)
            {
                return false;
            }
            self.candidates.insert(parent.into(), owner);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{
            draft::tests::{operations, with_draft_of},
            steps::tests::commit_each,
            stored::StoredNodes,
        },
        *,
    };

    /// Runs the operations that fit into one batch, on the nodes `/a` and `/b`.
    fn run_batch(script: &str, zxids: Zxids) -> (Results, Limits) {
        let mut nodes = StoredNodes::default();
        commit_each(&mut nodes, &operations("create /a, create /b"));
        let mut limits = Limits {
            zxids,
            ..Limits::default()
        };
        let results = with_draft_of(&nodes, |draft| {
            operations(script)
                .iter()
                .map_while(|it| limits.run(draft, it))
                .collect()
        });
        (results, limits)
    }

    fn batch_lengths(script: &str) -> [usize; 2] {
        [Zxids::Separate, Zxids::Shared].map(|zxids| run_batch(script, zxids).0.len())
    }

    #[test]
    fn batch_ends_where_a_client_would_notice_a_wrong_zxid() {
        for (script, lengths) in [
            ("create /c, create /d", [2, 2]),
            ("delete /a, create /c, delete /b", [3, 3]),
            // A failed write leaves no zxid.
            ("create /a, create /c", [2, 2]),
            ("set /a, set /a", [2, 1]),
            ("create /c, delete /c", [2, 1]),
            ("delete /a, delete /a", [2, 2]),
            ("create -e /a/x, create -e /a/y", [2, 2]),
            ("create -e -s /a/x, create -e -s /a/x", [2, 1]),
            ("create -e -s /a/x, create -e -s /b/x", [2, 2]),
            // The parent's stats would hold the zxid of the first step.
            ("create /c, create /c/x", [1, 2]),
            ("create /a/x, set /a", [1, 2]),
        ] {
            assert_eq!(batch_lengths(script), lengths, "{script}");
        }
    }

    #[test]
    fn batch_has_a_limited_size() {
        let script = vec!["delete /missing"; WRITES_MAX + 1].join(", ");
        assert_eq!(batch_lengths(&script), [STEPS_MAX, WRITES_MAX]);
    }

    #[test]
    fn only_writes_that_succeed_take_a_zxid() {
        for (zxids, expected) in [(Zxids::Separate, [98, 99, 100]), (Zxids::Shared, [100; 3])] {
            let (results, limits) = run_batch("create /c, create /a, set /b, create /d, delete /missing", zxids);
            let mut results = [Ok(results)];
            resolve_zxids(&mut results, &limits.steps_so_far, 100);
            let written = results.iter().flatten().flatten().flatten();
            assert_eq!(Vec::from_iter(written.map(|it| it.stat.modified_zxid)), expected);
        }
    }
}
