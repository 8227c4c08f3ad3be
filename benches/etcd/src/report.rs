//! Prints the result of a workload in the JSON format of `roster bench`.

use std::time::Duration;

use roster_bench::measure::{Measurements, Metric, OperationStats, Report, ServerUsage, micros};
use serde_json::Map;

pub(crate) fn print(workload: &'static str, measurements: Measurements, duration: Duration, server: ServerUsage) {
    print_with(workload, measurements, duration, server, Vec::new());
}

/// Like [`print`], with further metrics.
pub(crate) fn print_with(
    workload: &'static str,
    measurements: Measurements,
    duration: Duration,
    server: ServerUsage,
    mut metrics: Vec<Metric>,
) {
    metrics.push(Metric::new("duration_us", micros(duration), ""));
    let report = Report {
        workload,
        parameters: Map::new(),
        interrupted: false,
        primary: OperationStats {
            name: workload,
            measurements,
            duration,
        },
        secondary: Vec::new(),
        metrics,
        server,
        violation: None,
    };
    println!("{}", report.to_json());
}
