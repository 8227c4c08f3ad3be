//! Validates client requests. Each function converts a request to validated values, or returns all violations.
//!
//! These functions enforce all of [`crate::model::limits`] that a single request can exceed, and no later code checks
//! them again. The registry validates anything that depends on the state, such as whether a lease exists.

mod leases;
mod reads;
mod watches;
mod writes;

pub use leases::*;
pub use reads::*;
pub use watches::{
    MAX_AGE_DEFAULT, MAX_AGE_MIN, PROGRESS_DEFAULT, PROGRESS_MAX, PROGRESS_MIN, Watch, WatchMany, WatchStart, watch,
    watch_many,
};
pub use writes::*;

#[cfg(test)]
mod tests;
