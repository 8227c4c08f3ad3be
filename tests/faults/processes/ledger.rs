//! Appends a summary row to the table in `docs/faults-ledger.md` after each series of fault tests.

use std::{
    fs,
    io::{self, Write as _},
    time::Duration,
};

use super::{results::RunResults, shell};

const LEDGER_PATH: &str = "docs/faults-ledger.md";

/// A row of the table in `docs/faults-ledger.md`. The date and commit are added when it is written.
#[derive(Clone, Debug)]
pub(crate) struct LedgerRow<'a> {
    pub(crate) harness: &'a str,
    /// The seeds and the number of runs.
    pub(crate) seeds: String,
    pub(crate) elapsed: Duration,
    pub(crate) calls: u64,
    pub(crate) faults: u64,
    pub(crate) skipped: String,
    /// The number of other fault test processes that ran on this machine at the same time.
    pub(crate) other_campaigns: usize,
    pub(crate) violations: usize,
}

impl<'a> LedgerRow<'a> {
    pub(crate) fn from_results(harness: &'a str, total: &RunResults, seed: u64) -> Self {
        let mut skipped = format!("{} injections", total.skipped_count());
        if !total.skipped_scenarios.is_empty() {
            skipped += &format!(", {} scenarios skipped", total.skipped_scenarios.len());
        }
        Self {
            harness,
            seeds: format!("{seed} ({} runs)", total.runs),
            elapsed: total.elapsed,
            calls: total.calls,
            faults: total.fault_count(),
            skipped,
            other_campaigns: total.other_campaigns,
            violations: total.violations.len(),
        }
    }

    /// Appends the row to `docs/faults-ledger.md`. Needs `git` and `date`.
    pub(crate) fn append(&self) -> io::Result<()> {
        let date = shell::run("date", &["-u", "+%Y-%m-%d %H:%M"])?;
        let commit = shell::run("git", &["rev-parse", "--short", "HEAD"])?;
        let mut ledger = fs::OpenOptions::new().create(true).append(true).open(LEDGER_PATH)?;
        writeln!(ledger, "{}", self.to_markdown(date.trim(), commit.trim()))
    }

    fn to_markdown(&self, date: &str, commit: &str) -> String {
        let Self {
            harness,
            seeds,
            elapsed,
            calls,
            faults,
            skipped,
            other_campaigns,
            violations,
        } = self;
        let minutes = elapsed.as_secs_f64() / 60.0;
        let other_campaigns = match other_campaigns {
            0 => "none".to_owned(),
            others => others.to_string(),
        };
        format!(
            "| {date} | {commit} | {harness} | {seeds} | {minutes:.1} | {calls} | {faults} | {skipped} | {other_campaigns} | \
             {violations} |"
        )
    }
}

/// Counts the other fault test processes on this machine. Concurrent tests slow each other down.
pub(crate) fn count_other_test_runs() -> usize {
    // Compare `/proc/PID/comm`, the program name without its path, so that builds in other directories match too.
    let comm = |pid: &str| fs::read_to_string(format!("/proc/{pid}/comm")).ok();
    let Some(own_name) = comm("self") else { return 0 };
    let is_campaign = |pid: &str| {
        let arguments = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let command = arguments.split(|byte| *byte == 0).nth(1).unwrap_or_default();
        [b"run".as_slice(), b"compose", b"simulate", b"injected-bugs"].contains(&command)
    };
    let Ok(processes) = fs::read_dir("/proc") else {
        return 0;
    };
    let names = processes
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok());
    names
        .filter(|pid| pid.parse().is_ok_and(|pid: u32| pid != std::process::id()))
        .filter(|pid| comm(pid).as_ref() == Some(&own_name) && is_campaign(pid))
        .count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_has_as_many_columns_as_the_header() {
        let mut total = RunResults {
            runs: 7,
            calls: 38_963,
            other_campaigns: 1,
            ..RunResults::default()
        };
        total.record_unsupported("power_cut", 5, "not root");
        total.record_skipped("kill", "no leader");
        total
            .skipped_scenarios
            .push(("power-cut-all".to_owned(), "not root".to_owned()));
        total.add_violation("A1", "one");
        let line = LedgerRow::from_results("processes", &total, 200).to_markdown("2026-11-21 14:32", "1aef49c");
        assert_eq!(
            line,
            "| 2026-11-21 14:32 | 1aef49c | processes | 200 (7 runs) | 0.0 | 38963 | 0 | 6 injections, 1 scenarios skipped \
             | 1 | 1 |"
        );
        let header = include_str!("../../../docs/faults-ledger.md");
        let header = header.lines().find(|line| line.starts_with("| date")).unwrap();
        assert_eq!(line.matches('|').count(), header.matches('|').count());
    }
}
