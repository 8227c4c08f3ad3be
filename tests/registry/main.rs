//! Tests of the deterministic modules: the state machine, the lease clock, the watches and the encodings.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod encoding;
mod lease_safety;
mod lease_scripts;
mod properties;
mod support;
mod watch;
