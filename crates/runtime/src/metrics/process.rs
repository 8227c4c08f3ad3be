//! The `process_*` metrics that all of Prometheus's client libraries report.

use std::{
    fs, io,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use procfs_core::{FromRead as _, process::Stat};
use prometheus_client::metrics::{counter::ConstCounter, gauge::ConstGauge};
use rustix::{
    param::page_size,
    process::{Resource, getrlimit},
    time::{ClockId, clock_gettime},
};

use super::Page;

/// Adds the metrics of this process. Blocks while it reads `/proc`. Omits the metrics that it can't read, which happens
/// when the process has run out of file descriptors.
pub fn add_process_metrics(page: &mut Page, started_at: SystemTime) {
    let cpu_time = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default();
    let cpu_seconds = ConstCounter::new(cpu_time.as_secs_f64());
    page.add_without_prefix("process_cpu_seconds", "User and system CPU time", cpu_seconds);

    let stat = log_error(Stat::from_file("/proc/self/stat").map_err(io::Error::other));
    let stat = stat.as_ref();
    let open_fds = log_error(fs::read_dir("/proc/self/fd")).map(|entries| entries.count() as u64);
    let start_time = started_at.duration_since(UNIX_EPOCH).unwrap_or_default();
    #[rustfmt::skip] // a table is easiest to read with one row per line
    let gauges = [
        ("process_resident_memory_bytes", "Resident memory", stat.map(|stat| stat.rss * page_size() as u64)),
        ("process_virtual_memory_bytes", "Virtual memory", stat.map(|stat| stat.vsize)),
        ("process_threads", "The number of threads", stat.map(|stat| stat.num_threads.unsigned_abs())),
        ("process_open_fds", "Open file descriptors", open_fds),
        ("process_max_fds", "The limit on open file descriptors", getrlimit(Resource::Nofile).current),
        ("process_start_time_seconds", "The Unix time at which the process started", Some(start_time.as_secs())),
    ];
    for (name, help, value) in gauges {
        if let Some(value) = value {
            page.add_without_prefix(name, help, ConstGauge::new(value));
        }
    }
}

fn log_error<T>(result: io::Result<T>) -> Option<T> {
    let log = |error: &io::Error| {
        tracing::debug!(
            target: "roster::metrics::process",
            %error,
            "cannot read the process's metrics"
        );
    };
    result.inspect_err(log).ok()
}
