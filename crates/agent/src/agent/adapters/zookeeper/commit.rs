//! Writes a draft in one transaction, whose comparisons repeat what the draft has read.

use std::{
    iter,
    time::{Duration, SystemTime},
};

use prost::Message as _;
use tokio::time::Instant;

use super::{
    draft::Draft,
    fence::Fence,
    long_paths::stored_key,
    path::{self, PATH_MAX_BYTES},
    reply::Event,
    steps::{delete_node, keys_of},
    store::NodeStore,
    stored::CONTENTION_KEY,
    tree::Tree,
    wire::{Action, Operation},
};
use crate::{
    agent::{
        backend::keys::{compare_mod_revision, put_operation},
        error::{Error, Result},
        shared::context::Context,
    },
    model::limits::{KEY_MAX_BYTES, MESSAGE_MAX_BYTES, TXN_OPERATIONS_MAX},
    wire::etcd::{Compare, RequestOp, TxnRequest, TxnResponse, request_op::Request, response_op::Response},
};

/// Each node takes four elements of a transaction.
pub(super) const NODES_MAX: usize = 250;
/// Leaves room for the request's id and the report of contention.
const TXN_MAX_BYTES: usize = MESSAGE_MAX_BYTES - 2 * KEY_MAX_BYTES;
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(20);

/// The target of writes to stored nodes.
#[derive(Clone, Copy)]
pub(super) struct Committer<'a> {
    pub(super) context: &'a Context,
    pub(super) store: &'a NodeStore,
    /// `None` for the agent's own writes.
    pub(super) fence: Option<&'a Fence>,
    /// The name of the caller's token.
    pub(super) author: Option<&'a str>,
}

impl Committer<'_> {
    /// Runs `edit` on the agent's copy, until the cluster confirms that what it has read was current. Returns its result
    /// and the last revision, once the copy has reached that. `contended` is the node that others most likely write, too.
    pub(super) async fn commit<T>(
        self,
        contended: &str,
        mut edit: impl FnMut(&mut Draft<'_>) -> T,
    ) -> Result<(T, i64)> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        let (mut last_commit, mut is_retry) = (self.store.turns.take(contended).await, false);
        let mut is_full = false;
        while Instant::now() < deadline {
            let (snapshot, stored) = (&*self.context.backend.snapshot()?, &*self.store.nodes());
            self.fence.map(|fence| fence.check(stored)).transpose()?;
            let tree = Tree {
                mounts: &self.context.config.mounts,
                snapshot,
                stored,
                stores_nodes: true,
                session: self.fence.map(|fence| fence.lease_id),
            };
            let mut draft = Draft::new(tree, self.fence.map_or(0, Fence::lease), SystemTime::now());
            let result = edit(&mut draft);
            if let Some(fence) = self.fence.filter(|_| !draft.events.is_empty()) {
                fence.prepare_write(self.store).await?;
            }
            draft.fences.extend(self.fence.map(Fence::compare));
            let mut txn = transaction(&mut draft, is_full)?;
            let reports_contention = is_retry && !is_full && contended.len() <= KEY_MAX_BYTES;
            txn.failure
                .extend(reports_contention.then(|| put_operation(CONTENTION_KEY, contended.to_owned(), 0)));
            let started_at = Instant::now();
            let response = match self.store.keys.on_behalf_of(self.author).run_once(txn).await {
                // The agent's own puts may be all that doesn't fit.
                Err(error) if error.is_full() && !is_full && (is_retry || only_deletes(&draft)) => {
                    is_full = true;
                    continue;
                }
                result => result.map_err(explain_full)?,
            };
            let revision = response.header.unwrap_or_default().revision;
            if has_succeeded(&response) && !draft.events.is_empty() {
                self.store.wait_for_write(revision).await?;
            } else {
                self.store.wait_for_revision(revision).await?;
            }
            (*last_commit, is_retry) = (started_at.elapsed(), true);
            if has_succeeded(&response) {
                return Ok((result, revision));
            }
        }
        Err(Error::Busy)
    }
}

