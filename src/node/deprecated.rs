//! The names of release 9021821. See `docs/compatibility.md`.

use roster_api::renamed;
use tokio::time::Instant;

use super::Node;
#[doc(hidden)]
pub use super::SystemClock as MachineClock;
#[doc(hidden)]
pub use crate::wire::request::WatchStart;
use crate::{
    model::NodeId,
    wire::internal::{ForwardRequest, ForwardResponse},
};

impl Node {
    renamed! {
        async fn forwarded(self: &Self, from: NodeId, request: ForwardRequest) -> ForwardResponse =
            Self::serve_forwarded;
        async fn try_freshen(self: &Self, deadline: Instant) = Self::refresh_age;
        async fn hand_over(self: &Self) = Self::transfer_leadership;
    }
}
