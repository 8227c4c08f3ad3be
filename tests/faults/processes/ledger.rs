//! Adds the results of a series of fault tests to the totals in `docs/faults-ledger.md`.

use std::{fs, io, time::Duration};

use super::{results::RunResults, shell};

const LEDGER_PATH: &str = "docs/faults-ledger.md";

/// The counts that a campaign adds to the row of its harness. The date and commit are added when it is written.
#[derive(Clone, Debug)]
pub(crate) struct LedgerRow<'a> {
    pub(crate) harness: &'a str,
    pub(crate) seeds: String,
    pub(crate) runs: u64,
    pub(crate) elapsed: Duration,
    pub(crate) calls: u64,
    pub(crate) faults: u64,
    pub(crate) violations: usize,
}

impl<'a> LedgerRow<'a> {
    pub(crate) fn from_results(harness: &'a str, total: &RunResults, seed: u64) -> Self {
        Self {
            harness,
            seeds: seed.to_string(),
            runs: total.runs,
            elapsed: total.elapsed,
            calls: total.calls,
            faults: total.fault_count(),
            violations: total.violations.len(),
        }
    }

    /// Adds the campaign to `docs/faults-ledger.md`. Needs `git` and `date`.
    pub(crate) fn append(&self) -> io::Result<()> {
        let date = shell::run("date", &["-u", "+%Y-%m-%d"])?;
        let commit = shell::run("git", &["rev-parse", "--short", "HEAD"])?;
        // Campaigns that end at the same time must not overwrite each other's results.
        let ledger = fs::File::open(LEDGER_PATH)?;
        ledger.lock()?;
        let page = self.add_to(&io::read_to_string(&ledger)?, date.trim(), commit.trim());
        let no_row = || io::Error::other(format!("{LEDGER_PATH} has no valid row for {}", self.harness));
        fs::write(LEDGER_PATH, page.ok_or_else(no_row)?)
    }

    /// Returns the page with the new totals, or `None` if it has no valid row for the harness.
    fn add_to(&self, page: &str, date: &str, commit: &str) -> Option<String> {
        let mut row = format!("| {} |", self.harness);
        let old_row = page.lines().find(|line| line.starts_with(&row))?;
        let mut totals = old_row.split('|').skip(2);
        let minutes = (self.elapsed.as_secs() + 30) / 60;
        for count in [self.runs, minutes, self.calls, self.faults, self.violations as u64] {
            let total: u64 = totals.next()?.trim().parse().ok()?;
            row += &format!(" {} |", total + count);
        }
        Some(page.replacen(old_row, &format!("{row} {date}, {commit}, {} |", self.seeds), 1))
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

    fn add_campaign(harness: &str, page: &str) -> Option<String> {
        let mut total = RunResults {
            runs: 7,
            calls: 500,
            elapsed: Duration::from_secs(100),
            ..RunResults::default()
        };
        total.add_violation("A1", "one");
        LedgerRow::from_results(harness, &total, 200).add_to(page, "2026-11-21", "1aef49c")
    }

    #[test]
    fn campaign_is_added_to_the_row_of_its_harness() {
        let page = "| a, b | x |\n| a | 1 | 2 | 3 | 4 | 5 | – |\n";
        let expected = "| a, b | x |\n| a | 8 | 4 | 503 | 4 | 6 | 2026-11-21, 1aef49c, 200 |\n";
        assert_eq!(add_campaign("a", page).as_deref(), Some(expected));
        assert_eq!(add_campaign("a, b", page), None);
        assert_eq!(add_campaign("c", page), None);
    }

    #[test]
    fn ledger_has_a_row_for_each_harness() {
        let page = include_str!("../../../docs/faults-ledger.md");
        for harness in ["processes", "compose", "simulation", "simulation, members"] {
            assert!(add_campaign(harness, page).is_some(), "{harness}");
        }
    }
}
