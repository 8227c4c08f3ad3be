//! Injects random faults, alternating between a burst of overlapping faults and a single long fault. Some checkers need
//! the long faults, because they ignore faults that are short or overlap with others.
//!
//! Two of three such cycles run under a background condition. The third keeps the checks that need a fast cluster.
//!
//! Among the faults of a burst, a disk may be rolled back, and names may resolve slowly, wrongly or not at all. An agent
//! and a mirror follow the cluster throughout, and are checked after each cycle.

use std::{io, time::Duration};

use rand::{Rng as _, rngs::StdRng, seq::IndexedRandom as _};
use tokio::time::Instant;

use super::{
    background::{ActiveCondition, check_progress},
    copies,
    custom_scenarios::change_members_randomly,
    fault_kind::{ActiveFault, FaultKind, InjectionResult, Targets},
    names::NameFault,
    network::Mode,
    rollback::Image,
    run_kind::ROUND_LEADER_CHANGES,
    test_run::TestRun,
};
use crate::background::PROGRESS_TIMEOUT;

/// Flags that make nodes take frequent snapshots without purging any log entries during the run.
/// Nodes that advertise names need `--insecure`.
pub(crate) const NODE_FLAGS: &[&str] = &[
    "--snapshot-after-bytes=1000000",
    "--log-kept-entries=90000",
    "--insecure",
];
pub(crate) const MANY_THREADS_FLAGS: &[&str] = &["--threads=8"];
/// The maximum number of simultaneous faults.
const CONCURRENT_FAULTS_MAX: usize = 3;
/// The number of faults per burst. A burst averages three faults and is followed by one long fault, so a quarter of all
/// faults are long.
const FAULTS_PER_BURST: std::ops::RangeInclusive<u32> = 1..=5;
/// The maximum duration of a burst.
const BURST_DURATION_MAX: Duration = Duration::from_secs(18);
const MEMBER_CHANGES_PER_BURST: u32 = 3;
const FAULT_INTERVAL: Duration = Duration::from_secs(4);
/// The duration of a rollback or a fault of names in ms.
const EXTRA_FAULT_MS: std::ops::RangeInclusive<u64> = 1_000..=6_000;
/// The duration of a long fault in ms.
const LONG_FAULT_MS: std::ops::RangeInclusive<u64> = 9_000..=14_000;

/// Injects faults into one cluster for `duration`. The caller is responsible for the cooldown afterwards. If
/// `members` is true, membership changes precede each burst.
pub(crate) async fn run_round(test: &mut TestRun, duration: Duration, members: bool) -> io::Result<()> {
    let until = Instant::now() + duration;
    let mut rng = super::campaign::schedule_rng(test.seed());
    let mut background_rng = super::campaign::schedule_rng(!test.seed());
    let mut extra_rng = super::campaign::schedule_rng(test.seed().rotate_left(32));
    let mut copies = copies::start(test).await?;
    let mut leaders = Vec::from_iter(test.cluster.leader().await);
    for is_slow in [false, true, true].into_iter().cycle() {
        for _ in 0..if members { MEMBER_CHANGES_PER_BURST } else { 0 } {
            change_members_randomly(test, &mut rng).await?;
        }
        let background = is_slow
            .then(|| ActiveCondition::begin(test, &mut background_rng))
            .transpose()?;
        // With `--join`, a node doesn't wait for its own data to return. `change_members_randomly` covers that.
        let extras = Extras::choose(test, &mut extra_rng, !members).await?;
        let burst_end = until.min(Instant::now() + BURST_DURATION_MAX);
        inject_burst(test, &mut rng, extras, &mut extra_rng, burst_end).await?;
        check_progress(test).await;
        test.wait(FAULT_INTERVAL).await;
        let has_time_left = Instant::now() + Duration::from_millis(*LONG_FAULT_MS.start()) <= until;
        if has_time_left {
            let names = [Some(NameFault::Slow), Some(NameFault::Failing), None, None, None];
            let names = *names.choose(&mut extra_rng).expect("never empty");
            inject_long_fault(test, &mut rng, names).await?;
        }
        background.map(|background| background.end(test)).transpose()?;
        copies::check(test, &mut copies).await;
        leaders.extend(test.cluster.leader().await);
        if !has_time_left {
            break;
        }
        test.wait(FAULT_INTERVAL).await;
    }
    // Slow disks leave time for few faults, and all of them may miss the leader.
    let leader_changes = leaders.windows(2).filter(|pair| pair[0] != pair[1]).count();
    for _ in leader_changes..ROUND_LEADER_CHANGES {
        test.wait(FAULT_INTERVAL).await;
        replace_leader(test).await?;
    }
    Ok(())
}

