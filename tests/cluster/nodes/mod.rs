//! Tests in-process nodes under faults: hung requests, stalled clients and full disks. Calls must still honour their
//! deadlines, and stale data must not be reported as fresh.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the output helps debug failures"
)]

mod batching;
mod delayed_writes;
mod fixture;
mod full_disks;
mod reads;
mod renewals;
mod watch_ids;
mod watching;
