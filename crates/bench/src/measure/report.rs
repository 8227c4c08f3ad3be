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
    format::{per_second, to_signed},
    measurements::Measurements,
    processes::ServerUsage,
};

/// The measurements of one kind of operation.
#[derive(Debug)]
pub struct OperationStats {
    /// The operation name shown in the table. The JSON key is the same name in snake case.
    pub name: &'static str,
    /// The counts, latencies and errors.
    pub measurements: Measurements,
    /// The measurement period, used to compute the rate.
    pub duration: Duration,
}

/// A workload-specific result, such as the number of lost changes.
#[derive(Clone, Debug, PartialEq)]
pub struct Metric {
    /// The name of the JSON field, which ends with the unit.
    pub json_key: &'static str,
    /// The JSON value.
    pub value: Value,
    /// The human-readable summary of the metric. Not printed if empty.
    pub line: String,
}

impl Metric {
    /// Creates a metric from a JSON key, a JSON value and a human-readable line.
    pub fn new(json_key: &'static str, value: impl Into<Value>, line: impl Into<String>) -> Self {
        Self {
            json_key,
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
    pub primary: OperationStats,
    /// Other operations that ran concurrently.
    pub secondary: Vec<OperationStats>,
    /// Workload-specific results.
    pub metrics: Vec<Metric>,
    /// The resources that the servers used during the measurement.
    pub server: ServerUsage,
    /// Describes a guarantee that the cluster violated. If set, the command fails.
    pub violation: Option<String>,
}

impl Report {
    pub(crate) fn all_stats(&self) -> impl Iterator<Item = &OperationStats> {
        std::iter::once(&self.primary).chain(&self.secondary)
    }

    /// Returns the CPU time (µs) and resident memory growth (bytes) per operation, summed over all servers.
    pub(crate) fn usage_per_operation(&self) -> Option<(f64, f64)> {
        let ServerUsage::Known(start, end) = &self.server else {
            return None;
        };
        let operations = self.primary.measurements.operations;
        if operations == 0 {
            return None;
        }
        let cpu = end.cpu.saturating_sub(start.cpu).as_secs_f64() * 1e6;
        let growth = to_signed(end.total_resident_bytes()) - to_signed(start.total_resident_bytes());
        Some((cpu / operations as f64, growth as f64 / operations as f64))
    }

    /// Returns the report as a JSON object.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let mut object = Map::new();
        object.insert("workload".into(), self.workload.into());
        object.insert("parameters".into(), self.parameters.clone().into());
        object.insert("interrupted".into(), self.interrupted.into());
        object.insert("measured_seconds".into(), self.primary.duration.as_secs_f64().into());
        object.extend(self.primary.json_fields());
        for stats in &self.secondary {
            object.insert(stats.name.replace([' ', '-'], "_"), stats.json_fields().into());
        }
        for metric in &self.metrics {
            object.insert(metric.json_key.into(), metric.value.clone());
        }
        object.insert("server".into(), self.server_usage_json());
        object.into()
    }

    /// Returns the servers' resource usage as JSON, or `null` without `--server-pids`. If the usage couldn't be
    /// measured, its fields are `null` and `problem` explains why.
    fn server_usage_json(&self) -> Value {
        let (usage, reason) = match &self.server {
            ServerUsage::NotRequested => return Value::Null,
            ServerUsage::Unknown(reason) => (None, Some(reason)),
            ServerUsage::Known(start, end) => (Some((start, end)), None),
        };
        let usage_per_operation = self.usage_per_operation();
        json!({
            "processes": usage.map(|(_, end)| end.resident_bytes.len()),
            "cpu_seconds": usage.map(|(start, end)| end.cpu.saturating_sub(start.cpu).as_secs_f64()),
            "cpu_us_per_operation": usage_per_operation.map(|(cpu_us, _)| cpu_us),
            "resident_bytes_begin": usage.map(|(start, _)| &start.resident_bytes),
            "resident_bytes_end": usage.map(|(_, end)| &end.resident_bytes),
            "resident_bytes_per_operation": usage_per_operation.map(|(_, resident_bytes)| resident_bytes),
            "problem": reason,
        })
    }
}

impl OperationStats {
    pub(crate) fn per_second(&self) -> f64 {
        per_second(self.measurements.operations, self.duration)
    }

    fn json_fields(&self) -> Map<String, Value> {
        let measurements = &self.measurements;
        let has_samples = !measurements.latency_us.is_empty();
        let quantile = |quantile| Value::from(has_samples.then(|| measurements.latency_us.value_at_quantile(quantile)));
        let by_reason: Map<String, Value> = measurements
            .errors
            .iter()
            .map(|(reason, count, first_message)| {
                (reason.to_owned(), json!({ "count": count, "first": first_message }))
            })
            .collect();
        let mut fields = Map::new();
        fields.insert("operations".into(), measurements.operations.into());
        fields.insert("per_second".into(), self.per_second().into());
        fields.insert("p50_us".into(), quantile(0.5));
        fields.insert("p99_us".into(), quantile(0.99));
        fields.insert("p999_us".into(), quantile(0.999));
        fields.insert(
            "max_us".into(),
            has_samples.then(|| measurements.latency_us.max()).into(),
        );
        fields.insert("errors".into(), measurements.errors.total().into());
        fields.insert("errors_by_reason".into(), by_reason.into());
        fields
    }
}
