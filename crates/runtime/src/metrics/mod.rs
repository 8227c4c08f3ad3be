//! Counters and histograms that are cheap to update, and their encoding for Prometheus (docs/design/api.md).
//!
//! An update takes no lock and allocates nothing. No label depends on what clients send, so the number of time series
//! is bounded. `server::metrics` lists the metrics of a node.
//!
//! | module | contents |
//! |---|---|
//! | [`http_responses`] | the counts of HTTP responses |
//! | `requests` | the number and duration of calls, and the warning about slow calls |
//! | `stages` | the breakdown of a call's duration |
//! | `histogram` | a histogram of durations |
//! | `page` | the text that Prometheus scrapes |
//! | `process` | the process's use of CPU, memory and file descriptors |
//! | `wakeups` | how often tasks have run |

mod histogram;
pub mod http_responses;
mod page;
mod process;
mod requests;
mod stages;
mod wakeups;

use std::sync::atomic::{AtomicU64, Ordering};

pub use self::wakeups::task_wakeups;
pub use self::{
    histogram::{Histogram, HistogramSample},
    page::Page,
    process::add_process_metrics,
    requests::{Call, RequestMetrics},
    stages::{Stage, StageTimer},
};

/// A monotonically increasing counter.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub const fn new() -> Self {
        Self(AtomicU64::new(0))
    }

    pub fn increment(&self) {
        self.add(1);
    }

    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    pub fn value(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
