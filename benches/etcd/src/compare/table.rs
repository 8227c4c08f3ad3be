//! Renders the results table, which shows each metric for Roster and etcd, their ratio and Roster's target.

use comfy_table::{Table, presets::ASCII_MARKDOWN};
use serde_json::Value;

use super::{
    Results,
    plan::{Baseline, Metric, ROWS, Row, Target, Unit},
};

/// A metric's values across all rounds, in ascending order.
struct Values(Vec<f64>);

impl Values {
    fn from_results(results: Option<&Vec<Value>>, path: &str) -> Self {
        let rounds = results.into_iter().flatten();
        let mut values: Vec<f64> = rounds.filter_map(|result| number(result.pointer(path)?)).collect();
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

    /// Formats the median, with the range in parentheses.
    fn text(&self, unit: Unit) -> String {
        let (Some(median), Some(low), Some(high)) = (self.median(), self.0.first(), self.0.last()) else {
            return "-".into();
        };
        if self.0.len() == 1 || low == high {
            return unit.text(median);
        }
        format!("{} ({}–{})", unit.text(median), unit.text(*low), unit.text(*high))
    }
}

/// Returns a number, or the mean of a list of numbers.
fn number(value: &Value) -> Option<f64> {
    match value.as_array() {
        Some(list) if !list.is_empty() => {
            let numbers: Option<Vec<f64>> = list.iter().map(Value::as_f64).collect();
            numbers.map(|numbers| numbers.iter().sum::<f64>() / numbers.len() as f64)
        }
        _ => value.as_f64(),
    }
}

impl Unit {
    fn text(self, value: f64) -> String {
        let signed = |value: f64| value.round() as i64;
        match self {
            Self::PerSecond => format!("{}/s", roster_bench::measure::rate(value)),
            Self::Micros if value < 1_000.0 => format!("{value:.0} µs"),
            Self::Micros => roster_bench::measure::time(signed(value).unsigned_abs()),
            Self::Bytes => roster_bench::measure::bytes(signed(value)),
            Self::Count => format!("{value:.0}"),
        }
    }
}

impl Target {
    fn text(self, unit: Unit) -> String {
        match self {
            Self::MinRatio(factor) => format!("≥ {factor} ×"),
            Self::MaxRatio(factor) => format!("≤ {factor:.2} ×"),
            Self::AbsoluteMax(max) => format!("≤ {}", unit.text(max)),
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
pub(super) fn table(results: &Results) -> Table {
    let mut table = Table::new();
    table.load_style(ASCII_MARKDOWN);
    table.set_header(["workload", "figure", "Roster", "etcd", "ratio", "target", "met"]);
    for row in ROWS {
        for (index, metric) in row.metrics.iter().enumerate() {
            if let Some(cells) = cells(results, row, metric, index == 0) {
                table.add_row(cells);
            }
        }
    }
    table
}

fn cells(results: &Results, row: &Row, metric: &Metric, first: bool) -> Option<[String; 7]> {
    let ours = Values::from_results(results.get(&(row.id, "Roster")), metric.roster);
    let roster = ours.median()?;
    let other = match row.baseline {
        Baseline::Etcd => results.get(&(row.id, "etcd")),
        Baseline::EtcdOf(id) => results.get(&(id, "etcd")),
        Baseline::RosterOf(id) => results.get(&(id, "Roster")),
        Baseline::Nothing => None,
    };
    let theirs = Values::from_results(other, metric.other);
    let ratio = theirs
        .median()
        .filter(|median| *median > 0.0)
        .map(|median| roster / median);
    let met = metric.target.is_met(roster, ratio);
    Some([
        if first { row.description.into() } else { String::new() },
        metric.name.into(),
        ours.text(metric.unit),
        theirs.text(metric.unit),
        ratio.map_or_else(|| "-".into(), |ratio| format!("{ratio:.2} ×")),
        metric.target.text(metric.unit),
        met.map_or("", |met| if met { "yes" } else { "NO" }).into(),
    ])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn row_has_medians_ratio_and_verdict() {
        let result = |rate: f64| json!({ "per_second": rate, "p99_us": 2_000 });
        let mut results = Results::new();
        results.insert(("register-1", "Roster"), vec![result(900.0), result(1_100.0)]);
        results.insert(("register-1", "etcd"), vec![result(250.0)]);
        let row = &ROWS[0];
        let rate = cells(&results, row, &row.metrics[0], true).expect("measured");
        assert_eq!(rate[2], "1000/s (900/s–1100/s)");
        assert_eq!((rate[4].as_str(), rate[6].as_str()), ("4.00 ×", "yes"));
        let p99 = cells(&results, row, &row.metrics[1], false).expect("measured");
        assert_eq!((p99[4].as_str(), p99[6].as_str()), ("1.00 ×", "NO"));
        assert!(cells(&results, row, &row.metrics[2], false).is_none(), "not measured");
    }

    #[test]
    fn absolute_target_needs_no_comparison() {
        assert_eq!(number(&json!([1, 2, 6])), Some(3.0));
        assert_eq!(number(&json!(null)), None);
        assert_eq!(Target::AbsoluteMax(5.0).is_met(5.0, None), Some(true));
        assert_eq!(Target::MinRatio(2.0).is_met(5.0, None), None);
    }
}
