//! Floods Roster with ever more callers, while other clients renew short leases.

mod plot;
mod renewals;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use comfy_table::{Table, presets::ASCII_MARKDOWN};
use roster_bench::measure::{format_bytes, format_micros, format_rate, to_signed};
use serde_json::Value;
use tokio::process::Command;

use self::renewals::{RenewalResults, Renewer};
use crate::{
    compare::{
        cluster::{Cluster, System},
        remove_dir_if_exists, run_for_report, wait_for_signal,
    },
    error::{Error, ResultExt as _},
};

const WORKLOADS: [&str; 2] = ["register", "list"];
/// The share of its best rate that a workload must keep with any number of callers.
const RATE_SHARE_MIN: f64 = 0.8;
const RENEWAL_P99_MAX: Duration = Duration::from_millis(250);

/// Measures registrations and lists with ever more callers, beside 10,000 leases with a TTL of 5 s
#[derive(Args, Debug)]
pub(crate) struct FloodArgs {
    /// Path of the roster binary
    #[arg(long)]
    roster: PathBuf,
    /// Directory for the nodes' data
    #[arg(long)]
    dir: PathBuf,
    /// Numbers of callers
    #[arg(long, value_delimiter = ',', default_value = "128,512,2048,8192")]
    callers: Vec<u32>,
    /// Number of rounds, each of which measures all numbers of callers
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Duration of each measurement, in seconds
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// File for a plot of the results, as SVG
    #[arg(long)]
    plot: Option<PathBuf>,
}

/// The result of one workload with one number of callers.
struct Point {
    workload: &'static str,
    callers: u32,
    per_second: f64,
    p99_us: u64,
    errors: u64,
    /// The resident memory of the largest node at the end.
    resident_bytes: u64,
    elections: i64,
    renewals: RenewalResults,
}

impl Point {
    /// Returns the run with the median rate, with the renewals and the failures of all runs, and their highest memory.
    fn summarize(mut runs: Vec<Self>) -> Option<Self> {
        runs.sort_by(|a, b| a.per_second.total_cmp(&b.per_second));
        let mut summary = runs.remove(runs.len().checked_sub(1)? / 2);
        for run in runs {
            summary.errors += run.errors;
            summary.elections += run.elections;
            summary.resident_bytes = summary.resident_bytes.max(run.resident_bytes);
            summary.renewals.merge(run.renewals);
        }
        Some(summary)
    }
}

impl FloodArgs {
    pub(crate) async fn run(self) -> Result<(), Error> {
        let points = tokio::select! {
            points = self.measure_all() => points?,
            interrupted = wait_for_signal() => return interrupted.and(Err(Error("interrupted".into()))),
        };
        println!("{}", table(&points));
        if let Some(path) = &self.plot {
            plot::draw(&points, path).context(path.display())?;
        }
        let is_harmed = |point: &Point| point.elections > 0 || point.renewals.expired > 0;
        if points.iter().any(is_harmed) {
            return Err(Error("a flood has caused an election, or ended a lease".into()));
        }
        Ok(())
    }

    async fn measure_all(&self) -> Result<Vec<Point>, Error> {
        let (mut points, dir) = (Vec::new(), self.dir.join("flood"));
        for workload in WORKLOADS {
            let mut runs = BTreeMap::<_, Vec<_>>::new();
            for round in 1..=self.rounds {
                for &callers in &self.callers {
                    eprintln!("{workload} with {callers} callers, {round} of {}", self.rounds);
                    remove_dir_if_exists(&dir)?;
                    let point = self.measure(workload, callers, &dir).await?;
                    runs.entry(callers).or_default().push(point);
                }
            }
            points.extend(runs.into_values().filter_map(Point::summarize));
        }
        remove_dir_if_exists(&dir)?;
        Ok(points)
    }

    async fn measure(&self, workload: &'static str, callers: u32, dir: &Path) -> Result<Point, Error> {
        let cluster = Cluster::start(System::Roster, &self.roster, dir.into()).await?;
        let renewer = Renewer::start(&cluster).await?;
        let first_term = renewer.term().await?;
        let mut command = Command::new(&self.roster);
        command.args(["bench", "-o", "json", workload, "--clients", &callers.to_string()]);
        command.args(["--seconds", &self.seconds.to_string()]);
        command.args(["--endpoints", &cluster.endpoints(), "--server-pids", &cluster.pids()]);
        let report = run_for_report(command).await?;
        let memory = report["server"]["resident_bytes_end"].as_array().into_iter().flatten();
        Ok(Point {
            workload,
            callers,
            per_second: report["per_second"].as_f64().unwrap_or_default(),
            p99_us: report["p99_us"].as_u64().unwrap_or_default(),
            errors: report["errors"].as_u64().unwrap_or_default(),
            resident_bytes: memory.filter_map(Value::as_u64).max().unwrap_or_default(),
            elections: renewer.term().await? - first_term,
            renewals: renewer.stop().await?,
        })
    }
}

fn table(points: &[Point]) -> Table {
    let mut table = Table::new();
    table.load_style(ASCII_MARKDOWN);
    let header =
        "workload,callers,per second,of the best,p99,errors,renewals' p99,unconfirmed,expired,elections,memory,met";
    table.set_header(header.split(','));
    for point in points {
        let same_workload = points.iter().filter(|other| other.workload == point.workload);
        let share = point.per_second / same_workload.map(|other| other.per_second).fold(0.0, f64::max);
        let renewals = &point.renewals;
        let is_met = share >= RATE_SHARE_MIN
            && Duration::from_micros(renewals.p99_us()) < RENEWAL_P99_MAX
            && (renewals.expired, point.elections) == (0, 0);
        table.add_row([
            point.workload.into(),
            point.callers.to_string(),
            format_rate(point.per_second),
            format!("{:.0} %", 100.0 * share),
            format_micros(point.p99_us),
            point.errors.to_string(),
            format_micros(renewals.p99_us()),
            renewals.unconfirmed.to_string(),
            renewals.expired.to_string(),
            point.elections.to_string(),
            format_bytes(to_signed(point.resident_bytes)),
            if is_met { "yes" } else { "NO" }.into(),
        ]);
    }
    table
}