/// Kills the leader, and restarts it once its successor has committed an entry.
async fn replace_leader(test: &mut TestRun) -> io::Result<()> {
    let kill = ActiveFault::inject_when_possible(test, FaultKind::Kill(Targets::Leader)).await?;
    let InjectionResult::Injected(kill) = kill else {
        return Ok(());
    };
    test.cluster.wait_for_leader(PROGRESS_TIMEOUT).await;
    check_progress(test).await;
    kill.revert(test).await
}

/// The faults that a burst has beside those of [`choose_fault`], until they have been injected.
struct Extras {
    image: Option<Image>,
    names: Option<NameFault>,
}

impl Extras {
    async fn choose(test: &mut TestRun, rng: &mut StdRng, may_roll_back: bool) -> io::Result<Self> {
        let leader = test.cluster.leader().await;
        let mut followers = test.cluster.all_nodes();
        followers.retain(|node| Some(*node) != leader);
        let image = match followers.choose(rng).filter(|_| may_roll_back) {
            Some(node) => Image::take(test, *node).await?,
            None => None,
        };
        let names = [
            NameFault::Slow,
            NameFault::Failing,
            NameFault::Swapped,
            NameFault::Swapped,
        ];
        let names = names.choose(rng).copied().filter(|_| rng.random_ratio(2, 3));
        Ok(Self { image, names })
    }

    /// May inject one of the faults.
    async fn inject(&mut self, test: &mut TestRun, rng: &mut StdRng) -> io::Result<Option<ActiveFault>> {
        if let Some(image) = self.image.filter(|_| rng.random_bool(0.7))
            && image.has_witness(test).await
        {
            self.image = None;
            test.reserved_nodes.insert(image.node);
            return image.roll_back(test).await;
        }
        match self.names.take_if(|_| rng.random_bool(0.3)) {
            Some(fault) => try_inject(test, FaultKind::Names(fault)).await,
            None => Ok(None),
        }
    }
}

async fn inject_burst(
    test: &mut TestRun,
    rng: &mut StdRng,
    mut extras: Extras,
    extra_rng: &mut StdRng,
    until: Instant,
) -> io::Result<()> {
    let mut active: Vec<(Instant, ActiveFault)> = Vec::new();
    let mut remaining = rng.random_range(FAULTS_PER_BURST);
    while Instant::now() < until && (remaining > 0 || !active.is_empty()) {
        let (expired, ongoing): (Vec<_>, Vec<_>) = active.into_iter().partition(|(end, _)| *end <= Instant::now());
        active = ongoing;
        for (_, fault) in expired {
            revert(test, fault).await?;
        }
        if remaining > 0 && active.len() < CONCURRENT_FAULTS_MAX && rng.random_bool(0.7) {
            let (fault, max_ms) = choose_fault(rng, test.cluster.all_nodes().len());
            let excluded = active.iter().any(|(_, active)| active.conflicts_with(fault));
            if !excluded && let Some(injected) = try_inject(test, fault).await? {
                if fault.is_exclusive() {
                    test.reserved_nodes.extend(injected.nodes());
                }
                let hold = Duration::from_millis(rng.random_range(100..=max_ms));
                active.push((Instant::now() + hold, injected));
                remaining -= 1;
            }
        }
        test.wait(Duration::from_millis(rng.random_range(100..1_500))).await;
        if let Some(injected) = extras.inject(test, extra_rng).await? {
            let hold = Duration::from_millis(extra_rng.random_range(EXTRA_FAULT_MS));
            active.push((Instant::now() + hold, injected));
        }
    }
    for (_, fault) in active {
        revert(test, fault).await?;
    }
    Ok(())
}

