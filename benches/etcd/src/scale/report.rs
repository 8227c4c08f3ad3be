//! The result of a scale run, as a JSON object and as tables.

use std::{sync::PoisonError, sync::atomic::Ordering, time::Duration};

use comfy_table::{Table, presets::ASCII_MARKDOWN};
use hdrhistogram::Histogram;
use roster_bench::measure::{format_bytes, format_micros, format_rate, to_signed};
use serde_json::{Value, json};

use super::{CallKind, FillStats, LoadEvents, LoadGenerator, ScaleArgs, TimeRange};
use crate::error::Error;

/// The workloads whose costs are measured, with their arguments for `roster bench`.
pub(super) const COST_WORKLOADS: [(&str, &[&str]); 4] = [
    ("list, linearizable", &["list", "--consistency", "linearizable"]),
    ("list, stale", &["list", "--consistency", "stale"]),
    ("keep-alive", &["keepalive"]),
    ("register", &["register", "--clients", "16"]),
];
/// The maximum ratio of per-call cost at full size to per-call cost at 10,000 instances.
const COST_RATIO_MAX: f64 = 1.5;
/// The maximum ratio of p99 latency during snapshots to p99 latency outside snapshots.
const SNAPSHOT_SLOWDOWN_MAX: f64 = 2.0;
/// The number of slowest calls to report for each kind of call. The list shows whether slow calls coincide with
/// snapshots.
const SLOWEST_CALL_COUNT: usize = 40;

pub(super) struct RunData<'a> {
    pub(super) args: &'a ScaleArgs,
    pub(super) load: &'a LoadGenerator,
    pub(super) events: LoadEvents,
    pub(super) fill_stats: FillStats,
    pub(super) costs: [Value; 2],
    pub(super) initial_rss: Vec<u64>,
    pub(super) final_rss: Vec<u64>,
    pub(super) written_bytes: u64,
    pub(super) not_found_before_load: u64,
    pub(super) state_check: Result<(), Error>,
    pub(super) failures: Vec<String>,
}

fn to_micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

fn latency_summary(latencies: &Histogram<u64>) -> Value {
    let percentile = |quantile| (!latencies.is_empty()).then(|| latencies.value_at_quantile(quantile));
    json!({
        "count": latencies.len(), "p50_us": percentile(0.5), "p99_us": percentile(0.99), "max_us": latencies.max(),
    })
}

/// Converts slow calls to JSON. If a call started during a snapshot, its entry includes the node that was writing the
/// snapshot and how long the snapshot had been running.
fn slow_calls_to_json(calls: Vec<TimeRange>, snapshots: &[(usize, TimeRange)]) -> Value {
    let objects = calls.into_iter().map(|call| {
        let snapshot = snapshots
            .iter()
            .find(|(_, range)| (range.from..range.to).contains(&call.from));
        json!({
            "took_us": to_micros(call.duration()),
            "snapshot": snapshot.map(|(node, range)| json!({
                "node": node + 1,
                "begun_before_us": to_micros(call.from - range.from),
                "took_us": to_micros(range.duration()),
            })),
        })
    });
    objects.collect()
}

pub(super) fn to_json(run: RunData<'_>) -> Result<Value, Error> {
    let RunData {
        args,
        load,
        events,
        mut failures,
        ..
    } = run;
    let ranges: Vec<TimeRange> = events.snapshots.iter().map(|(_, range)| *range).collect();
    let mut calls = json!({});
    for kind in CallKind::ALL {
        let (during, outside) = load.samples.split_by_overlap(kind, &ranges);
        calls[kind.name()] = json!({
            "during_snapshots": latency_summary(&during),
            "otherwise": latency_summary(&outside),
            "slowest": slow_calls_to_json(load.samples.slowest(kind, SLOWEST_CALL_COUNT), &events.snapshots),
        });
    }
    let not_found = load.not_found.load(Ordering::Relaxed);
    let expired = load.expired.load(Ordering::Relaxed);
    if not_found + expired > 0 {
        failures.push(format!(
            "{not_found} renewals returned NOT_FOUND ({} before the load phase), and {expired} instances expired",
            run.not_found_before_load
        ));
    }
    if let Err(Error(error)) = run.state_check {
        failures.push(error);
    }
    match events.follower_outage {
        None => failures.push("no snapshot was built while the follower was down: increase --minutes".into()),
        Some(_) if !events.caught_up_by_snapshot => failures.push("the follower caught up without a snapshot".into()),
        Some(_) => {}
    }
    let writes = load.samples.count(CallKind::Write) as u64;
    let growth: Vec<u64> = run
        .final_rss
        .iter()
        .zip(&run.initial_rss)
        .map(|(now, then)| now.saturating_sub(*then))
        .collect();
    let error_counts = load.error_counts.lock().unwrap_or_else(PoisonError::into_inner);
    Ok(json!({
        "instances": args.instances,
        "leases": args.leases,
        "minutes": args.minutes,
        "fill": {
            "instances_per_second": run.fill_stats.instances as f64 / run.fill_stats.elapsed.as_secs_f64(),
            "written_bytes_per_instance": run.fill_stats.bytes as f64 / run.fill_stats.instances as f64,
        },
        "costs_small": run.costs[0],
        "costs_large": run.costs[1],
        "calls": calls,
        "failed": &*error_counts,
        "false_expiries": not_found + expired,
        "snapshots": events.snapshots.iter().map(|(node, range)| json!({
            "node": node + 1, "took_us": to_micros(range.duration()),
        })).collect::<Vec<_>>(),
        "follower": events.follower_outage.map(|(downtime, catch_up_time)| json!({
            "away_us": to_micros(downtime),
            "caught_up_after_us": to_micros(catch_up_time),
            "by_snapshot": events.caught_up_by_snapshot,
        })),
        "resident_bytes": run.final_rss,
        "resident_bytes_per_instance":
            growth.iter().map(|growth| *growth as f64 / args.instances as f64).collect::<Vec<_>>(),
        "written_bytes": run.written_bytes,
        "writes": writes,
        "broken": failures,
    }))
}

