//! Renders the results table, which shows each metric for Roster and its baseline, their ratio and Roster's target.

use comfy_table::{Table, presets::ASCII_MARKDOWN};
use serde_json::Value;

use super::{
    BEFORE, Results,
    spec::{Baseline, Metric, Target, Unit, WorkloadSpec},
    workloads::WORKLOADS,
};

/// A metric's values across all rounds, in ascending order.
struct MetricValues(Vec<f64>);

impl MetricValues {
    fn from_results(results: Option<&Vec<Value>>, path: &str) -> Self {
        let rounds = results.into_iter().flatten();
        let mut values: Vec<f64> = rounds
            .filter_map(|result| number_or_mean(result.pointer(path)?))
            .collect();
        values.sort_by(f64::total_cmp);
        Self(values)
    }

    fn median(&self) -> Option<f64> {
        let (low, high) = (
            self.0.get(self.0.len().checked_sub(1)? / 2)?,
            self.0.get(self.0.len() / 2)?,
        );
        Some((low + high) / 2.0)
    }

    fn ratio_to(&self, other: &Self) -> Option<f64> {
        Some(self.median()? / other.median().filter(|median| *median > 0.0)?)
    }

    /// Formats the median, with the range in parentheses.
    fn format(&self, unit: Unit) -> String {
        let (Some(median), Some(low), Some(high)) = (self.median(), self.0.first(), self.0.last()) else {
            return "-".into();
        };
        if self.0.len() == 1 || low == high {
            return unit.format(median);
        }
        format!("{} ({}–{})", unit.format(median), unit.format(*low), unit.format(*high))
    }
}

/// Converts a JSON number to `f64`. For an array of numbers, returns the mean.
fn number_or_mean(value: &Value) -> Option<f64> {
    match value.as_array() {
        Some(list) if !list.is_empty() => {
            let numbers: Option<Vec<f64>> = list.iter().map(Value::as_f64).collect();
            numbers.map(|numbers| numbers.iter().sum::<f64>() / numbers.len() as f64)
        }
        _ => value.as_f64(),
    }
}

impl Unit {
    fn format(self, value: f64) -> String {
        let to_signed = |value: f64| value.round() as i64;
        match self {
            Self::PerSecond => format!("{}/s", roster_bench::measure::format_rate(value)),
            Self::Micros if value < 1_000.0 => format!("{value:.0} µs"),
            Self::Micros => roster_bench::measure::format_micros(to_signed(value).unsigned_abs()),
            Self::Bytes => roster_bench::measure::format_bytes(to_signed(value)),
            Self::Count => format!("{value:.0}"),
        }
    }
}

impl Target {
    fn format(self, unit: Unit) -> String {
        match self {
            Self::MinRatio(factor) => format!("≥ {factor} ×"),
            Self::MaxRatio(factor) => format!("≤ {factor:.2} ×"),
            Self::AbsoluteMax(max) => format!("≤ {}", unit.format(max)),
            Self::None => String::new(),
        }
    }

    fn is_met(self, roster: f64, ratio: Option<f64>) -> Option<bool> {
        match self {
            Self::MinRatio(factor) => ratio.map(|ratio| ratio >= factor),
            Self::MaxRatio(factor) => ratio.map(|ratio| ratio <= factor),
            Self::AbsoluteMax(max) => Some(roster <= max),
            Self::None => None,
        }
    }
}

/// Returns the table of all results.
pub(super) fn results_table(results: &Results) -> Table {
    let mut table = Table::new();
    table.load_style(ASCII_MARKDOWN);
    let mut header = vec!["workload", "metric", "Roster", "baseline", "ratio", "target", "met"];
    let has_before = results.keys().any(|(_, name)| *name == BEFORE);
    if has_before {
        header.extend(["before", "Roster / before"]);
    }
    table.set_header(header);
    for workload in WORKLOADS {
        for (index, metric) in workload.metrics.iter().enumerate() {
            if let Some(cells) = row_cells(results, workload, metric, index == 0) {
                let mut cells = Vec::from(cells);
                if has_before {
                    cells.extend(before_cells(results, workload, metric));
                }
                table.add_row(cells);
            }
        }
    }
    table
}

