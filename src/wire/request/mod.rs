//! Validates client requests. Each function converts a request to validated values, or returns all violations.
//!
//! These functions enforce all per-request [limits](crate::model::limits), and no later code checks them again. The
//! registry validates anything that depends on the state, such as whether a lease exists.

mod leases;
mod reads;
mod watches;
mod writes;

pub use leases::*;
pub use reads::*;
pub use watches::*;
pub use writes::*;

#[cfg(test)]
mod tests;
