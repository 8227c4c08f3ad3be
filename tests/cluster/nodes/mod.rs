//! Tests complete in-process nodes with hung responses, stalled clients and full disks. Calls must still honour their
//! deadlines, and stale views must not be reported as fresh.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the output helps to debug failures"
)]

mod batching;
mod fixture;
mod full_disks;
mod late_attempts;
mod reads;
mod renewals;
mod watch_ids;
mod watching;
