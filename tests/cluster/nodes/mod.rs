//! Tests with complete nodes in one process, in which responses or clients are blocked, or disks are full. Calls must
//! still keep their deadlines, and old views must not be reported as fresh.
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
