//! The names of release 9021821. See `docs/compatibility.md`.

use roster_api::renamed;

use super::{ApplyResult, CommandReply};
#[doc(hidden)]
pub use super::{InvalidSnapshot as Corrupt, RegisterEffect as Registered, RenewalOutcome as Renewal};

renamed! {
    type Applied = ApplyResult;
    type Reply = CommandReply;
}
