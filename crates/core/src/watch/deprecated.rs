//! The names of release 9021821. See `docs/compatibility.md`.

use roster_api::renamed;

use super::Hub;
#[doc(hidden)]
pub use super::{RemovalReason as GoneReason, WatchError as WatchRefused};
use crate::model::Revision;

impl Hub {
    renamed! {
        fn watches(self: &Self) -> usize = Self::watch_count;
    }
    renamed! {
        async fn wait_revision(self: &Self, revision: Revision) = Self::wait_for_revision;
    }
}
