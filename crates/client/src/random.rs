//! Generates random numbers with the standard library only. Using `rand` would add seven crates to the dependencies of
//! every application that uses this client.

use std::hash::{BuildHasher as _, RandomState};

/// Returns a random number. Each `RandomState` has a different 128-bit key, seeded by the operating system.
pub(crate) fn random_u64() -> u64 {
    RandomState::new().hash_one(0_u8)
}

/// Returns a random `request_id`, for callers that send writes through the generated stubs.
#[must_use]
pub fn request_id() -> String {
    format!("{:016x}{:016x}", random_u64(), random_u64())
}
