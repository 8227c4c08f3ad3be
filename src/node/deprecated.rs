//! The names of release 9021821. See `docs/compatibility.md`.

use roster_api::renamed;
use tokio::time::Instant;

#[doc(hidden)]
pub use super::SystemClock as MachineClock;
use super::{Node, NodeError};
#[doc(hidden)]
pub use crate::wire::request::WatchStart;
use crate::{
    model::{Member, NodeId},
    registry::State,
    wire::internal::{ForwardRequest, ForwardResponse},
};

impl Node {
    renamed! {
        async fn forwarded(self: &Self, from: NodeId, request: ForwardRequest) -> ForwardResponse =
            Self::serve_forwarded;
        async fn try_freshen(self: &Self, deadline: Instant) = Self::refresh_age;
        async fn hand_over(self: &Self) = Self::transfer_leadership;
    }

    #[deprecated = "use `raft().members()`"]
    pub fn members(&self) -> Vec<Member> {
        self.raft().members()
    }

    #[deprecated = "use `pins().pin()`"]
    pub fn pin(&self, state: State) -> u64 {
        self.pins().pin(state, None)
    }

    #[deprecated = "use `pins().get()`"]
    pub fn pinned(&self, id: u64) -> Result<State, NodeError> {
        self.pins().get(id).ok_or(NodeError::PageExpired)
    }

    #[deprecated = "use `pins().unpin()`"]
    pub fn unpin(&self, id: u64) {
        self.pins().unpin(id);
    }
}
