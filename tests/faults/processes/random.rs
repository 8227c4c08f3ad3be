//! Injects random faults. Bursts of overlapping faults, up to three at a time, alternate with single faults that last
//! longer. Some checks need the latter: they can judge a fault only if it lasts and no other one interferes.

use std::{io, time::Duration};

use rand::{Rng as _, rngs::StdRng};
use tokio::time::Instant;

use super::{
    fault_kind::{ActiveFault, FaultKind, InjectionResult, Targets},
    network::Pass,
    test_run::TestRun,
};

/// Options that make nodes take frequent snapshots, but keep more of the log than they write in a round.
pub(crate) const FLAGS: &[&str] = &["--snapshot-after-bytes", "1000000", "--log-kept-entries", "90000"];
/// The maximum number of simultaneous faults.
const AT_ONCE_MAX: usize = 3;
/// The number of faults in a burst. It is three on average, so one fault in four is long.
const IN_BURST: std::ops::RangeInclusive<u32> = 1..=5;
/// The maximum duration of a burst.
const BURST: Duration = Duration::from_secs(18);
const REST: Duration = Duration::from_secs(4);
/// The duration of a long fault in ms.
const LONG_MS: std::ops::RangeInclusive<u64> = 9_000..=14_000;

/// Injects faults into one cluster for the given time. The caller provides the time without faults that follows.
pub(crate) async fn round(test: &mut TestRun, span: Duration) -> io::Result<()> {
    let until = Instant::now() + span;
    let mut chance = super::campaign::chance(test.seed());
    loop {
        burst(test, &mut chance, until.min(Instant::now() + BURST)).await?;
        test.wait(REST).await;
        // There is no time left for another long fault.
        if Instant::now() + Duration::from_millis(*LONG_MS.start()) > until {
            return Ok(());
        }
        long(test, &mut chance).await?;
        test.wait(REST).await;
    }
}

async fn burst(test: &mut TestRun, chance: &mut StdRng, until: Instant) -> io::Result<()> {
    let mut held: Vec<(Instant, ActiveFault)> = Vec::new();
    let mut left = chance.random_range(IN_BURST);
    while Instant::now() < until && (left > 0 || !held.is_empty()) {
        let (over, on): (Vec<_>, Vec<_>) = held.into_iter().partition(|(end, _)| *end <= Instant::now());
        held = on;
        for (_, fault) in over {
            revert(test, fault).await?;
        }
        if left > 0 && held.len() < AT_ONCE_MAX && chance.random_bool(0.7) {
            let (fault, longest_ms) = choose(chance, test.cluster.servers.len());
            let excluded = held.iter().any(|(_, held)| held.excludes(fault));
            if !excluded && let Some(begun) = begin(test, fault).await? {
                if fault.excludes_others() {
                    test.busy.extend(begun.nodes());
                }
                let hold = Duration::from_millis(chance.random_range(100..=longest_ms));
                held.push((Instant::now() + hold, begun));
                left -= 1;
            }
        }
        test.wait(Duration::from_millis(chance.random_range(100..1_500))).await;
    }
    for (_, fault) in held {
        revert(test, fault).await?;
    }
    Ok(())
}

/// Injects a fault if that is possible now. If this machine can't inject it, it counts as skipped. If only a suitable
/// node is missing at the moment, it doesn't, because another fault follows soon.
async fn begin(test: &mut TestRun, fault: FaultKind) -> io::Result<Option<ActiveFault>> {
    match ActiveFault::inject(test, fault).await? {
        InjectionResult::ActiveFault(held) => Ok(Some(held)),
        InjectionResult::NoTarget => Ok(None),
        InjectionResult::Unsupported(why) => {
            test.findings.count_unsupported(fault.kind(), 1, &why);
            Ok(None)
        }
    }
}

/// Injects one long fault while there is no other.
async fn long(test: &mut TestRun, chance: &mut StdRng) -> io::Result<()> {
    let fault = choose_long(chance, test.cluster.servers.len());
    let hold = Duration::from_millis(chance.random_range(LONG_MS));
    match ActiveFault::inject_when_possible(test, fault).await? {
        InjectionResult::ActiveFault(held) => {
            test.wait(hold).await;
            held.revert(test).await
        }
        InjectionResult::NoTarget => {
            test.findings.count_missed(fault.kind(), "there was no suitable node");
            Ok(())
        }
        InjectionResult::Unsupported(why) => {
            test.findings.count_unsupported(fault.kind(), 1, &why);
            Ok(())
        }
    }
}

async fn revert(test: &mut TestRun, fault: ActiveFault) -> io::Result<()> {
    let nodes = fault.nodes().to_vec();
    let held_nodes = fault.fault_kind().excludes_others();
    fault.revert(test).await?;
    if held_nodes {
        test.busy.retain(|node| !nodes.contains(node));
    }
    Ok(())
}

