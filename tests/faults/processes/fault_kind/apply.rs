//! Injects and reverts the faults.

use std::{io, time::Duration};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::{ChangedLink, FaultKind};
use crate::{
    processes::{
        disk::Ballast,
        network::{End, Flow, Links, Pass},
        test_run::TestRun,
    },
    stragglers::{self, Stragglers},
};

/// The usual file descriptor limit.
const FILES_USUAL: u64 = 1_024;
/// The average interval at which a flapping link changes its state.
const FLAP_EVERY: Duration = Duration::from_millis(200);

/// The ratio of all directions of connections to those that are delayed at the same time.
const DELAYED_ONE_OF: usize = 8;
/// The duration of such a delay. A node gives up on a connection after 2.5 s of silence, but data that it had sent may
/// still arrive.
const LATE: std::ops::Range<Duration> = Duration::from_millis(300)..Duration::from_millis(3_500);
const BETWEEN_DELAYS: Duration = Duration::from_millis(100);
/// The speed at which disks fill up: 80 MiB per second, so the largest one takes 6 s.
const FILL_STEP_MIB: usize = 16;
const FILL_EVERY: Duration = Duration::from_millis(200);
/// The time within which all disks are full, even on a busy machine.
pub(super) const FILLED_WITHIN: Duration = Duration::from_secs(9);

/// Returns whether the error means that this machine can't inject the fault.
pub(super) fn is_unsupported(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::Unsupported | io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied
    )
}

/// The task that a fault may need while it is active.
type FaultTask = Option<AbortOnDropHandle<()>>;

/// Injects a fault into the given nodes. The changes to links, `shaped`, must have been made already.
///
/// If this machine can't inject the fault, [`is_unsupported`] is true for the error.
pub(super) fn inject(
    test: &mut TestRun,
    fault: FaultKind,
    nodes: &[usize],
    shaped: &[ChangedLink],
) -> io::Result<FaultTask> {
    let links = test.cluster.network.links().clone();
    let chance = StdRng::from_rng(&mut test.chance);
    match fault {
        FaultKind::Flap(_) => return Ok(Some(spawn(flap(links, shaped.to_vec(), chance)))),
        FaultKind::DelayConnections { peers } => return Ok(Some(spawn(delay_connections(links, peers, chance)))),
        FaultKind::Stragglers(_) => {
            let others = test.cluster.all().into_iter().filter(|node| !nodes.contains(node));
            let others = others.map(End::Node).collect();
            return Ok(Some(spawn(deliver_stragglers(
                links,
                End::Node(nodes[0]),
                others,
                chance,
            ))));
        }
        FaultKind::Resets { every_ms, .. } => {
            let touched = shaped.iter().map(|(link, _)| *link).collect();
            let every = Duration::from_millis(every_ms);
            return Ok(Some(spawn(reset(links, touched, every, chance))));
        }
        FaultKind::FillUp(_) => {
            let disks = nodes.iter().map(|node| test.cluster.servers[*node].disk.ballast());
            let disks = disks.collect::<io::Result<Vec<_>>>()?;
            return Ok(Some(spawn(fill_up(disks))));
        }
        _ => {}
    }
    let cluster = &mut test.cluster;
    match fault {
        FaultKind::Kill(_) => cluster.kill(nodes),
        FaultKind::PowerCut(_) => {
            if let Some(without) = nodes.iter().find(|node| !cluster.servers[**node].disk.is_image()) {
                let name = &cluster.servers[*without].name;
                let unsupported = format!("{name} has no disk image");
                return Err(io::Error::new(io::ErrorKind::Unsupported, unsupported));
            }
            cluster.kill(nodes);
            for &node in nodes {
                cluster.servers[node].disk.cut_power()?;
            }
        }
        FaultKind::Stop(_) => {
            for &node in nodes {
                test.stop_node(node);
            }
        }
        _ => {
            for &node in nodes {
                inject_into_node(test, fault, node)?;
            }
        }
    }
    Ok(None)
}

fn inject_into_node(test: &mut TestRun, fault: FaultKind, node: usize) -> io::Result<()> {
    let server = &mut test.cluster.servers[node];
    match fault {
        FaultKind::Pause(_) => server.pause(),
        FaultKind::Freeze(_) => {
            server.disk.freeze()?;
            // A node exits if its disk is blocked for 10 s.
            server.may_exit = true;
        }
        FaultKind::SlowSync { delay_ms, .. } => server.trace_syncs(&format!("delay_enter={}", delay_ms * 1_000))?,
        FaultKind::SyncError(_) => {
            server.trace_syncs("error=EIO")?;
            server.may_exit = true;
        }
        FaultKind::Full { leave_mib, .. } => {
            if leave_mib == 0 {
                server.free_preallocated_space()?;
            }
            server.disk.fill(leave_mib << 20)?;
        }
        FaultKind::Unread(_) => server.set_unread(true)?,
        FaultKind::Clock { hours, .. } => {
            if test.cluster.launch.fake_clock.is_none() {
                return Err(io::Error::new(
                    io::ErrorKind::Unsupported,
                    "the nodes run without libfaketime",
                ));
            }
            server.set_clock(&format!("{hours:+}h"))?;
        }
        FaultKind::Files(_) => server.limit_files(server.open_files())?,
        _ => {}
    }
    Ok(())
}