fn row_cells(results: &Results, workload: &WorkloadSpec, metric: &Metric, first: bool) -> Option<[String; 7]> {
    let roster_values = MetricValues::from_results(results.get(&(workload.id, "Roster")), metric.roster_path);
    let roster = roster_values.median()?;
    let other = match workload.baseline {
        Baseline::Etcd => results.get(&(workload.id, "etcd")),
        Baseline::Consul => results.get(&(workload.id, "Consul")),
        Baseline::Zookeeper => results.get(&(workload.id, "ZooKeeper")),
        Baseline::OtherEtcdWorkload(id) => results.get(&(id, "etcd")),
        Baseline::OtherRosterWorkload(id) => results.get(&(id, "Roster")),
        Baseline::None => None,
    };
    let baseline_values = MetricValues::from_results(other, metric.baseline_path);
    let ratio = roster_values.ratio_to(&baseline_values);
    let met = metric.target.is_met(roster, ratio);
    Some([
        if first {
            workload.description.into()
        } else {
            String::new()
        },
        metric.name.into(),
        roster_values.format(metric.unit),
        baseline_values.format(metric.unit),
        format_ratio(ratio),
        metric.target.format(metric.unit),
        met.map_or("", |met| if met { "yes" } else { "NO" }).into(),
    ])
}

/// Returns the values of the earlier binary, and the ratio of Roster's to them.
fn before_cells(results: &Results, workload: &WorkloadSpec, metric: &Metric) -> [String; 2] {
    let values = |name: &'static str| MetricValues::from_results(results.get(&(workload.id, name)), metric.roster_path);
    let before = values(BEFORE);
    [
        before.format(metric.unit),
        format_ratio(values("Roster").ratio_to(&before)),
    ]
}

fn format_ratio(ratio: Option<f64>) -> String {
    ratio.map_or_else(|| "-".into(), |ratio| format!("{ratio:.2} ×"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn row_has_medians_ratio_and_verdict() {
        let result = |rate: f64| json!({ "per_second": rate, "p99_us": 2.0 * rate });
        let mut results = Results::new();
        results.insert(("register-1", "Roster"), vec![result(900.0), result(1_100.0)]);
        results.insert(("register-1", "etcd"), vec![result(250.0)]);
        let workload = &WORKLOADS[0];
        let rate = row_cells(&results, workload, &workload.metrics[0], true).expect("measured");
        assert_eq!(rate[2], "1000/s (900/s–1100/s)");
        assert_eq!((rate[4].as_str(), rate[6].as_str()), ("4.00 ×", "yes"));
        let p99 = row_cells(&results, workload, &workload.metrics[1], false).expect("measured");
        assert_eq!((p99[4].as_str(), p99[6].as_str()), ("4.00 ×", "NO"));
        assert!(
            row_cells(&results, workload, &workload.metrics[2], false).is_none(),
            "not measured"
        );
    }

    #[test]
    fn earlier_binary_adds_two_columns() {
        let mut results = Results::new();
        results.insert(("register-1", "Roster"), vec![json!({ "per_second": 900 })]);
        assert!(!results_table(&results).to_string().contains("before"));
        results.insert(("register-1", BEFORE), vec![json!({ "per_second": 600 })]);
        let table = results_table(&results).to_string();
        assert!(table.contains("600/s") && table.contains("1.50 ×"), "{table}");
    }

    #[test]
    fn absolute_target_needs_no_baseline() {
        assert_eq!(number_or_mean(&json!([1, 2, 6])), Some(3.0));
        assert_eq!(number_or_mean(&json!(null)), None);
        assert_eq!(Target::AbsoluteMax(5.0).is_met(5.0, None), Some(true));
        assert_eq!(Target::MinRatio(2.0).is_met(5.0, None), None);
    }
}
