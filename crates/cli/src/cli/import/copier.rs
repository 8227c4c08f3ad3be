//! The state with which `keys` and `instances` copy and compare.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    journal::{Journal, Kind},
    leases::Leases,
    report::{Progress, Report},
    source::{Change, Source},
    swapped_hosts::SwappedHosts,
    target::Target,
    verdict::Verdict,
};

/// The number of skipped keys and instances for which the reason is kept.
const SKIPPED_MAX: usize = 100_000;
/// The number of those that are printed as they occur.
const SKIPPED_PRINTED_MAX: usize = 20;

pub(super) struct Copier<'a> {
    pub(super) source: Arc<dyn Source>,
    pub(super) target: Target,
    pub(super) journal: Journal,
    pub(super) leases: Arc<Leases>,
    pub(super) progress: Progress<'a>,
    pub(super) overwrite: bool,
    /// The number of puts and deletes that this run has made.
    pub(super) writes: usize,
    /// The keys and instances whose last change wasn't copied, each with the reason.
    pub(super) skipped: BTreeMap<(Kind, Vec<u8>), (Verdict, String)>,
    /// The last change of each key whose verdict may change when a lease in Roster ends or is renewed.
    pub(super) waiting: BTreeMap<Vec<u8>, Change>,
    /// True with `--copy-back`. A program that has left Roster may then register at the source again.
    pub(super) copies_back: bool,
    /// True if a service is registered with both a Consul agent and a Roster agent, which may have stopped.
    pub(super) awaits_return: bool,
    pub(super) swapped_hosts: SwappedHosts,
}

impl Copier<'_> {
    pub(super) fn skip(&mut self, kind: Kind, name: &[u8], verdict: Verdict, reason: &str) {
        if self.skipped.len() >= SKIPPED_MAX {
            return;
        }
        let is_new = self
            .skipped
            .insert((kind, name.into()), (verdict, reason.into()))
            .is_none();
        if is_new && self.skipped.len() <= SKIPPED_PRINTED_MAX {
            self.progress.print_skipped(kind, name, verdict, reason);
        }
    }

    pub(super) fn count_write(&mut self, kind: Kind, name: &[u8]) {
        self.writes += 1;
        self.skipped.remove(&(kind, name.into()));
    }

    /// Adds a verdict to the report. If it asks for a write that has failed, adds the reason for that instead.
    pub(super) fn add_to(&self, report: &mut Report, kind: Kind, name: &[u8], verdict: Verdict) {
        match self.skipped.get(&(kind, name.into())) {
            Some((failure, reason)) if verdict.is_write() || verdict == *failure => {
                report.add(kind, name, *failure, reason);
            }
            _ => report.add(kind, name, verdict, ""),
        }
    }
}
