//! Building blocks for benchmarks: schedules, closed-loop clients, histograms and reports.
//!
//! Nothing here depends on Roster's API.

mod client;
mod delivery_tracker;
mod format;
mod gap_tracker;
mod measurements;
mod processes;
mod report;
mod schedule;
mod text_report;
mod write_counts;

pub(crate) use client::run_client_in_group;
pub use client::{ClientResult, ClosedLoopClient, run_client};
pub use delivery_tracker::{Anomalies, DeliveryTracker, WriteTag};
pub use format::{format_bytes, format_micros, format_rate, per_second, to_signed};
pub use gap_tracker::GapTracker;
pub use measurements::{CallError, ErrorCounts, Measurements, micros};
pub use processes::{Processes, ResourceUsage, ServerUsage};
pub use report::{Metric, OperationStats, Report};
pub use schedule::{Pacer, ProgressCounters, Schedule};
pub use write_counts::WriteCounts;
