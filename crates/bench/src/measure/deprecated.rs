//! The names of release 9021821. See `docs/compatibility.md`.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use roster_api::renamed;
use serde_json::Value;
use tokio::sync::oneshot;

use super::*;
#[doc(hidden)]
pub use super::{
    ClientResult as Called, ClosedLoopClient as Caller, ServerUsage as ServerUse, format_bytes as bytes,
    format_micros as time, format_rate as rate, run_client as client, to_signed as signed,
};

renamed! {
    type Errors = ErrorCounts;
    type Fact = Metric;
    type Faults = Anomalies;
    type Gaps = GapTracker;
    type Live = ProgressCounters;
    type Mark = WriteTag;
    type Measure = OperationStats;
    type Pace = Pacer;
    type Seen = DeliveryTracker;
    type Tally = Measurements;
    type Trouble = CallError;
    type Used = ResourceUsage;
    type Written = WriteCounts;
}

impl GapTracker {
    renamed! {
        fn acknowledged(self: &Self) = Self::record_ack;
        fn silent_for(self: &Self) -> Duration = Self::since_last_ack;
        fn begin(self: &Self) = Self::reset;
    }
}

impl ResourceUsage {
    renamed! {
        fn resident_bytes_together(self: &Self) -> u64 = Self::total_resident_bytes;
    }
}

impl Processes {
    renamed! {
        fn used(self: &Self) -> Result<ResourceUsage, String> = Self::usage;
        fn used_since(self: &Self, start: Option<Result<ResourceUsage, String>>) -> ServerUsage = Self::usage_since;
    }
}

impl Report {
    renamed! {
        fn object(self: &Self) -> Value = Self::to_json;
    }
}

impl Schedule {
    renamed! {
        fn begin(warmup: Duration, measurement: Duration) -> Arc<Self> = Self::start;
        fn began(self: &Self) -> Instant = Self::started_at;
        fn measured_from(self: &Self) -> Instant = Self::measurement_start;
        fn goes_on(self: &Self) -> bool = Self::is_running;
        fn counts(self: &Self, sent_at: Instant) -> bool = Self::is_measured;
        fn measured(self: &Self) -> Duration = Self::measured_duration;
        fn stands(self: &Self) -> String = Self::progress;
    }
    renamed! {
        async fn over(self: &Self) = Self::wait_for_end;
    }
}

impl ProgressCounters {
    renamed! {
        fn of_tasks(count: usize) -> Vec<Arc<Self>> = Self::for_tasks;
        fn done(self: &Self, operations: u64) = Self::record;
        fn failed(self: &Self) = Self::record_error;
        fn of_all(counters: &[Arc<Self>]) -> (u64, u64) = Self::totals;
    }
}

impl Pacer {
    renamed! {
        fn of_task(index: usize, tasks: usize, per_second: Option<u32>, start: Instant) -> Self = Self::for_task;
    }
    renamed! {
        async fn turn(self: &mut Self, schedule: &Schedule) = Self::tick;
    }
}

impl WriteTag {
    renamed! {
        fn text(self: Self) -> String = Self::encode;
        fn read(text: &[u8]) -> Option<Self> = Self::parse;
    }
}

impl DeliveryTracker {
    renamed! {
        fn nothing(writers: usize, records_per_writer: u64) -> Self = Self::new;
        fn snapshot(self: &mut Self) = Self::start_snapshot;
        fn put(self: &mut Self, tag: WriteTag) -> bool = Self::record;
        fn step_over(self: &mut Self) = Self::classify_gaps;
        fn behind(self: &Self, write_counts: &[u64]) -> u64 = Self::missing_count;
    }
}

impl Measurements {
    renamed! {
        fn done(self: &mut Self, operations: u64, latency: Duration) = Self::record;
        fn failed(self: &mut Self, error: CallError) = Self::record_error;
        fn of_all(per_task: impl IntoIterator<Item = Self>) -> Self = Self::merged;
    }
}

impl WriteCounts {
    renamed! {
        fn by(writers: usize) -> Arc<Self> = Self::new;
        fn wait(self: &Self) -> oneshot::Receiver<()> = Self::subscribe;
        fn done(self: &Self, writer: usize, count: u64) = Self::finish;
    }
}