/// Tries to inject a fault. An unsupported fault is counted as skipped. A fault that has no target right now is
/// silently dropped, because the burst will soon pick another.
async fn try_inject(test: &mut TestRun, fault: FaultKind) -> io::Result<Option<ActiveFault>> {
    match ActiveFault::inject(test, fault).await? {
        InjectionResult::Injected(active) => Ok(Some(active)),
        InjectionResult::NoTarget => Ok(None),
        InjectionResult::Unsupported(reason) => {
            test.results.record_unsupported(fault.name(), 1, &reason);
            Ok(None)
        }
    }
}

/// Injects a single long fault, with no other faults active except for a background condition and `names`. Running nodes
/// know each other's addresses, so the cluster must make progress all the same.
async fn inject_long_fault(test: &mut TestRun, rng: &mut StdRng, names: Option<NameFault>) -> io::Result<()> {
    let fault = choose_long_fault(rng, test.cluster.all_nodes().len());
    let hold = Duration::from_millis(rng.random_range(LONG_FAULT_MS));
    match ActiveFault::inject_when_possible(test, fault).await? {
        InjectionResult::Injected(active) => {
            let until = Instant::now() + hold;
            let names = match names {
                Some(fault) => try_inject(test, FaultKind::Names(fault)).await?,
                None => None,
            };
            check_progress(test).await;
            test.wait(until.saturating_duration_since(Instant::now())).await;
            if let Some(names) = names {
                names.revert(test).await?;
            }
            active.revert(test).await
        }
        InjectionResult::NoTarget => {
            test.results.record_skipped(fault.name(), "no suitable target node");
            Ok(())
        }
        InjectionResult::Unsupported(reason) => {
            test.results.record_unsupported(fault.name(), 1, &reason);
            Ok(())
        }
    }
}

async fn revert(test: &mut TestRun, fault: ActiveFault) -> io::Result<()> {
    let nodes = fault.nodes().to_vec();
    let is_exclusive = fault.fault_kind().is_exclusive();
    fault.revert(test).await?;
    if is_exclusive {
        test.reserved_nodes.retain(|node| !nodes.contains(node));
    }
    Ok(())
}

