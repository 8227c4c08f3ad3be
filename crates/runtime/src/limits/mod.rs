//! The mechanisms from which nodes and agents build their limits.

pub mod blocking;
pub mod budget;
pub mod fair_queue;
pub mod memory;
pub mod quota;
pub mod throttle;
