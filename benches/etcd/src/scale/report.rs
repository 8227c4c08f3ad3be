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
/// The maximum ratio of the p99 in each phase at full size to the p99 at 10,000 instances.
const P99_RATIO_MAX: f64 = 5.0;
/// The JSON field and the heading of each phase at full size.
const PHASES: [(&str, &str); 5] = [
    ("overall", "overall"),
    ("during_snapshots", "snapshots"),
    ("during_catch_up", "a follower catches up"),
    ("during_full_load", "a watcher loads all"),
    ("otherwise", "otherwise"),
];
/// The number of slowest calls to report for each kind of call. The list shows whether slow calls coincide with
/// snapshots.
const SLOWEST_CALL_COUNT: usize = 40;

pub(super) struct RunData<'a> {
    pub(super) args: &'a ScaleArgs,
    pub(super) load: &'a LoadGenerator,
    pub(super) events: LoadEvents,
    pub(super) baseline: TimeRange,
    pub(super) under_load: TimeRange,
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
    let full_loads = load.full_loads.lock().unwrap_or_else(PoisonError::into_inner).clone();
    // A follower that catches up also writes a snapshot file, but that has a phase of its own.
    let other_phases = [events.catch_up.as_slice(), &full_loads].concat();
    let busy = [ranges.as_slice(), &other_phases].concat();
    for kind in CallKind::ALL {
        let summary = |ranges: &[TimeRange], excluded| latency_summary(&load.samples.during(kind, ranges, excluded));
        calls[kind.name()] = json!({
            "baseline": summary(&[run.baseline], &[]),
            "overall": summary(&[run.under_load], &[]),
            "during_snapshots": summary(&ranges, &other_phases),
            "during_catch_up": summary(events.catch_up.as_slice(), &full_loads),
            "during_full_load": summary(&full_loads, &[]),
            "otherwise": summary(&[run.under_load], &busy),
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
    let writes = load.samples.during(CallKind::Write, &[run.under_load], &[]).len();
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
        "full_loads_us": Vec::from_iter(full_loads.iter().map(|range| to_micros(range.duration()))),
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

    println!("{}\n", latency_table(result));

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
    for duration in result["full_loads_us"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_u64)
    {
        println!("a watcher loaded all instances in {}", format_micros(duration));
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

fn latency_table(result: &Value) -> Table {
    let mut table = Table::new();
    table.load_style(ASCII_MARKDOWN);
    let target = format!("all ≤ {P99_RATIO_MAX} ×");
    table.set_header(
        ["p99 under load", "small"]
            .into_iter()
            .chain(PHASES.map(|it| it.1))
            .chain([&*target]),
    );
    for kind in CallKind::ALL {
        let p99 = |phase: &str| number_at(&result["calls"][kind.name()][phase], "/p99_us");
        let (baseline, phases) = (p99("baseline"), PHASES.map(|(phase, _)| p99(phase)));
        let is_met = phases.iter().all(|p99| *p99 <= baseline.map(|it| it * P99_RATIO_MAX));
        let cells = [baseline]
            .into_iter()
            .chain(phases)
            .map(|it| it.map_or("-".into(), format_fractional_micros));
        table.add_row(
            [kind.name().into()]
                .into_iter()
                .chain(cells)
                .chain([verdict_cell(baseline.is_some(), is_met)]),
        );
    }
    table
}

fn verdict_cell(has_target: bool, met: bool) -> String {
    match (has_target, met) {
        (false, _) => "",
        (true, true) => "yes",
        (true, false) => "NO",
    }
    .into()
}