/// Returns the node on which the operation most likely conflicts with others.
pub(super) fn contended_path(operation: Option<&Operation>) -> &str {
    match operation {
        Some(Operation {
            path,
            action: Action::Create { .. } | Action::Delete { .. },
        }) => path::split(path).0,
        Some(operation) => &operation.path,
        None => path::ROOT,
    }
}

/// Makes a full cluster or lease a definite error. Closing the connection would make clients retry forever.
pub(super) fn explain_full(error: Error) -> Error {
    if error.is_full() {
        return Error::TooLarge(format!(
            "no room within total-key-bytes, the share of the agent's token, or the nodes' disks: {error}"
        ));
    }
    if error.has_too_many_instances() {
        return Error::TooLarge(format!(
            "no room within instances-per-lease, or another limit of `roster cluster settings`: {error}"
        ));
    }
    error
}

fn only_deletes(draft: &Draft<'_>) -> bool {
    !draft.events.is_empty() && draft.events.iter().all(|(event, _)| matches!(event, Event::Deleted))
}

fn transaction(draft: &mut Draft<'_>, is_full: bool) -> Result<TxnRequest> {
    if draft.read.len() > NODES_MAX || draft.read.iter().any(|path| path.len() > PATH_MAX_BYTES) {
        return Err(Error::TooLarge(format!(
            "a write may involve {NODES_MAX} nodes, including parents, and a path may have {PATH_MAX_BYTES} bytes"
        )));
    }
    let mut compares = draft.fences.clone();
    for path in &draft.read {
        let before = draft.base.stored.entries.get(path.as_str());
        let revisions = before.map_or([0, 0], |node| [node.data_revision, node.stats_revision]);
        let keys = keys_of(path).into_iter().zip(revisions);
        compares.extend(keys.map(|(key, revision)| compare_mod_revision(&stored_key(&key), revision)));
    }
    let writes = if is_full && only_deletes(draft) {
        // Like the end of a session, this leaves the parents' stats alone. The order of the keys gives the events.
        draft.events.iter().flat_map(|(_, path)| delete_node(path)).collect()
    } else if draft.steps.ended() > 1 {
        merged_levels(draft.take_writes())
    } else {
        draft.take_writes()
    };
    let txn = nest(compares, writes);
    if txn.encoded_len() > TXN_MAX_BYTES {
        return Err(Error::TooLarge("the paths of this multi are too long in total".into()));
    }
    Ok(txn)
}

/// Divides the writes among transactions without comparisons. A node merges those into one branch, and only within a
/// branch may a later step write a key again.
fn merged_levels(writes: Vec<RequestOp>) -> Vec<RequestOp> {
    let mut writes = writes.into_iter().peekable();
    let level = || {
        writes.peek()?;
        let request = Request::RequestTxn(TxnRequest {
            success: writes.by_ref().take(TXN_OPERATIONS_MAX).collect(),
            ..Default::default()
        });
        Some(RequestOp { request: Some(request) })
    };
    iter::from_fn(level).collect()
}

/// Builds a transaction whose levels each stay within the limit on operations. The writes follow the last comparison.
fn nest(mut compare: Vec<Compare>, mut success: Vec<RequestOp>) -> TxnRequest {
    let nested = |compares, writes| RequestOp {
        request: Some(Request::RequestTxn(nest(compares, writes))),
    };
    if compare.len() > TXN_OPERATIONS_MAX {
        success = vec![nested(compare.split_off(TXN_OPERATIONS_MAX), success)];
    } else if success.len() > TXN_OPERATIONS_MAX {
        // A node would merge a level without comparisons into its parent, so repeat one that is known to hold.
        let known = compare[0].clone();
        let rest = success.split_off(TXN_OPERATIONS_MAX - 1);
        success.push(nested(vec![known], rest));
    }
    TxnRequest {
        compare,
        success,
        ..Default::default()
    }
}

fn has_succeeded(response: &TxnResponse) -> bool {
    match response.responses.first().and_then(|first| first.response.as_ref()) {
        Some(Response::ResponseTxn(nested)) => has_succeeded(nested),
        _ => response.succeeded,
    }
}
