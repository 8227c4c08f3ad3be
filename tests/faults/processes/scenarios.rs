//! The table of scenarios. Most are lists of faults with their durations and the pauses between them. The others are
//! functions in `custom_scenarios/`.

use std::{io, pin::Pin, time::Duration};

use crate::check::RequiredCoverage;

use super::{
    custom_scenarios,
    fault_kind::{ActiveFault, FaultKind, InjectionResult, Targets},
    injections::FaultCounts,
    network::Mode,
    test_run::TestRun,
};

/// A scenario step: `(fault, duration in ms, preceding pause in ms, repetitions)`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Step(pub(crate) FaultKind, pub(crate) u64, pub(crate) u64, pub(crate) u32);

/// A scenario that is written as a function.
pub(crate) type CustomScript = for<'a> fn(&'a mut TestRun) -> Pin<Box<dyn Future<Output = io::Result<()>> + 'a>>;

/// The actions of a scenario.
#[derive(Clone, Copy)]
pub(crate) enum Script {
    /// Injects the faults in order.
    Steps(&'static [Step]),
    /// Calls the function.
    Custom(CustomScript),
}

/// A named sequence of faults.
#[derive(Clone, Copy)]
pub(crate) struct Scenario {
    /// The name for `--only`.
    pub(crate) name: &'static str,
    /// A one-line description for `--list`.
    pub(crate) description: &'static str,
    /// The cluster size, if the scenario requires a specific one.
    pub(crate) nodes: Option<usize>,
    /// The number of additional servers, which can join later.
    pub(crate) spares: usize,
    /// True if a member is unreachable while the cluster forms.
    pub(crate) late_member: bool,
    /// True if the scenario requires followers to install snapshots. If so, the harness pauses nodes and copies their
    /// Raft logs before the entries are purged.
    pub(crate) installs_snapshots: bool,
    /// True if the clients keep running during the faults. If false, the history isn't required to contain a resumed
    /// watch.
    has_traffic_during_faults: bool,
    /// Extra command-line flags for the nodes.
    pub(crate) flags: &'static [&'static str],
    pub(crate) script: Script,
    /// For a [`CustomScript`], the expected count of each fault kind and the approximate duration in seconds.
    custom_expectations: (&'static [(&'static str, u64)], u64),
}

impl Scenario {
    const fn steps(name: &'static str, description: &'static str, steps: &'static [Step]) -> Self {
        Self {
            name,
            description,
            nodes: None,
            spares: 0,
            late_member: false,
            installs_snapshots: false,
            has_traffic_during_faults: true,
            flags: &[],
            script: Script::Steps(steps),
            custom_expectations: (&[], 0),
        }
    }

    const fn with_five_nodes(self) -> Self {
        Self { nodes: Some(5), ..self }
    }

    const fn with_three_nodes_and_two_spares(self) -> Self {
        Self {
            nodes: Some(3),
            spares: 2,
            ..self
        }
    }

    const fn without_traffic(self) -> Self {
        Self {
            has_traffic_during_faults: false,
            ..self
        }
    }

    const fn with_late_member(self) -> Self {
        Self {
            late_member: true,
            ..self
        }
    }

    const fn with_snapshot_installs(self) -> Self {
        Self {
            installs_snapshots: true,
            ..self
        }
    }

