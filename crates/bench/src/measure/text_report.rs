//! Formats a run's report as text, and checks the report for failures.

use crate::{
    Failure,
    measure::{Report, ServerUsage, format_bytes, format_micros, format_rate, to_signed},
};

impl Report {
    /// The column headings for [`Self::table_rows`].
    pub const HEADINGS: [&str; 10] = [
        "OPERATION",
        "COUNT",
        "PER SECOND",
        "P50",
        "P99",
        "P99.9",
        "MAX",
        "ERRORS",
        "SERVER CPU / OP",
        "SERVER MEMORY / OP",
    ];

    /// Returns the summary lines that are printed below the table.
    pub fn summary_lines(&self) -> Vec<String> {
        let metrics = self.metrics.iter().map(|metric| metric.line.clone());
        let mut lines: Vec<String> = metrics.filter(|line| !line.is_empty()).collect();
        if let ServerUsage::Known(_, end) = &self.server {
            let sizes: Vec<String> = end
                .resident_bytes
                .iter()
                .map(|&size| format_bytes(to_signed(size)))
                .collect();
            lines.push(format!("server memory at the end: {}", sizes.join(", ")));
        }
        for stats in self.all_stats() {
            for (reason, count, message) in stats.measurements.errors.iter() {
                let name = stats.name;
                lines.push(format!(
                    "{count} {name} operations failed with {reason}; first error: {message}"
                ));
            }
        }
        lines
    }

