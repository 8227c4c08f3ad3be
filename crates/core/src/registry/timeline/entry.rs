//! The entries of the timeline.

use std::sync::Arc;

use super::{FOLD_GAP_MS, FOLD_SPAN_MS};
use crate::{
    model::{Author, InstanceId, NodeId, Revision, ServiceKey, Text, limits::TIMELINE_NAMES_MAX},
    registry::Format,
};

/// A point in the history of a cluster. The default precedes all changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment {
    pub revision: Revision,
    pub wall_ms: u64,
}

/// See `TimelineRow.Kind` in `timeline.proto`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TimelineKind {
    Lost,
    Returned,
    Dismissed,
    Failed,
    Expired,
    Deregistered,
    Drained,
    Undrained,
    Updated,
    KeysChanged,
    TokenCreated,
    TokenRevoked,
    TokenExpired,
    SettingsChanged,
    MemberJoined,
    MemberPromoted,
    MemberRemoved,
    MemberMoved,
    RuleSet,
    RuleCleared,
    TokenUpdated,
    Registered,
}

/// The thing that has changed. It determines who may read the entry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TimelineSubject {
    Service(ServiceKey),
    Key {
        key: Arc<[u8]>,
        created: bool,
        deleted: bool,
    },
    /// The name of a token or a member. Empty for settings and rules.
    Cluster(Text),
}

/// The properties that the changes of one entry have in common.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimelineChange {
    pub subject: TimelineSubject,
    pub kind: TimelineKind,
    pub author: Author,
    /// Text for people. It is replicated state, so another wording needs a new log format.
    pub detail: Text,
}

/// One change, or a series of equal ones. Since log format 5, only the writes of a restless key are such a series.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimelineEntry {
    /// The position in the timeline. Ids count up from 1.
    pub id: u64,
    pub change: TimelineChange,
    pub first: Moment,
    pub last: Moment,
    pub count: u64,
    /// The first instances that have changed.
    pub ids: Vec<InstanceId>,
    /// The host and first port of the instance. Empty before log format 5.
    pub endpoint: Text,
    /// The number of instances after the last deregistration, or `u32::MAX` if it is unknown.
    pub remaining: u32,
    /// True if an instance has registered between two of the deregistrations. Only the state of log format 4 needs it.
    pub replaced: bool,
    /// For a key, the first revision of its push. `None` for the folded writes of a key that changes all the time.
    pub push: Option<Revision>,
    /// The member of a change that has no time and no author yet.
    pub pending_member: Option<NodeId>,
}

impl TimelineEntry {
    pub(in crate::registry) fn new(change: TimelineChange, at: Moment) -> Self {
        Self {
            id: 0,
            change,
            first: at,
            last: at,
            count: 1,
            ids: Vec::new(),
            endpoint: Text::new(),
            remaining: 0,
            replaced: false,
            push: None,
            pending_member: None,
        }
    }

    /// Returns true if equal changes may be folded into this entry.
    pub(super) fn is_foldable(&self, format: u32) -> bool {
        match self.change.subject {
            TimelineSubject::Service(_) => format < Format::FIFTH,
            TimelineSubject::Key { .. } => self.push.is_none(),
            TimelineSubject::Cluster(_) => false,
        }
    }

    /// Returns true if a change at `wall_ms` is near enough to be folded with changes from `near_ms` to `far_ms`.
    pub(super) fn is_in_series(wall_ms: u64, near_ms: u64, far_ms: u64) -> bool {
        wall_ms.abs_diff(near_ms) <= FOLD_GAP_MS && wall_ms.abs_diff(far_ms) <= FOLD_SPAN_MS
    }

    pub(super) fn service(&self) -> Option<&ServiceKey> {
        match &self.change.subject {
            TimelineSubject::Service(service) => Some(service),
            TimelineSubject::Key { .. } | TimelineSubject::Cluster(_) => None,
        }
    }

    pub(super) fn fold(&mut self, later: Self) {
        self.last = later.last;
        self.count += 1;
        self.replaced |= self.change.kind == TimelineKind::Deregistered && later.remaining >= self.remaining.max(1);
        self.remaining = later.remaining;
        for id in later.ids {
            if self.ids.len() < TIMELINE_NAMES_MAX && !self.ids.contains(&id) {
                self.ids.push(id);
            }
        }
    }
}
