//! Matches commands in the log to client calls, by request id or by their unique contents.

use std::collections::{BTreeMap, BTreeSet};

use roster_core::{
    model::RequestId,
    registry::{CommandReply, Outcome, Rejection},
};

use super::{
    EventKind, ExpectedRecord, LogReplay, Position, decode::request_to_command, is_same_record, rejection_name,
};
use crate::history::{self, Call, CallResult, History, Request};

/// The key used to match a command to its call.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriteIdentity {
    /// The request id of a recorded call.
    Request(RequestId),
    /// The unique string that a test client attaches to a Register, BatchRegister or Update to find it in the log.
    Mark(String),
    /// The key and incarnation of a Deregister.
    Deregister(String, i64),
    /// The lease id of a Grant.
    Grant(i64),
    /// The lease id of a Revoke.
    Revoke(i64),
}

/// One attempt of a write.
#[derive(Clone, Debug)]
pub struct Attempt<'h> {
    /// The recorded call.
    pub call: &'h Call,
    /// The index into `History::calls`.
    pub call_index: usize,
    /// The log positions of the commands that could have produced this attempt's response. For a deduplicated retry,
    /// this is the command of the first attempt.
    pub matching_commands: Vec<Position>,
}

/// The attempts and commands that share a [`WriteIdentity`].
#[derive(Clone, Debug, Default)]
pub struct WriteGroup<'h> {
    /// The attempts, in send order.
    pub attempts: Vec<Attempt<'h>>,
    /// The log positions of the commands, in ascending order.
    pub commands: Vec<Position>,
}

/// The result of matching calls to commands.
#[derive(Debug, Default)]
pub struct Matches<'h> {
    /// The attempts and commands of each write.
    pub groups: BTreeMap<WriteIdentity, WriteGroup<'h>>,
    /// For each call, the index of the first attempt with the same request id. A call without an id maps to itself.
    /// Retries are deduplicated, so a retried write may already have taken effect during its first attempt.
    pub first_attempts: Vec<usize>,
    /// For each call, the log position of the last command with the same request id or contents, or 0 if there is none.
    pub last_commands: Vec<Position>,
}

impl WriteIdentity {
    /// Derives an identity from the contents of a write, for use when it has no request id. Returns `None` for reads
    /// and renewals.
    #[must_use]
    pub fn from_request(request: &Request) -> Option<Self> {
        Some(match request {
            Request::Register { mark, .. } | Request::BatchRegister { mark, .. } | Request::Update { mark, .. } => {
                Self::Mark(mark.clone())
            }
            Request::Deregister { key, incarnation, .. } => Self::Deregister(key.clone(), *incarnation),
            Request::Grant { lease, .. } => Self::Grant(*lease),
            Request::Revoke { lease } => Self::Revoke(*lease),
            Request::Renew { .. } | Request::Get { .. } | Request::List { .. } | Request::Overview { .. } => {
                return None;
            }
        })
    }
}

impl WriteGroup<'_> {
    /// Returns true if any attempt went through the client library, i.e. has no recorded node. The library retries
    /// internally, so one recorded attempt may produce several commands.
    #[must_use]
    pub fn may_have_unrecorded_retries(&self) -> bool {
        self.attempts.iter().any(|attempt| attempt.call.node.is_none())
    }
}