    /// Returns the warnings about incomplete results.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.interrupted {
            warnings.push("the run was interrupted: results are partial".into());
        }
        if let ServerUsage::Unknown(reason) = &self.server {
            warnings.push(format!("cannot measure server CPU time and memory: {reason}"));
        }
        warnings
    }

    /// Returns an error if a guarantee was violated, or if all operations failed.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        if let Some(violation) = &self.violation {
            return Err(Failure::Failed(violation.clone()));
        }
        let measurements = &self.primary.measurements;
        match measurements.errors.iter().next() {
            Some((reason, _, message)) if measurements.operations == 0 => {
                Err(Failure::Failed(format!("no operation succeeded: {reason}: {message}")))
            }
            _ => Ok(()),
        }
    }

    /// Returns a table row for each kind of operation.
    pub fn table_rows(&self) -> Vec<[String; 10]> {
        let mut rows = Vec::new();
        for (index, stats) in self.all_stats().enumerate() {
            let measurements = &stats.measurements;
            let has_samples = !measurements.latency_us.is_empty();
            let quantile = |quantile| has_samples.then(|| measurements.latency_us.value_at_quantile(quantile));
            let format_cell = |us: Option<u64>| us.map_or_else(|| "-".to_owned(), format_micros);
            let (cpu, memory) = if index == 0 {
                self.server_usage_cells()
            } else {
                (String::new(), String::new())
            };
            rows.push([
                stats.name.to_owned(),
                measurements.operations.to_string(),
                format_rate(stats.per_second()),
                format_cell(quantile(0.5)),
                format_cell(quantile(0.99)),
                format_cell(quantile(0.999)),
                format_cell(has_samples.then(|| measurements.latency_us.max())),
                measurements.errors.total().to_string(),
                cpu,
                memory,
            ]);
        }
        rows
    }

    fn server_usage_cells(&self) -> (String, String) {
        match (&self.server, self.usage_per_operation()) {
            (ServerUsage::NotRequested, _) => ("no --server-pids".into(), "no --server-pids".into()),
            (ServerUsage::Unknown(_), _) | (_, None) => ("unknown".into(), "unknown".into()),
            (ServerUsage::Known(..), Some((cpu_us, resident_bytes))) => {
                (format!("{cpu_us:.1} µs"), format!("{resident_bytes:.0} B"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::Value;

    use super::*;
    use crate::measure::{CallError, Measurements, Metric, OperationStats, ResourceUsage};

    fn usage(cpu_ms: u64, resident_bytes: u64) -> ResourceUsage {
        ResourceUsage {
            cpu: Duration::from_millis(cpu_ms),
            resident_bytes: vec![resident_bytes, resident_bytes],
        }
    }

    fn report(server: ServerUsage) -> Report {
        let mut measurements = Measurements::new();
        for ms in 1..=100 {
            measurements.record(1, Duration::from_millis(ms));
        }
        measurements.record_error(CallError::new("NO_LEADER", "no leader"));
        Report {
            workload: "register",
            parameters: [("clients".to_owned(), Value::from(16))].into_iter().collect(),
            interrupted: false,
            primary: OperationStats {
                name: "register",
                measurements,
                duration: Duration::from_secs(2),
            },
            secondary: vec![OperationStats {
                name: "writes-before",
                measurements: Measurements::new(),
                duration: Duration::ZERO,
            }],
            metrics: vec![Metric::new("lost_events", 0, "lost 0")],
            server,
            violation: None,
        }
    }

    #[test]
    fn table_shows_rates_latencies_errors_and_usage() {
        let server = ServerUsage::Known(usage(100, 1_000_000), usage(200, 1_005_000));
        let report = report(server);
        assert!(report.check().is_ok());
        let rows: Vec<String> = report.table_rows().iter().map(|row| row.join("|")).collect();
        assert_eq!(
            rows,
            [
                "register|100|50.0|50.0 ms|99.0 ms|100 ms|100 ms|1|1000.0 µs|100 B",
                "writes-before|0|0.0|-|-|-|-|0||"
            ]
        );
        assert_eq!(
            report.summary_lines(),
            [
                "lost 0",
                "server memory at the end: 981.4 KiB, 981.4 KiB",
                "1 register operations failed with NO_LEADER; first error: no leader",
            ]
        );
    }

    #[test]
    fn table_explains_missing_server_usage() {
        assert_eq!(
            report(ServerUsage::NotRequested).table_rows()[0][8..],
            ["no --server-pids"; 2]
        );
        let without_usage = report(ServerUsage::Unknown("process 7 has exited".into()));
        assert_eq!(without_usage.table_rows()[0][8..], ["unknown"; 2]);
        assert!(without_usage.warnings()[0].contains("process 7 has exited"));
    }

    #[test]
    fn json_output_is_one_object() {
        let server = ServerUsage::Known(usage(100, 1_000_000), usage(200, 900_000));
        let object = report(server).to_json();
        assert_eq!(object["workload"], "register");
        assert_eq!(object["parameters"]["clients"], 16);
        assert_eq!(object["operations"], 100);
        assert_eq!(object["per_second"], 50.0);
        assert_eq!(object["measured_seconds"], 2.0);
        let p50 = object["p50_us"].as_u64().expect("a number");
        assert!((49_900..=50_100).contains(&p50), "{p50}");
        assert_eq!(object["errors"], 1);
        assert_eq!(object["errors_by_reason"]["NO_LEADER"]["count"], 1);
        assert_eq!(object["writes_before"]["p99_us"], Value::Null);
        assert_eq!(object["lost_events"], 0);
        assert_eq!(object["server"]["cpu_us_per_operation"], 1_000.0);
        assert_eq!(object["server"]["resident_bytes_per_operation"], -2_000.0);
        assert_eq!(
            report(ServerUsage::NotRequested).to_json().get("server"),
            Some(&Value::Null)
        );
    }

    #[test]
    fn run_fails_on_violation_or_if_all_operations_fail() {
        let mut with_violation = report(ServerUsage::NotRequested);
        with_violation.violation = Some("1 event was lost".into());
        assert!(
            with_violation
                .check()
                .is_err_and(|failure| failure.to_string() == "1 event was lost")
        );
        let mut without_successes = report(ServerUsage::NotRequested);
        without_successes.primary.measurements.operations = 0;
        assert!(
            without_successes
                .check()
                .is_err_and(|failure| failure.to_string().contains("NO_LEADER"))
        );
    }
}
