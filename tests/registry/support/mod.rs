//! Shared helpers for the state machine and lease clock tests.
#![allow(unreachable_pub, reason = "the fuzz targets include `naive.rs`, too")]

pub mod cluster;
pub mod entries;
#[allow(dead_code, reason = "some items are only used by the fault injection tests")]
pub mod naive;

use roster_core::model::Ttl;
pub use roster_core::registry::{
    fixture::{key, minimal_spec as spec},
    invariants,
};

pub fn ttl_ms(ms: u64) -> Ttl {
    Ttl::from_ms(ms).unwrap()
}
