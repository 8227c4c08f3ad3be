//! The report of a benchmark run and its JSON representation.
//!
//! Field names end with their unit. The object contains:
//!
//! - `workload`, `parameters`, `interrupted` and `measured_seconds`
//! - for the workload's main operation: `operations`, `per_second`, `p50_us`, `p99_us`, `p999_us`, `max_us` (`null`
//!   if there are no samples), `errors` and `errors_by_reason`
//! - for each secondary operation: an object with the same fields, keyed by the operation's name
//! - workload-specific results
//! - `server`, the resources that the servers used (`null` without `--server-pids`)

use std::time::Duration;

use serde_json::{Map, Value, json};

use super::{
    format::{per_second, signed},
    processes::ServerUsage,
    tally::Tally,
};

/// The measurements of one kind of operation.
#[derive(Debug)]
pub struct OperationStats {
    /// The operation name shown in the table. The JSON key is the same name in snake case.
    pub name: &'static str,
    /// The counts, latencies and errors.
    pub tally: Tally,
    /// The measurement period, used to compute the rate.
    pub duration: Duration,
}

/// A workload-specific result, such as the number of lost changes.
#[derive(Clone, Debug, PartialEq)]
pub struct Metric {
    /// The name of the JSON field, which ends with the unit.
    pub field: &'static str,
    /// The JSON value.
    pub value: Value,
    /// The human-readable line. An empty line isn't printed.
    pub line: String,
}

impl Metric {
    /// Creates a metric from a JSON key, a JSON value and a human-readable line.
    pub fn new(field: &'static str, value: impl Into<Value>, line: impl Into<String>) -> Self {
        Self {
            field,
            value: value.into(),
            line: line.into(),
        }
    }
}

/// The report of a run.
#[derive(Debug)]
pub struct Report {
    /// The name of the workload on the command line.
    pub workload: &'static str,
    /// The parameters of the run.
    pub parameters: Map<String, Value>,
    /// True if the run was interrupted.
    pub interrupted: bool,
    /// The main operation of the workload.
    pub main: OperationStats,
    /// Other operations that ran concurrently.
    pub others: Vec<OperationStats>,
    /// Workload-specific results.
    pub metrics: Vec<Metric>,
    /// The resources that the servers used during the measurement.
    pub server: ServerUsage,
    /// Describes a guarantee that the cluster violated. If set, the command fails.
    pub violation: Option<String>,
}

impl Report {
    pub(crate) fn all_stats(&self) -> impl Iterator<Item = &OperationStats> {
        std::iter::once(&self.main).chain(&self.others)
    }

    /// Returns the CPU time (µs) and resident memory growth (bytes) per operation, summed over all servers.
    pub(crate) fn per_operation(&self) -> Option<(f64, f64)> {
        let ServerUsage::Known(start, end) = &self.server else {
            return None;
        };
        let operations = self.main.tally.operations;
        if operations == 0 {
            return None;
        }
        let cpu = end.cpu.saturating_sub(start.cpu).as_secs_f64() * 1e6;
        let growth = signed(end.total_resident_bytes()) - signed(start.total_resident_bytes());
        Some((cpu / operations as f64, growth as f64 / operations as f64))
    }

    /// Returns the report as a JSON object.
    #[must_use]
    pub fn object(&self) -> Value {
        let mut object = Map::new();
        object.insert("workload".into(), self.workload.into());
        object.insert("parameters".into(), self.parameters.clone().into());
        object.insert("interrupted".into(), self.interrupted.into());
        object.insert("measured_seconds".into(), self.main.duration.as_secs_f64().into());
        object.extend(self.main.fields());
        for stats in &self.others {
            object.insert(stats.name.replace([' ', '-'], "_"), stats.fields().into());
        }
        for metric in &self.metrics {
            object.insert(metric.field.into(), metric.value.clone());
        }
        object.insert("server".into(), self.server_object());
        object.into()
    }

    /// Returns the servers' resource usage as JSON, or `null` without `--server-pids`. If the usage couldn't be
    /// measured, its fields are `null` and `problem` explains why.
    fn server_object(&self) -> Value {
        let (usage, problem) = match &self.server {
            ServerUsage::NotRequested => return Value::Null,
            ServerUsage::Unknown(problem) => (None, Some(problem)),
            ServerUsage::Known(start, end) => (Some((start, end)), None),
        };
        let per_operation = self.per_operation();
        json!({
            "processes": usage.map(|(_, end)| end.resident_bytes.len()),
            "cpu_seconds": usage.map(|(start, end)| end.cpu.saturating_sub(start.cpu).as_secs_f64()),
            "cpu_us_per_operation": per_operation.map(|(cpu_us, _)| cpu_us),
            "resident_bytes_begin": usage.map(|(start, _)| &start.resident_bytes),
            "resident_bytes_end": usage.map(|(_, end)| &end.resident_bytes),
            "resident_bytes_per_operation": per_operation.map(|(_, resident_bytes)| resident_bytes),
            "problem": problem,
        })
    }
}

impl OperationStats {
    pub(crate) fn per_second(&self) -> f64 {
        per_second(self.tally.operations, self.duration)
    }

    fn fields(&self) -> Map<String, Value> {
        let tally = &self.tally;
        let has_samples = !tally.latency_us.is_empty();
        let quantile = |quantile| Value::from(has_samples.then(|| tally.latency_us.value_at_quantile(quantile)));
        let by_reason: Map<String, Value> = tally
            .errors
            .iter()
            .map(|(reason, count, first_message)| {
                (reason.to_owned(), json!({ "count": count, "first": first_message }))
            })
            .collect();
        let mut fields = Map::new();
        fields.insert("operations".into(), tally.operations.into());
        fields.insert("per_second".into(), self.per_second().into());
        fields.insert("p50_us".into(), quantile(0.5));
        fields.insert("p99_us".into(), quantile(0.99));
        fields.insert("p999_us".into(), quantile(0.999));
        fields.insert("max_us".into(), has_samples.then(|| tally.latency_us.max()).into());
        fields.insert("errors".into(), tally.errors.total().into());
        fields.insert("errors_by_reason".into(), by_reason.into());
        fields
    }
}