/// Returns a random fault and its maximum duration in ms.
#[rustfmt::skip] // one row per fault; the width of each range is its probability in percent
fn choose_fault(rng: &mut StdRng, nodes: usize) -> (FaultKind, u64) {
    let targets = choose_targets(rng, nodes);
    let single = if rng.random_bool(0.5) { Targets::Leader } else { Targets::Follower };
    let full = [Targets::Leader, Targets::Follower, Targets::Followers, Targets::All][rng.random_range(0..4)];
    let mode = [Mode::Held, Mode::Dropped, Mode::Cut][rng.random_range(0..3)];
    let coin_flip = rng.random_bool(0.5);
    let interval_ms = rng.random_range(100..800);
    match rng.random_range(0..100) {
        0..14 => (FaultKind::Kill(targets), 3_000),
        14..18 => (FaultKind::Kill(Targets::All), 1_000),
        18..21 => (FaultKind::Stop(single), 1_500),
        21..31 => (FaultKind::Pause(targets), 6_000),
        31..33 => (FaultKind::Pause(Targets::All), 6_000),
        33..47 => (FaultKind::Isolate { targets, mode, clients: rng.random_bool(0.3) }, 7_000),
        47..55 => (FaultKind::OneWay { targets: single, outgoing: coin_flip, mode }, 7_000),
        55..59 => (FaultKind::Bridge, 7_000),
        59..62 => (FaultKind::Ring, 7_000),
        62..64 => (FaultKind::Flap(single), 6_000),
        64..66 => (FaultKind::Stragglers(Targets::Leader), 4_000),
        66..68 => (FaultKind::Delay { delay_ms: rng.random_range(1..80), jitter_ms: rng.random_range(0..100) }, 8_000),
        68..70 => (FaultKind::DelayConnections { peers: coin_flip }, 8_000),
        70..73 => (FaultKind::Throttle { targets: single, bytes_per_s: rng.random_range(10_000..200_000) }, 6_000),
        73..77 => (FaultKind::ResetConnections { interval_ms, peers: true }, 6_000),
        77..81 => (FaultKind::ResetConnections { interval_ms, peers: false }, 6_000),
        81..83 => (FaultKind::ClientBlackhole { outgoing: coin_flip }, 3_000),
        83..87 => (FaultKind::FreezeDisk(single), 5_000),
        87..89 => (FaultKind::SlowSync { targets: single, delay_ms: rng.random_range(50..600) }, 5_000),
        89..91 => (FaultKind::SyncError(single), 2_000),
        91..95 => (FaultKind::PowerCut(targets), 1_500),
        95 => (FaultKind::PowerCut(Targets::All), 500),
        96..98 => (FaultKind::DiskFull { targets: full, leave_mib: if coin_flip { 0 } else { 64 } }, 4_000),
        98 => {
            (if rng.random_bool(0.5) { FaultKind::FileLimit(single) } else { FaultKind::BlockOutput(targets) }, 4_000)
        }
        _ => (FaultKind::ClockJump { targets, hours: if coin_flip { 24 } else { -24 } }, 4_000),
    }
}

/// Picks a long fault. Only kills, pauses and partitions are used, because the checkers need to know exactly which
/// nodes are unavailable.
fn choose_long_fault(rng: &mut StdRng, nodes: usize) -> FaultKind {
    let minority = nodes.div_ceil(2) - 1;
    let targets = match rng.random_range(0..8) {
        0..3 => Targets::Leader,
        3..5 => Targets::Follower,
        5 => Targets::WithLeader(minority),
        _ => Targets::Quorum,
    };
    let mode = [Mode::Held, Mode::Dropped, Mode::Cut][rng.random_range(0..3)];
    match rng.random_range(0..10) {
        0..3 => FaultKind::Kill(targets),
        3..6 => FaultKind::Pause(targets),
        _ => FaultKind::Isolate {
            // Isolating a quorum creates the same partition as isolating the remaining minority.
            targets: if targets == Targets::Quorum {
                Targets::Any(minority)
            } else {
                targets
            },
            mode,
            clients: rng.random_bool(0.2),
        },
    }
}

fn choose_targets(rng: &mut StdRng, nodes: usize) -> Targets {
    let minority = nodes.div_ceil(2) - 1;
    match rng.random_range(0..10) {
        0..4 => Targets::Leader,
        4..6 => Targets::Follower,
        6..8 => Targets::Any(rng.random_range(1..=minority)),
        8 => Targets::WithLeader(minority),
        _ => Targets::Any(rng.random_range(1..=nodes)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn about_one_fault_in_four_is_long() {
        let mut rng = super::super::campaign::schedule_rng(7);
        let bursts = 1_000;
        let short: u32 = (0..bursts).map(|_| rng.random_range(FAULTS_PER_BURST)).sum();
        assert!((2_800..3_200).contains(&short), "{short}");
    }

    #[test]
    fn long_faults_are_kills_pauses_or_partitions() {
        let mut rng = super::super::campaign::schedule_rng(7);
        let mut kinds: Vec<_> = (0..200).map(|_| choose_long_fault(&mut rng, 5).name()).collect();
        kinds.sort_unstable();
        kinds.dedup();
        assert_eq!(kinds, ["kill", "partition", "pause"]);
    }
}
