//! Measures the performance of a server: schedules, closed loops, histograms and reports.
//!
//! Nothing here depends on Roster's API.

mod caller;
mod deliveries;
mod figures;
mod gaps;
mod processes;
mod report;
mod schedule;
mod tally;
mod text;
mod write_counts;

pub use caller::{Caller, ClientResult, run_client};
pub use deliveries::{Deliveries, Faults, Mark};
pub use figures::{bytes, per_second, rate, signed, time};
pub use gaps::Gaps;
pub use processes::{Processes, ServerUsage, Usage};
pub use report::{Fact, OperationStats, Report};
pub use schedule::{LiveCounters, Pace, Schedule};
pub use tally::{CallError, Errors, Tally, micros};
pub use write_counts::WriteCounts;
