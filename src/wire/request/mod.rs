//! Checks the requests of clients. Each function converts a request to checked values, or returns all violations.
//!
//! These functions enforce all of [`crate::model::limits`] that a single request can exceed, and no later code checks
//! them again. Whatever depends on the state, such as whether a lease exists, is checked by the registry.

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
