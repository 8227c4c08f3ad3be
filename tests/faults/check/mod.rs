//! Checks recorded histories: each checker verifies one invariant.
//!
//! Each checker is identified by a code such as I2 or W9. `docs/reliability.md` maps the codes to guarantees.
//!
//! The checkers compare what clients observed with the nodes' committed log. They are conservative: retries, pauses,
//! delays and unknown outcomes must never cause a false positive, so an ambiguous history is resolved in the cluster's
//! favour. Each module documents what it can't detect.
//!
//! | module | invariants |
//! |---|---|
//! | `order` | I3, I4b, I4c, I6, L3, R1, W9: the order of the log is consistent with real time |
//! | `writes` | I2, D1, N2: the responses to writes |
//! | `deadlines` | I7: attempts that are proposed after their deadline |
//! | `reads`, `overviews` | I4a, I6; also N1, N3, L4, L5 when a read returns a record that violates them |
//! | `watch`, `watch_liveness` | W1 to W8, W10, W12 and W13 in `watch`; W11 in `watch_liveness` |
//! | `leases` | L1, L2, L6 |
//! | `fencing` | N1, N3 in the log itself |
//! | `keys` | K1 to K8: keys, their watches, locks and queues |
//! | `nodes` | R1, R2, R3, D2 |
//! | `availability` | A1, A2, A3; the harnesses check A4, and the simulation A5 |
//! | `members` | M1 to M4; the harnesses check M5 and M7, and `quorum` tracks membership for other checkers (M6) |
//! | `coverage` | the run had enough calls, faults and other events |
//! | `wgl` | I5: a second check of linearizability, which uses neither revisions nor the order of the log |
//!
//! The [log replay](crate::replay) checks I1 and the internal consistency of the log.

mod availability;
mod command;
mod coverage;
mod deadlines;
mod fencing;
mod keys;
mod leases;
mod members;
mod nodes;
mod options;
mod order;
mod overviews;
mod quorum;
mod reads;
mod report;
mod timeline;
mod watch;
mod watch_liveness;
mod wgl;
mod writes;

use crate::{
    description::Description,
    history::History,
    replay::{LogReplay, Matches, ReplayOptions},
};

pub use command::{Arguments, run};
pub use coverage::{Coverage, RequiredCoverage};
pub use keys::KeyCoverage;
pub use members::{JOINT_TIMEOUT, REMOVED_EXIT_TIMEOUT, REPAIR_TIMEOUT, count_membership_changes};
pub use options::CheckOptions;
pub use report::Report;

use order::Order;
use report::Findings;
use timeline::Timeline;

/// The input shared by all checkers.
struct CheckInput<'a> {
    history: &'a History,
    replay: &'a LogReplay,
    matches: &'a Matches<'a>,
    options: &'a CheckOptions,
    order: &'a Order,
    timeline: &'a Timeline,
}

/// Runs all checkers.
#[must_use]
pub fn check(history: &History, options: &CheckOptions) -> Report {
    let mut findings = Findings::new(history);
    let replay = LogReplay::new(history, ReplayOptions::default());
    if replay.log_entries == 0 {
        let description = Description::new("can't check the history: it contains no node logs");
        findings.add_violation("I1", description);
        return findings.into_report(Coverage::default());
    }
    findings.count_checked("I1", replay.log_entries);
    for violation in &replay.violations {
        findings.add_violation(violation.checker, Description::new(violation.description.clone()));
    }
    if !replay.is_complete {
        findings.note("log entries are missing, so nothing else was checked".to_owned());
        return findings.into_report(Coverage::default());
    }
    let matches = Matches::new(history, &replay);
    let timeline = Timeline::new(history, options);
    let order = order::check(history, &replay, &matches, &mut findings);
    let input = CheckInput {
        history,
        replay: &replay,
        matches: &matches,
        options,
        order: &order,
        timeline: &timeline,
    };
    writes::check(&input, &mut findings);
    deadlines::check(&input, &mut findings);
    reads::check(&input, &mut findings);
    watch::check(&input, &mut findings);
    watch_liveness::check(&input, &mut findings);
    leases::check(&input, &mut findings);
    fencing::check(&input, &mut findings);
    nodes::check(&input, &mut findings);
    members::check(&input, &mut findings);
    availability::check(&input, &mut findings);
    wgl::check(&input, &mut findings);
    let key_coverage = keys::check(&input, &mut findings);
    let coverage = Coverage::measure(&input, key_coverage);
    coverage.check(&options.coverage, &mut findings);
    for note in &replay.notes {
        findings.note(note.clone());
    }
    if history.truncated {
        findings.note("the history is truncated: calls that were still in flight are missing".to_owned());
    }
    findings.into_report(coverage)
}

#[cfg(test)]
mod tests;