/// Returns a random fault and its maximum duration in ms.
#[rustfmt::skip] // a table: of every hundred, so many of each
fn choose(chance: &mut StdRng, nodes: usize) -> (FaultKind, u64) {
    let targets = choose_targets(chance, nodes);
    let one = if chance.random_bool(0.5) { Targets::Leader } else { Targets::Follower };
    let full = [Targets::Leader, Targets::Follower, Targets::Followers, Targets::All][chance.random_range(0..4)];
    let pass = [Pass::Held, Pass::Dropped, Pass::Cut][chance.random_range(0..3)];
    let either = chance.random_bool(0.5);
    let often_ms = chance.random_range(100..800);
    match chance.random_range(0..100) {
        0..14 => (FaultKind::Kill(targets), 3_000),
        14..18 => (FaultKind::Kill(Targets::All), 1_000),
        18..21 => (FaultKind::Stop(one), 1_500),
        21..31 => (FaultKind::Pause(targets), 6_000),
        31..33 => (FaultKind::Pause(Targets::All), 6_000),
        33..47 => (FaultKind::Isolate { whom: targets, pass, clients: chance.random_bool(0.3) }, 7_000),
        47..55 => (FaultKind::OneWay { whom: one, outward: either, pass }, 7_000),
        55..59 => (FaultKind::Bridge, 7_000),
        59..62 => (FaultKind::Ring, 7_000),
        62..64 => (FaultKind::Flap(one), 6_000),
        64..66 => (FaultKind::Stragglers(Targets::Leader), 4_000),
        66..68 => (FaultKind::Delay { delay_ms: chance.random_range(1..80), jitter_ms: chance.random_range(0..100) }, 8_000),
        68..70 => (FaultKind::DelayConnections { peers: either }, 8_000),
        70..73 => (FaultKind::Throttle { whom: one, bytes_per_s: chance.random_range(10_000..200_000) }, 6_000),
        73..77 => (FaultKind::Resets { every_ms: often_ms, peers: true }, 6_000),
        77..81 => (FaultKind::Resets { every_ms: often_ms, peers: false }, 6_000),
        81..83 => (FaultKind::DeafClients { outward: either }, 3_000),
        83..87 => (FaultKind::Freeze(one), 5_000),
        87..89 => (FaultKind::SlowSync { whom: one, delay_ms: chance.random_range(50..600) }, 5_000),
        89..91 => (FaultKind::SyncError(one), 2_000),
        91..95 => (FaultKind::PowerCut(targets), 1_500),
        95 => (FaultKind::PowerCut(Targets::All), 500),
        96..98 => (FaultKind::Full { whom: full, leave_mib: if either { 0 } else { 64 } }, 4_000),
        98 => (if chance.random_bool(0.5) { FaultKind::Files(one) } else { FaultKind::Unread(targets) }, 4_000),
        _ => (FaultKind::Clock { whom: targets, hours: if either { 24 } else { -24 } }, 4_000),
    }
}

/// Returns a random fault with a clear effect while it lasts: it removes certain nodes from the cluster, and no others.
fn choose_long(chance: &mut StdRng, nodes: usize) -> FaultKind {
    let minority = nodes.div_ceil(2) - 1;
    let some = match chance.random_range(0..8) {
        0..3 => Targets::Leader,
        3..5 => Targets::Follower,
        5 => Targets::WithLeader(minority),
        _ => Targets::Quorum,
    };
    let pass = [Pass::Held, Pass::Dropped, Pass::Cut][chance.random_range(0..3)];
    match chance.random_range(0..10) {
        0..3 => FaultKind::Kill(some),
        3..6 => FaultKind::Pause(some),
        _ => FaultKind::Isolate {
            // A partition always leaves one side without a majority, so isolating a minority is enough.
            whom: if some == Targets::Quorum {
                Targets::Any(minority)
            } else {
                some
            },
            pass,
            clients: chance.random_bool(0.2),
        },
    }
}

fn choose_targets(chance: &mut StdRng, nodes: usize) -> Targets {
    let minority = nodes.div_ceil(2) - 1;
    match chance.random_range(0..10) {
        0..4 => Targets::Leader,
        4..6 => Targets::Follower,
        6..8 => Targets::Any(chance.random_range(1..=minority)),
        8 => Targets::WithLeader(minority),
        _ => Targets::Any(chance.random_range(1..=nodes)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn about_one_fault_in_four_is_long() {
        let mut chance = super::super::campaign::chance(7);
        let bursts = 1_000;
        let short: u32 = (0..bursts).map(|_| chance.random_range(IN_BURST)).sum();
        assert!((2_800..3_200).contains(&short), "{short}");
    }

    #[test]
    fn long_faults_hit_nodes_or_links() {
        let mut chance = super::super::campaign::chance(7);
        let mut kinds: Vec<_> = (0..200).map(|_| choose_long(&mut chance, 5).kind()).collect();
        kinds.sort_unstable();
        kinds.dedup();
        assert_eq!(kinds, ["kill", "partition", "pause"]);
    }
}