fn number_at(value: &Value, path: &str) -> Option<f64> {
    value.pointer(path)?.as_f64()
}

fn format_fractional_micros(value: f64) -> String {
    if value < 1_000.0 {
        format!("{value:.1} µs")
    } else {
        format_micros(value as u64)
    }
}

pub(super) fn print(result: &Value) {
    let mut table = Table::new();
    table.load_style(ASCII_MARKDOWN);
    table.set_header(["", "small", "large", "ratio", "target", "met"]);
    for (name, _) in COST_WORKLOADS {
        let lookup = |size: &str, path: &str| number_at(&result[size][name], path);
        for (metric, path) in [
            ("server CPU per operation", "/server/cpu_us_per_operation"),
            ("p50", "/p50_us"),
            ("rate", "/per_second"),
        ] {
            let (Some(small), Some(large)) = (lookup("costs_small", path), lookup("costs_large", path)) else {
                continue;
            };
            let ratio = large / small;
            let text = |value| {
                if metric == "rate" {
                    format!("{}/s", format_rate(value))
                } else {
                    format_fractional_micros(value)
                }
            };
            let has_target = metric == "server CPU per operation";
            table.add_row([
                format!("{name}: {metric}"),
                text(small),
                text(large),
                format!("{ratio:.2} ×"),
                if has_target {
                    format!("≤ {COST_RATIO_MAX} ×")
                } else {
                    String::new()
                },
                verdict_cell(has_target, ratio <= COST_RATIO_MAX),
            ]);
        }
    }
    println!("{table}\n");

    let mut table = Table::new();
    table.load_style(ASCII_MARKDOWN);
    table.set_header([
        "under load",
        "calls",
        "p50",
        "p99",
        "p99 during snapshots",
        "ratio",
        "target",
        "met",
    ]);
    for kind in CallKind::ALL {
        let calls = &result["calls"][kind.name()];
        let lookup = |path: &str| number_at(calls, path);
        let (p99, during) = (lookup("/otherwise/p99_us"), lookup("/during_snapshots/p99_us"));
        let ratio = p99.zip(during).map(|(p99, during)| during / p99);
        let text = |value: Option<f64>| value.map_or("-".into(), format_fractional_micros);
        table.add_row([
            kind.name().into(),
            format!(
                "{:.0}",
                lookup("/otherwise/count").unwrap_or_default() + lookup("/during_snapshots/count").unwrap_or_default()
            ),
            text(lookup("/otherwise/p50_us")),
            text(p99),
            text(during),
            ratio.map_or("-".into(), |ratio| format!("{ratio:.2} ×")),
            format!("≤ {SNAPSHOT_SLOWDOWN_MAX} ×"),
            verdict_cell(
                ratio.is_some(),
                ratio.is_some_and(|ratio| ratio <= SNAPSHOT_SLOWDOWN_MAX),
            ),
        ]);
    }
    println!("{table}\n");

    let size = |value: Option<f64>| value.map_or("-".into(), |value| format_bytes(value.round() as i64));
    let list = |field: &str| -> String {
        let values = result[field].as_array().into_iter().flatten();
        values.map(|value| size(value.as_f64())).collect::<Vec<_>>().join(", ")
    };
    let (instances, leases) = (&result["instances"], &result["leases"]);
    println!(
        "{instances} instances on {leases} leases, {} minutes of load",
        result["minutes"]
    );
    let per_second = number_at(result, "/fill/instances_per_second").unwrap_or_default();
    println!(
        "registered {}/s; disk writes per instance, across all nodes: {}",
        format_rate(per_second),
        size(number_at(result, "/fill/written_bytes_per_instance"))
    );
    println!(
        "node memory: {}; per instance: {}",
        list("resident_bytes"),
        list("resident_bytes_per_instance")
    );
    let (written, writes) = (
        result["written_bytes"].as_u64().unwrap_or_default(),
        result["writes"].as_u64().unwrap_or_default(),
    );
    println!(
        "disk writes under load, across all nodes, including snapshots and renewals: {}; client writes: {writes}",
        format_bytes(to_signed(written))
    );
    for snapshot in result["snapshots"].as_array().into_iter().flatten() {
        println!(
            "a snapshot on node {} took {}",
            snapshot["node"],
            format_micros(snapshot["took_us"].as_u64().unwrap_or_default())
        );
    }
    if let Some(follower) = result["follower"].as_object() {
        let format_field = |field: &str| format_micros(follower[field].as_u64().unwrap_or_default());
        println!(
            "a follower was down for {} and caught up in {} (from a snapshot: {})",
            format_field("away_us"),
            format_field("caught_up_after_us"),
            follower["by_snapshot"]
        );
    }
    println!("false expiries: {}", result["false_expiries"]);
    println!("failed calls: {}", result["failed"]);
    for failure in result["broken"].as_array().into_iter().flatten() {
        println!("FAILED: {}", failure.as_str().unwrap_or_default());
    }
}

fn verdict_cell(has_target: bool, met: bool) -> String {
    match (has_target, met) {
        (false, _) => "",
        (true, true) => "yes",
        (true, false) => "NO",
    }
    .into()
}