    const fn custom(
        name: &'static str,
        description: &'static str,
        custom_expectations: (&'static [(&'static str, u64)], u64),
        script: CustomScript,
    ) -> Self {
        Self {
            name,
            description,
            nodes: None,
            spares: 0,
            late_member: false,
            installs_snapshots: false,
            has_traffic_during_faults: true,
            flags: &[],
            script: Script::Custom(script),
            custom_expectations,
        }
    }

    const fn with_flags(self, flags: &'static [&'static str]) -> Self {
        Self { flags, ..self }
    }

    fn fault_steps(&self) -> &'static [Step] {
        match self.script {
            Script::Steps(steps) => steps,
            Script::Custom(_) => &[],
        }
    }

    /// Returns true if the scenario needs libfaketime.
    pub(crate) fn needs_libfaketime(&self) -> bool {
        self.fault_steps()
            .iter()
            .any(|step| matches!(step.0, FaultKind::ClockJump { .. }))
    }

    /// Returns true if the nodes' output must be piped.
    pub(crate) fn needs_piped_output(&self) -> bool {
        self.fault_steps()
            .iter()
            .any(|step| matches!(step.0, FaultKind::BlockOutput(_)))
    }

    /// Returns how many faults of each kind the scenario must inject for the run to be valid.
    pub(crate) fn expected_fault_counts(&self) -> FaultCounts {
        let mut counts: FaultCounts = self.custom_expectations.0.iter().copied().collect();
        for Step(fault, _, _, times) in self.fault_steps() {
            *counts.entry(fault.name()).or_default() += u64::from(*times);
        }
        counts
    }

    /// Returns how long traffic continues after the last fault. Scenarios that are just a list of faults need a long
    /// cooldown so that the checkers can verify recovery. Custom scenarios verify recovery themselves.
    pub(crate) fn cooldown(&self) -> Duration {
        match self.script {
            Script::Steps(_) => COOLDOWN,
            Script::Custom(_) => SHORT_COOLDOWN,
        }
    }

    /// Returns the approximate duration of the whole run.
    pub(crate) fn estimated_duration(&self) -> Duration {
        let step = |Step(_, hold_ms, pause_ms, times): &Step| {
            (Duration::from_millis(hold_ms + pause_ms) + STEP_OVERHEAD) * *times
        };
        let steps: Duration = self.fault_steps().iter().map(step).sum();
        RUN_OVERHEAD + steps + Duration::from_secs(self.custom_expectations.1) + self.cooldown()
    }

    /// Returns the events that the history must contain for the run to be valid, in addition to the faults themselves.
    pub(crate) fn required_coverage(&self) -> RequiredCoverage {
        let any = |predicate: fn(FaultKind) -> bool| self.fault_steps().iter().any(|step| predicate(step.0));
        RequiredCoverage {
            // Require fewer calls if the clients are stopped during the faults, because they then run only briefly.
            completed_calls: if self.has_traffic_during_faults { 200 } else { 50 },
            leader_hit: any(|fault| {
                let all = matches!(
                    fault,
                    FaultKind::Kill(Targets::All) | FaultKind::Pause(Targets::All) | FaultKind::PowerCut(Targets::All)
                );
                all || fault.needs_leader()
            }),
            leader_changes: usize::from(any(|fault| {
                let deposes = matches!(
                    fault,
                    FaultKind::Kill(_)
                        | FaultKind::Stop(_)
                        | FaultKind::PowerCut(_)
                        | FaultKind::SyncError(_)
                        | FaultKind::Isolate { .. }
                );
                deposes && fault.needs_leader()
            })),
            majority_lost: any(|fault| {
                let disables_nodes = matches!(
                    fault,
                    FaultKind::Kill(_) | FaultKind::Pause(_) | FaultKind::PowerCut(_) | FaultKind::FreezeDisk(_)
                );
                disables_nodes && matches!(fault.targets(), Targets::Quorum | Targets::All)
            }),
            snapshot_installed: self.installs_snapshots,
            watch_resume: self.has_traffic_during_faults,
            ..RequiredCoverage::default()
        }
    }

    /// Runs the scenario. The cluster must have no active faults.
    pub(crate) async fn run(&self, test: &mut TestRun) -> io::Result<()> {
        if let Script::Custom(script) = self.script {
            return script(test).await;
        }
        for &Step(fault, hold_ms, pause_ms, times) in self.fault_steps() {
            for done in 0..times {
                test.wait(Duration::from_millis(pause_ms)).await;
                match ActiveFault::inject_when_possible(test, fault).await? {
                    InjectionResult::Injected(active) => {
                        test.wait(Duration::from_millis(hold_ms)).await;
                        active.revert(test).await?;
                    }
                    InjectionResult::NoTarget => test.results.record_skipped(fault.name(), "no suitable target node"),
                    InjectionResult::Unsupported(reason) => {
                        // The remaining repetitions are unsupported too, so skip them.
                        test.results
                            .record_unsupported(fault.name(), u64::from(times - done), &reason);
                        break;
                    }
                }
            }
        }
        Ok(())
    }
}

