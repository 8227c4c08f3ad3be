//! The types that describe a workload, its baseline, its metrics and their targets.

use super::system::System;

/// A workload to run and the metrics to compare. Each metric gets one row in the results table.
pub(super) struct WorkloadSpec {
    /// The name that selects this workload with `--only`.
    pub(super) id: &'static str,
    /// The description shown in the results table.
    pub(super) description: &'static str,
    /// The command-line arguments to pass to `roster bench` or `bench-etcd etcd`, or a whole command of `bench-etcd`.
    pub(super) arguments: &'static [&'static str],
    pub(super) baseline: Baseline,
    pub(super) metrics: &'static [Metric],
}

impl WorkloadSpec {
    /// Returns true if `pattern` is the id, or a prefix of the id followed by `*`.
    pub(super) fn matches(&self, pattern: &str) -> bool {
        (pattern.strip_suffix('*')).map_or(self.id == pattern, |prefix| self.id.starts_with(prefix))
    }
}

/// The result to compare Roster against.
pub(super) enum Baseline {
    /// The same workload on etcd.
    Etcd,
    /// The same workload on Consul. Roster serves it through three agents.
    Consul,
    /// The same workload on ZooKeeper. Roster serves it through three agents.
    Zookeeper,
    /// The etcd result of the workload with this id. Used when etcd has no equivalent of the current workload.
    OtherEtcdWorkload(&'static str),
    /// The Roster result of the workload with this id.
    OtherRosterWorkload(&'static str),
    /// No baseline. Only absolute targets apply.
    None,
}

impl Baseline {
    /// Returns the other system that runs the workload.
    pub(super) fn system(&self) -> Option<System> {
        match self {
            Self::Etcd => Some(System::Etcd),
            Self::Consul => Some(System::Consul),
            Self::Zookeeper => Some(System::Zookeeper),
            Self::OtherEtcdWorkload(_) | Self::OtherRosterWorkload(_) | Self::None => None,
        }
    }
}

/// A metric extracted from a workload's report.
pub(super) struct Metric {
    pub(super) name: &'static str,
    pub(super) unit: Unit,
    /// The JSON pointer to the value in Roster's result. Arrays are averaged.
    pub(super) roster_path: &'static str,
    /// The JSON pointer to the value in the baseline result.
    pub(super) baseline_path: &'static str,
    pub(super) target: Target,
}

#[derive(Clone, Copy)]
pub(super) enum Unit {
    PerSecond,
    Micros,
    Bytes,
    Count,
}

/// Roster's target for a metric.
#[derive(Clone, Copy)]
pub(super) enum Target {
    /// The minimum ratio to the baseline.
    MinRatio(f64),
    /// The maximum ratio to the baseline.
    MaxRatio(f64),
    /// The maximum absolute value.
    AbsoluteMax(f64),
    /// No target. The metric is informational.
    None,
}
