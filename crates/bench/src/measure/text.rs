//! Formats the report of a run for display, and decides whether the run failed.

use crate::{
    Failure,
    measure::{Report, ServerUsage, bytes, rate, signed, time},
};

impl Report {
    /// The column headings for [`Self::rows`].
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
    pub fn lines(&self) -> Vec<String> {
        let metrics = self.metrics.iter().map(|metric| metric.line.clone());
        let mut lines: Vec<String> = metrics.filter(|line| !line.is_empty()).collect();
        if let ServerUsage::Known(_, end) = &self.server {
            let sizes: Vec<String> = end.resident_bytes.iter().map(|&size| bytes(signed(size))).collect();
            lines.push(format!("server memory at the end: {}", sizes.join(", ")));
        }
        for stats in self.all_stats() {
            for (reason, count, message) in stats.tally.errors.iter() {
                let name = stats.name;
                lines.push(format!(
                    "failed {name} operations: {count} with {reason}, first error: {message}"
                ));
            }
        }
        lines
    }

    /// Returns the warnings about incomplete results.
    pub fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if self.interrupted {
            notes.push("the run was interrupted: results are partial".into());
        }
        if let ServerUsage::Unknown(reason) = &self.server {
            notes.push(format!("cannot measure server CPU time and memory: {reason}"));
        }
        notes
    }

    /// Returns an error if a guarantee was violated, or if all operations failed.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        if let Some(violation) = &self.violation {
            return Err(Failure::Failed(violation.clone()));
        }
        let tally = &self.main.tally;
        match tally.errors.iter().next() {
            Some((reason, _, message)) if tally.operations == 0 => {
                Err(Failure::Failed(format!("no operation succeeded: {reason}: {message}")))
            }
            _ => Ok(()),
        }
    }

    /// Returns a table row for each kind of operation.
    pub fn rows(&self) -> Vec<[String; 10]> {
        let mut rows = Vec::new();
        for (index, stats) in self.all_stats().enumerate() {
            let tally = &stats.tally;
            let has_samples = !tally.latency_us.is_empty();
            let quantile = |quantile| has_samples.then(|| tally.latency_us.value_at_quantile(quantile));
            let time = |us: Option<u64>| us.map_or_else(|| "-".to_owned(), time);
            let (cpu, memory) = if index == 0 {
                self.server_cells()
            } else {
                (String::new(), String::new())
            };
            rows.push([
                stats.name.to_owned(),
                tally.operations.to_string(),
                rate(stats.per_second()),
                time(quantile(0.5)),
                time(quantile(0.99)),
                time(quantile(0.999)),
                time(has_samples.then(|| tally.latency_us.max())),
                tally.errors.total().to_string(),
                cpu,
                memory,
            ]);
        }
        rows
    }

    fn server_cells(&self) -> (String, String) {
        match (&self.server, self.per_operation()) {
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
    use crate::measure::{CallError, Metric, OperationStats, Tally, Usage};

    fn usage(cpu_ms: u64, resident_bytes: u64) -> Usage {
        Usage {
            cpu: Duration::from_millis(cpu_ms),
            resident_bytes: vec![resident_bytes, resident_bytes],
        }
    }

    fn report(server: ServerUsage) -> Report {
        let mut tally = Tally::new();
        for ms in 1..=100 {
            tally.record(1, Duration::from_millis(ms));
        }
        tally.record_error(CallError::new("NO_LEADER", "no leader"));
        Report {
            workload: "register",
            parameters: [("clients".to_owned(), Value::from(16))].into_iter().collect(),
            interrupted: false,
            main: OperationStats {
                name: "register",
                tally,
                duration: Duration::from_secs(2),
            },
            others: vec![OperationStats {
                name: "writes-before",
                tally: Tally::new(),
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
        let rows: Vec<String> = report.rows().iter().map(|row| row.join("|")).collect();
        assert_eq!(
            rows,
            [
                "register|100|50.0|50.0 ms|99.0 ms|100 ms|100 ms|1|1000.0 µs|100 B",
                "writes-before|0|0.0|-|-|-|-|0||"
            ]
        );
        assert_eq!(
            report.lines(),
            [
                "lost 0",
                "server memory at the end: 981.4 KiB, 981.4 KiB",
                "failed register operations: 1 with NO_LEADER, first error: no leader",
            ]
        );
    }

    #[test]
    fn table_explains_missing_server_usage() {
        assert_eq!(
            report(ServerUsage::NotRequested).rows()[0][8..],
            ["no --server-pids"; 2]
        );
        let without_usage = report(ServerUsage::Unknown("process 7 has exited".into()));
        assert_eq!(without_usage.rows()[0][8..], ["unknown"; 2]);
        assert!(without_usage.notes()[0].contains("process 7 has exited"));
    }

    #[test]
    fn json_output_is_one_object() {
        let server = ServerUsage::Known(usage(100, 1_000_000), usage(200, 900_000));
        let object = report(server).object();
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
            report(ServerUsage::NotRequested).object().get("server"),
            Some(&Value::Null)
        );
    }

    #[test]
    fn run_fails_on_violation_or_zero_successes() {
        let mut with_violation = report(ServerUsage::NotRequested);
        with_violation.violation = Some("1 event was lost".into());
        assert!(
            with_violation
                .check()
                .is_err_and(|failure| failure.to_string() == "1 event was lost")
        );
        let mut without_successes = report(ServerUsage::NotRequested);
        without_successes.main.tally.operations = 0;
        assert!(
            without_successes
                .check()
                .is_err_and(|failure| failure.to_string().contains("NO_LEADER"))
        );
    }
}