/// Traffic keeps running this long after the last fault, so that the checkers can verify recovery.
pub(crate) const COOLDOWN: Duration = Duration::from_secs(12);
/// The cooldown for custom scenarios, which do their own checks.
const SHORT_COOLDOWN: Duration = Duration::from_secs(2);
/// The estimated fixed cost of a run: cluster startup, final reads and checkers.
const RUN_OVERHEAD: Duration = Duration::from_secs(8);
/// The estimated cost of injecting a fault and waiting for the nodes to recover.
const STEP_OVERHEAD: Duration = Duration::from_millis(700);

/// Flags that make nodes log enough to fill a pipe quickly.
pub(crate) const VERBOSE_LOG_FLAGS: &[&str] = &["--log", "h2=debug"];

const fn isolate(targets: Targets, mode: Mode, clients: bool) -> FaultKind {
    FaultKind::Isolate { targets, mode, clients }
}

const fn one_way(targets: Targets, outgoing: bool, mode: Mode) -> FaultKind {
    FaultKind::OneWay {
        targets,
        outgoing,
        mode,
    }
}

/// All scenarios.
#[rustfmt::skip] // a table
pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::steps("kill-leader", "kill -9 the leader repeatedly", &[
        Step(FaultKind::Kill(Targets::Leader), 3_000, 3_000, 3), Step(FaultKind::Kill(Targets::Leader), 100, 1_500, 3),
    ]),
    Scenario::steps("kill-follower", "kill -9 followers", &[Step(FaultKind::Kill(Targets::Follower), 2_000, 2_000, 4)]),
    Scenario::steps("kill-quorum", "kill -9 enough nodes to lose quorum, for longer than a TTL", &[
        Step(FaultKind::Kill(Targets::Quorum), 6_000, 3_000, 2),
        Step(FaultKind::Kill(Targets::Quorum), 1_000, 3_000, 2),
    ]),
    Scenario::steps("kill-all", "kill -9 all nodes at once", &[
        Step(FaultKind::Kill(Targets::All), 300, 3_000, 2), Step(FaultKind::Kill(Targets::All), 5_000, 3_000, 1),
    ]),
    Scenario::steps("restart-loop", "kill -9 random nodes in quick succession", &[
        Step(FaultKind::Kill(Targets::Any(1)), 50, 300, 15),
    ]),
    Scenario::steps("rolling-restart", "stop each node with SIGTERM and restart it", &[
        Step(FaultKind::Stop(Targets::Node(0)), 300, 1_500, 1), Step(FaultKind::Stop(Targets::Node(1)), 300, 1_500, 1),
        Step(FaultKind::Stop(Targets::Node(2)), 300, 1_500, 1), Step(FaultKind::Stop(Targets::Leader), 300, 1_500, 2),
    ]),
    Scenario::steps("pause-leader", "pause the leader for longer than the election timeout", &[
        Step(FaultKind::Pause(Targets::Leader), 700, 1_500, 3),
        Step(FaultKind::Pause(Targets::Leader), 2_000, 2_000, 2),
    ]),
    Scenario::steps("pause-leader-long", "pause the leader for longer than any TTL", &[
        Step(FaultKind::Pause(Targets::Leader), 9_000, 3_000, 2),
    ]),
    Scenario::steps("pause-all", "pause all nodes for several TTLs: the pause must not expire any lease", &[
        Step(FaultKind::Pause(Targets::All), 15_000, 3_000, 1), Step(FaultKind::Pause(Targets::All), 2_000, 3_000, 2),
    ]),
    Scenario::steps("pause-all-long", "pause all nodes for a minute, like a suspended machine", &[
        Step(FaultKind::Pause(Targets::All), 60_000, 3_000, 1),
    ]),
    Scenario::steps("pause-quorum", "pause enough nodes to lose quorum", &[
        Step(FaultKind::Pause(Targets::Quorum), 5_000, 3_000, 3),
    ]),
    Scenario::steps("isolate-leader", "isolate the leader from its peers, but not from clients", &[
        Step(isolate(Targets::Leader, Mode::Held, false), 6_000, 2_500, 3),
    ]),
    Scenario::steps("isolate-leader-long", "isolate the leader for longer than the max_age of any watch", &[
        Step(isolate(Targets::Leader, Mode::Held, false), 20_000, 3_000, 1),
    ]),
    Scenario::steps("isolate-leader-and-clients", "isolate the leader from its peers and from clients", &[
        Step(isolate(Targets::Leader, Mode::Held, true), 5_000, 2_500, 2),
    ]),
    Scenario::steps("swallow-leader", "drop all traffic between the leader and its peers; connections stay open", &[
        Step(isolate(Targets::Leader, Mode::Dropped, false), 5_000, 2_500, 3),
    ]),
    Scenario::steps("cut-leader", "reset the leader's connections to its peers, and refuse new ones", &[
        Step(isolate(Targets::Leader, Mode::Cut, false), 5_000, 2_500, 3),
    ]),
    Scenario::steps("isolate-follower", "isolate a follower, with and without its clients", &[
        Step(isolate(Targets::Follower, Mode::Held, false), 5_000, 2_000, 2),
        Step(isolate(Targets::Follower, Mode::Cut, true), 4_000, 2_000, 1),
    ]),
    Scenario::steps("isolate-follower-long", "isolate a follower for longer than the max_age of any watch", &[
        Step(isolate(Targets::Follower, Mode::Held, false), 20_000, 3_000, 1),
    ]),
    Scenario::steps("split-five", "split five nodes 2:3, first with the leader in the minority", &[
        Step(isolate(Targets::WithLeader(2), Mode::Held, false), 6_000, 2_500, 2),
        Step(isolate(Targets::Any(2), Mode::Cut, false), 4_000, 2_500, 1),
    ]).with_five_nodes(),
    Scenario::steps("leader-hears-nothing", "the leader's messages arrive, but it receives none from its peers", &[
        Step(one_way(Targets::Leader, false, Mode::Held), 6_000, 2_500, 2),
        Step(one_way(Targets::Leader, false, Mode::Dropped), 4_000, 2_500, 1),
    ]),
    Scenario::steps("leader-is-not-heard", "the leader receives all messages, but its own don't arrive", &[
        Step(one_way(Targets::Leader, true, Mode::Held), 6_000, 2_500, 2),
        Step(one_way(Targets::Leader, true, Mode::Dropped), 4_000, 2_500, 1),
    ]),
    Scenario::steps("follower-one-way", "a follower can only send to its peers, then only receive", &[
        Step(one_way(Targets::Follower, false, Mode::Held), 5_000, 2_000, 1),
        Step(one_way(Targets::Follower, true, Mode::Held), 5_000, 2_000, 1),
    ]),
    Scenario::steps("bridge", "two nodes can't reach each other, but both reach the third", &[
        Step(FaultKind::Bridge, 6_000, 2_000, 3),
    ]),
    Scenario::steps("bridge-five", "two pairs of nodes can't reach each other, but both reach the fifth node", &[
        Step(FaultKind::Bridge, 6_000, 2_000, 3),
    ]).with_five_nodes(),
    Scenario::steps("ring-five", "each of five nodes reaches only its two neighbours", &[
        Step(FaultKind::Ring, 8_000, 2_000, 2),
    ]).with_five_nodes(),
    Scenario::steps("flapping", "a node's links fail and recover every 200 ms", &[
        Step(FaultKind::Flap(Targets::Leader), 6_000, 2_000, 2),
        Step(FaultKind::Flap(Targets::Follower), 5_000, 2_000, 1),
    ]),
    Scenario::steps("delay", "delay all traffic between nodes by up to 100 ms", &[
        Step(FaultKind::Delay { delay_ms: 50, jitter_ms: 50 }, 8_000, 2_000, 1),
        Step(FaultKind::Delay { delay_ms: 5, jitter_ms: 100 }, 8_000, 2_000, 1),
    ]),
    Scenario::steps("late-connections", "stall individual connections between nodes while others work", &[
        Step(FaultKind::DelayConnections { peers: true }, 12_000, 2_000, 2),
    ]),
    Scenario::steps("late-requests", "stall individual client connections, so that requests arrive late", &[
        Step(FaultKind::DelayConnections { peers: false }, 12_000, 2_000, 2),
    ]),
    Scenario::steps("stragglers", "isolate the leader, and deliver old responses to it late", &[
        Step(FaultKind::Stragglers(Targets::Leader), 2_600, 2_500, 6),
    ]),
    Scenario::steps("stragglers-five", "like stragglers, but with five nodes", &[
        Step(FaultKind::Stragglers(Targets::Leader), 2_600, 2_500, 6),
    ]).with_five_nodes(),
    Scenario::steps("throttle", "limit the bandwidth of one node to 20 kB/s", &[
        Step(FaultKind::Throttle { targets: Targets::Follower, bytes_per_s: 20_000 }, 8_000, 2_000, 1),
        Step(FaultKind::Throttle { targets: Targets::Leader, bytes_per_s: 20_000 }, 8_000, 2_000, 1),
    ]),
    Scenario::steps("resets", "reset all connections between nodes repeatedly", &[
        Step(FaultKind::ResetConnections { interval_ms: 300, peers: true }, 8_000, 2_000, 2),
    ]),
    Scenario::steps("client-resets", "reset all client connections repeatedly, so that responses are lost", &[
        Step(FaultKind::ResetConnections { interval_ms: 150, peers: false }, 10_000, 2_000, 2),
    ]),
    Scenario::steps("client-holes", "drop all client requests, then all responses", &[
        Step(FaultKind::ClientBlackhole { outgoing: true }, 4_000, 3_000, 2),
        Step(FaultKind::ClientBlackhole { outgoing: false }, 4_000, 3_000, 2),
    ]),
    Scenario::steps("freeze-leader", "freeze the leader's disk, first briefly, then until the node must exit", &[
        Step(FaultKind::FreezeDisk(Targets::Leader), 4_000, 3_000, 1),
        Step(FaultKind::FreezeDisk(Targets::Leader), 14_000, 3_000, 1),
    ]),
    Scenario::steps("freeze-follower", "freeze a follower's disk, first briefly, then until the node must exit", &[
        Step(FaultKind::FreezeDisk(Targets::Follower), 5_000, 2_000, 1),
        Step(FaultKind::FreezeDisk(Targets::Follower), 13_000, 2_000, 1),
    ]),
    Scenario::steps("freeze-quorum", "freeze enough disks to block all writes", &[
        Step(FaultKind::FreezeDisk(Targets::Quorum), 8_000, 3_000, 2),
    ]),
    Scenario::steps("slow-sync", "delay each fsync by 400 ms, on the leader and on a follower", &[
        Step(FaultKind::SlowSync { targets: Targets::Leader, delay_ms: 400 }, 8_000, 2_000, 1),
        Step(FaultKind::SlowSync { targets: Targets::Follower, delay_ms: 400 }, 6_000, 2_000, 1),
    ]),
    Scenario::steps("sync-error", "fail each fsync: the node must exit, and no acknowledged write may be lost", &[
        Step(FaultKind::SyncError(Targets::Follower), 3_000, 2_000, 1),
        Step(FaultKind::SyncError(Targets::Leader), 3_000, 3_000, 2),
    ]),
    Scenario::steps("power-cut", "cut the power of a follower, then of the leader", &[
        Step(FaultKind::PowerCut(Targets::Follower), 500, 2_000, 2),
        Step(FaultKind::PowerCut(Targets::Leader), 1_500, 2_000, 3),
    ]),
    Scenario::steps("power-cut-all", "cut the power of all nodes at once", &[
        Step(FaultKind::PowerCut(Targets::All), 200, 3_000, 5),
    ]),
    Scenario::steps("full-disk", "fill a follower's disk, then the leader's, then all disks: no node may exit", &[
        Step(FaultKind::DiskFull { targets: Targets::Follower, leave_mib: 64 }, 3_000, 2_000, 1),
        Step(FaultKind::DiskFull { targets: Targets::Leader, leave_mib: 64 }, 4_000, 2_000, 1),
        Step(FaultKind::DiskFull { targets: Targets::Follower, leave_mib: 0 }, 5_000, 2_000, 1),
        Step(FaultKind::DiskFull { targets: Targets::Leader, leave_mib: 0 }, 5_000, 2_000, 1),
        Step(FaultKind::DiskFull { targets: Targets::All, leave_mib: 0 }, 5_000, 2_000, 1),
    ]),
    Scenario::steps("full-disks", "fill disks of different sizes, first on all followers, then on all nodes", &[
        Step(FaultKind::GradualDiskFill(Targets::Followers), 16_000, 3_000, 1),
        Step(FaultKind::GradualDiskFill(Targets::All), 16_000, 3_000, 1),
        Step(FaultKind::DiskFull { targets: Targets::Followers, leave_mib: 64 }, 5_000, 3_000, 1),
        Step(FaultKind::DiskFull { targets: Targets::All, leave_mib: 64 }, 5_000, 3_000, 1),
        // Don't lower the snapshot threshold for this scenario. A node with a full disk purges its log after a
        // snapshot, but the checkers need the whole log.
    ]),
    Scenario::steps("unread-log", "stop draining the nodes' log output: they must keep working", &[
        Step(FaultKind::BlockOutput(Targets::Leader), 10_000, 3_000, 2),
        Step(FaultKind::BlockOutput(Targets::All), 10_000, 3_000, 1),
    ]).with_flags(VERBOSE_LOG_FLAGS),
    Scenario::steps("clock-jumps", "change wall clocks by a day, forwards and backwards", &[
        Step(FaultKind::ClockJump { targets: Targets::Leader, hours: 24 }, 3_000, 1_500, 2),
        Step(FaultKind::ClockJump { targets: Targets::Leader, hours: -24 }, 3_000, 1_500, 2),
        Step(FaultKind::ClockJump { targets: Targets::Any(2), hours: 24 }, 3_000, 1_500, 1),
    ]),
    Scenario::steps("no-files", "prevent a node from opening more files", &[
        Step(FaultKind::FileLimit(Targets::Leader), 6_000, 2_000, 1),
        Step(FaultKind::FileLimit(Targets::Follower), 6_000, 2_000, 1),
    ]),
    Scenario::custom("kill-all-quiet", "kill -9 all nodes while there are no writes: revisions must not regress", (&[("kill", custom_scenarios::KILL_ROUNDS)], 20), |test| {
        Box::pin(custom_scenarios::kill_all_while_idle(test))
    }).without_traffic(),
    Scenario::custom("late-member", "form a cluster while a member is unreachable: it must be able to vote later", (&[("late_member", 1), ("kill", 1)], 10), |test| {
        Box::pin(custom_scenarios::late_member(test))
    }).with_late_member(),
    Scenario::custom("wiped", "delete a node's data: it must exit without casting a vote", (&[("wipe", 2), ("kill", 1)], 15), |test| {
        Box::pin(custom_scenarios::wipe_data_dir(test))
    }),
    Scenario::custom("swapped", "start a node on another node's data: it must exit", (&[("swap", 2)], 15), |test| {
        Box::pin(custom_scenarios::swap_data_dirs(test))
    }),
    Scenario::custom("shared-directory", "start a second process on a data directory that is in use: it must exit", (&[("shared_directory", 3)], 12), |test| {
        Box::pin(custom_scenarios::share_data_dir(test))
    }),
    Scenario::custom("rolled-back", "replace a node's data with an older copy: it must be quarantined", (&[("roll_back", 2), ("kill", 1)], 25), |test| {
        Box::pin(custom_scenarios::roll_back_data_dir(test))
    }),
    Scenario::custom("torn-and-flipped", "damage a node's files: it must recover from a torn log, and detect a flipped byte", (&[("damage_torn", 1), ("damage_flipped", 2)], 12), |test| {
        Box::pin(custom_scenarios::corrupt_files(test))
    }).with_flags(&["--snapshot-after-bytes", "50000"]),
    Scenario::custom("expiry-storm", "let 100,000 leases expire together while others are renewed", (&[("expiry_storm", 1)], 37), |test| {
        Box::pin(custom_scenarios::expiry_storm(test))
    }),
    Scenario::custom("snapshots", "force followers to install snapshots, and kill nodes during the transfer", (&[("kill", 6)], 60), |test| {
        Box::pin(custom_scenarios::catch_up_from_snapshots(test))
    }).with_flags(&["--snapshot-after-bytes", "20000", "--log-kept-entries", "1500"]).with_snapshot_installs(),
    Scenario::custom("slow-watchers", "open watches that are never read: the nodes' memory must stay bounded", (&[("slow_watchers", 1)], 30), |test| {
        Box::pin(custom_scenarios::slow_watchers(test))
    }),
    Scenario::custom("replace-disk", "wipe each voter in turn: it must vote again without an operator", (&[("wipe", 3), ("kill", 1)], 65), |test| {
        Box::pin(custom_scenarios::replace_disks(test))
    }),
    Scenario::custom("grow", "add two voters to three, then kill two of the original nodes", (&[("promote", 1), ("kill", 1)], 12), |test| {
        Box::pin(custom_scenarios::grow(test))
    }).with_three_nodes_and_two_spares(),
    Scenario::custom("shrink", "remove two of five voters, once while the leader fails: they must exit", (&[("remove", 2), ("kill", 1)], 20), |test| {
        Box::pin(custom_scenarios::shrink(test))
    }).with_five_nodes(),
    Scenario::custom("move-all", "restart a follower, the leader, and then all nodes with new peer addresses", (&[("move", 3)], 15), |test| {
        Box::pin(custom_scenarios::move_all(test))
    }),
    Scenario::custom("remove-leader", "remove the leader, which must hand over and exit, and add it again", (&[("remove", 2), ("promote", 2)], 15), |test| {
        Box::pin(custom_scenarios::remove_leader(test))
    }),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_scenario_declares_expected_faults() {
        for scenario in SCENARIOS {
            let injections = scenario.expected_fault_counts();
            assert!(!injections.is_empty(), "{} injects no fault", scenario.name);
            assert!(injections.values().all(|times| *times > 0), "{}", scenario.name);
        }
        let find = |name| SCENARIOS.iter().find(|scenario| scenario.name == name).unwrap();
        assert_eq!(
            find("kill-leader").expected_fault_counts(),
            FaultCounts::from([("kill", 6)])
        );
        assert_eq!(
            find("freeze-quorum").expected_fault_counts(),
            FaultCounts::from([("disk_frozen_quorum", 2)])
        );
        assert!(find("freeze-quorum").required_coverage().majority_lost);
        assert!(find("throttle").required_coverage().leader_hit);
    }
}
