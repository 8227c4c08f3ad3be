//! The names of release 9021821. See `docs/compatibility.md`.

use roster_api::renamed;

use super::{CommittedEntry, LOG_KEPT_ENTRIES, Raft, ReadIndexError, TermStart};
use crate::model::{LeaseTime, LogIndex, NodeId, Term};

renamed! {
    type Committed = CommittedEntry;
    type Lead = TermStart;
    type Proposal = crate::wire::log::Proposal;
}

renamed! {
    const KEPT_BEHIND_SNAPSHOT: u64 = LOG_KEPT_ENTRIES;
}

impl Raft {
    renamed! {
        fn vouch(self: &Self, term: Term, leader: NodeId) -> Option<LogIndex> = Self::confirm_leader;
        fn next_deadline(self: &Self) -> Option<LeaseTime> = Self::next_expiry;
    }

    #[deprecated = "use `read_index_for`"]
    pub async fn read_index_vouched(&self, term: Term, by: NodeId, last: LogIndex) -> Result<LogIndex, ReadIndexError> {
        self.read_index_for(by, term, last).await
    }
}