impl<'h> Matches<'h> {
    /// Matches the calls of a history with the commands of its log.
    #[must_use]
    pub fn new(history: &'h History, replay: &LogReplay) -> Self {
        let mut groups: BTreeMap<WriteIdentity, WriteGroup<'h>> = BTreeMap::new();
        let id_of = |call: &Call| {
            let id = RequestId::from_text(call.request_id.as_deref()?);
            Some(request_to_command(&call.request).ok()?.scoped_id(id))
        };
        let ids: Vec<Option<RequestId>> = history.calls.iter().map(id_of).collect();
        let recorded: BTreeSet<RequestId> = ids.iter().flatten().copied().collect();
        for (at, event) in replay.events.iter().enumerate() {
            if let EventKind::Command {
                request, request_id, ..
            } = &event.kind
            {
                let id = request_id.filter(|id| recorded.contains(id));
                if let Some(identity) = id
                    .map(WriteIdentity::Request)
                    .or_else(|| WriteIdentity::from_request(request))
                {
                    groups.entry(identity).or_default().commands.push(at + 1);
                }
            }
        }
        for ((at, call), id) in history.calls.iter().enumerate().zip(&ids) {
            if let Some(identity) = id
                .map(WriteIdentity::Request)
                .or_else(|| WriteIdentity::from_request(&call.request))
            {
                let group = groups.entry(identity).or_default();
                let is_match = |position: &&Position| response_matches(call, replay, **position);
                let matching_commands = group.commands.iter().filter(is_match).copied().collect();
                group.attempts.push(Attempt {
                    call,
                    call_index: at,
                    matching_commands,
                });
            }
        }
        let mut first_attempts: Vec<usize> = (0..history.calls.len()).collect();
        let mut last_commands = vec![0; history.calls.len()];
        for (identity, group) in &mut groups {
            group.attempts.sort_by_key(|attempt| attempt.call.sent);
            let last = group.commands.last().copied().unwrap_or(0);
            group.attempts.iter().for_each(|it| last_commands[it.call_index] = last);
            if let (WriteIdentity::Request(_), Some(first)) = (identity, group.attempts.first()) {
                group
                    .attempts
                    .iter()
                    .for_each(|it| first_attempts[it.call_index] = first.call_index);
            }
        }
        Self {
            groups,
            first_attempts,
            last_commands,
        }
    }
}

/// Returns true if the call's response matches the reply to the command at `position`.
fn response_matches(call: &Call, replay: &LogReplay, position: Position) -> bool {
    let EventKind::Command {
        reply,
        duplicate_of: None,
        ..
    } = &replay.event(position).kind
    else {
        return false;
    };
    match &call.answer {
        CallResult::Done {
            revision,
            reply: reported,
            ..
        } => *revision == reply.revision.as_i64() && is_same_reply(reported, reply),
        CallResult::Rejected { revision, reason } => is_same_rejection(*revision, reason, reply),
        CallResult::Failed { .. } | CallResult::Unknown { .. } => false,
    }
}

fn is_same_reply(reported: &history::Reply, reply: &CommandReply) -> bool {
    use history::Reply as Reported;
    match (reported, &reply.result) {
        (
            Reported::Record(record),
            Ok(
                Outcome::Registered { instance, .. }
                | Outcome::Updated {
                    instance: Some(instance),
                    ..
                },
            ),
        ) => is_same_record(record, &ExpectedRecord::from_instance(instance)),
        (Reported::Batch { changed: reported }, Ok(Outcome::BatchRegistered { changed })) => reported == changed,
        (
            Reported::Removed { existed: reported },
            Ok(Outcome::Deregistered { existed } | Outcome::Revoked { existed, .. }),
        ) => reported == existed,
        (Reported::Lease { lease, ttl_ms }, Ok(Outcome::Granted(granted))) => {
            *lease == granted.lease_id.as_i64() && *ttl_ms == granted.ttl.as_ms()
        }
        _ => false,
    }
}

/// Returns true if a recorded rejection matches the command's reply. For `REVISION_MISMATCH`, `revision` is the
/// record's revision. For all other rejections, it is the registry's revision.
fn is_same_rejection(revision: i64, reason: &str, reply: &CommandReply) -> bool {
    match &reply.result {
        Err(Rejection::RevisionMismatch { current, .. }) => {
            reason == "REVISION_MISMATCH" && revision == current.as_i64()
        }
        Err(rejection) => reason == rejection_name(rejection) && revision == reply.revision.as_i64(),
        Ok(_) => false,
    }
}
