//! Building blocks for benchmarks: schedules, closed-loop clients, histograms and reports.
//!
//! Nothing here depends on Roster's API.

mod caller;
mod deliveries;
mod format;
mod gaps;
mod processes;
mod report;
mod schedule;
mod tally;
mod text;
mod write_counts;

pub use caller::{Caller, ClientResult, run_client};
pub use deliveries::{Anomalies, Deliveries, Mark};
pub use format::{bytes, per_second, rate, signed, time};
pub use gaps::GapTracker;
pub use processes::{Processes, ServerUsage, Usage};
pub use report::{Metric, OperationStats, Report};
pub use schedule::{LiveCounters, Pacer, Schedule};
pub use tally::{CallError, Errors, Tally, micros};
pub use write_counts::WriteCounts;