/// Reverts [`inject`], even if it failed halfway. Killed nodes aren't restarted.
pub(super) fn revert(test: &mut TestRun, fault: FaultKind, nodes: &[usize]) -> io::Result<()> {
    for &node in nodes {
        let server = &mut test.cluster.servers[node];
        match fault {
            FaultKind::Pause(_) => server.resume(),
            FaultKind::Freeze(_) => server.disk.thaw()?,
            FaultKind::SlowSync { .. } | FaultKind::SyncError(_) => server.untrace(),
            FaultKind::Full { .. } | FaultKind::FillUp(_) => server.disk.empty()?,
            // This fails if the output goes to a file, but then the fault wasn't injected either.
            FaultKind::Unread(_) => drop(server.set_unread(false)),
            FaultKind::Clock { .. } if test.cluster.launch.fake_clock.is_some() => server.set_clock("+0")?,
            FaultKind::Files(_) if server.is_running() => server.limit_files(FILES_USUAL)?,
            _ => {}
        }
    }
    Ok(())
}

fn spawn(task: impl Future<Output = ()> + Send + 'static) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(task))
}

async fn flap(links: Links, shaped: Vec<ChangedLink>, mut chance: StdRng) {
    loop {
        for (link, _) in &shaped {
            links.change(*link, |flow| flow.pass = Pass::Held);
        }
        tokio::time::sleep(about(FLAP_EVERY, &mut chance)).await;
        for (link, _) in &shaped {
            links.change(*link, |flow| flow.pass = Pass::Open);
        }
        tokio::time::sleep(about(FLAP_EVERY, &mut chance)).await;
    }
}

async fn delay_connections(links: Links, peers: bool, mut chance: StdRng) {
    loop {
        let between_peers = |from: &End, to: &End| matches!((from, to), (End::Node(_), End::Node(_)));
        let mut halves = links.half_connections(|from, to| between_peers(from, to) == peers);
        halves.shuffle(&mut chance);
        let some = halves.len().div_ceil(DELAYED_ONE_OF);
        let delayed: Vec<_> = halves
            .drain(..some)
            .map(|half| links.override_flow(half, Flow::held_in_pieces()))
            .collect();
        tokio::time::sleep(chance.random_range(LATE)).await;
        drop(delayed);
        tokio::time::sleep(about(BETWEEN_DELAYS, &mut chance)).await;
    }
}

/// Fills disks step by step. Stops when all are full, so that the nodes can use the space that they free after that.
async fn fill_up(disks: Vec<Ballast>) {
    let free = |disk: &Ballast| disk.free_bytes().unwrap_or(0);
    let before: Vec<u64> = disks.iter().map(free).collect();
    for mib in (0..).step_by(FILL_STEP_MIB) {
        let left: Vec<u64> = before.iter().map(|free| free.saturating_sub(mib << 20)).collect();
        for (disk, left) in disks.iter().zip(&left) {
            // This may fail because the node writes at the same time. The next step makes up for it.
            let _filled = tokio::task::block_in_place(|| disk.fill(*left));
        }
        if left.iter().all(|left| *left == 0) {
            return;
        }
        tokio::time::sleep(FILL_EVERY).await;
    }
}

async fn deliver_stragglers(links: Links, node: End, others: Vec<End>, mut chance: StdRng) {
    let started_at = Instant::now();
    let mut stragglers = Stragglers::begin(&links, &node, &others, &mut chance);
    while let Some(at) = stragglers.next_at() {
        tokio::time::sleep_until(started_at + at).await;
        stragglers.advance(started_at.elapsed());
    }
    tokio::time::sleep_until(started_at + stragglers::DURATION).await;
}

async fn reset(links: Links, touched: Vec<(End, End)>, every: Duration, mut chance: StdRng) {
    loop {
        for link in &touched {
            links.change(*link, |flow| flow.resets += 1);
        }
        tokio::time::sleep(about(every, &mut chance)).await;
    }
}

/// Returns a random duration between 50 % and 150 % of `duration`.
fn about(duration: Duration, chance: &mut StdRng) -> Duration {
    duration.mul_f64(chance.random_range(0.5..1.5))
}
