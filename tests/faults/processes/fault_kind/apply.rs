//! Injects and reverts the faults.

use std::{io, time::Duration};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::{FaultKind, LinkChange, peer_links};
use crate::{
    processes::{
        disk::Ballast,
        network::{Flow, LinkEnd, Links, Mode},
        rollback::image_dir,
        test_run::TestRun,
    },
    stragglers::{self, StragglerFault},
};

/// The file descriptor limit to restore after a fault.
const DEFAULT_FILE_LIMIT: u64 = 1_024;
/// The average interval at which a flapping link changes its state.
const FLAP_INTERVAL: Duration = Duration::from_millis(200);

/// The fraction of connections to delay in each round, expressed as 1 in N. Each direction counts as a separate
/// connection.
const DELAYED_CONNECTIONS_ONE_IN: usize = 8;
/// The range of connection delays. Some exceed the 2.5 s after which a node abandons a silent connection, so the data
/// arrives after its sender has given up.
const CONNECTION_DELAY: std::ops::Range<Duration> = Duration::from_millis(300)..Duration::from_millis(3_500);
const PAUSE_BETWEEN_DELAYS: Duration = Duration::from_millis(100);
/// The disk space consumed per `FILL_INTERVAL`. At 80 MiB/s, the largest disk fills up in 6 s.
const FILL_STEP_MIB: usize = 16;
const FILL_INTERVAL: Duration = Duration::from_millis(200);
/// An upper bound on the time to fill all disks, even on a busy machine.
pub(super) const FILL_TIME_MAX: Duration = Duration::from_secs(9);

/// Returns true if the error means that this machine can't inject the fault.
pub(super) fn is_unsupported(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::Unsupported | io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied
    )
}

/// The background task that drives an active fault, if it needs one.
type FaultTask = Option<AbortOnDropHandle<()>>;

/// Injects a fault into the given nodes. The caller must already have applied `link_changes` to the network.
///
/// If this machine doesn't support the fault, returns an error that matches [`is_unsupported`].
pub(super) fn inject(
    test: &mut TestRun,
    fault: FaultKind,
    nodes: &[usize],
    link_changes: &[LinkChange],
) -> io::Result<FaultTask> {
    let links = test.cluster.network.links().clone();
    let rng = StdRng::from_rng(&mut test.rng);
    match fault {
        FaultKind::Flap(_) => return Ok(Some(spawn(flap_links(links, link_changes.to_vec(), rng)))),
        FaultKind::DelayConnections { peers } => return Ok(Some(spawn(delay_connections(links, peers, rng)))),
        FaultKind::Stragglers(_) => {
            let others = test
                .cluster
                .all_nodes()
                .into_iter()
                .filter(|node| !nodes.contains(node));
            let others = others.map(LinkEnd::Node).collect();
            return Ok(Some(spawn(delay_and_release_traffic(
                links,
                LinkEnd::Node(nodes[0]),
                others,
                rng,
            ))));
        }
        FaultKind::ResetConnections { interval_ms, .. } => {
            let targets = link_changes.iter().map(|(link, _)| *link).collect();
            let interval = Duration::from_millis(interval_ms);
            return Ok(Some(spawn(reset_connections(links, targets, interval, rng))));
        }
        FaultKind::GradualDiskFill(_) => {
            let disks = nodes.iter().map(|node| test.cluster.servers[*node].disk.ballast());
            let disks = disks.collect::<io::Result<Vec<_>>>()?;
            return Ok(Some(spawn(fill_disks_gradually(disks))));
        }
        _ => {}
    }
    let cluster = &mut test.cluster;
    match fault {
        FaultKind::Kill(_) => cluster.kill(nodes),
        FaultKind::RollBack(_) => {
            cluster.kill(nodes);
            for &node in nodes {
                cluster.servers[node].is_rolled_back = true;
                cluster.start_on(node, &image_dir(&cluster.servers[node]))?;
            }
        }
        FaultKind::Names(fault) => {
            cluster.resolver.set_fault(Some(fault))?;
            // Only a new connection needs a name.
            peer_links(cluster.servers.len()).for_each(|link| links.change(link, |flow| flow.resets += 1));
        }
        FaultKind::PowerCut(_) => {
            if let Some(node) = nodes.iter().find(|node| !cluster.servers[**node].disk.is_image()) {
                let name = &cluster.servers[*node].name;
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
        FaultKind::FreezeDisk(_) => {
            server.disk.freeze()?;
            // A node exits if its disk is blocked for 10 s.
            server.may_exit = true;
        }
        FaultKind::SlowSync { delay_ms, .. } => {
            server.inject_fsync_faults(&format!("delay_enter={}", delay_ms * 1_000))?;
        }
        FaultKind::SyncError(_) => {
            server.inject_fsync_faults("error=EIO")?;
            server.may_exit = true;
        }
        FaultKind::DiskFull { leave_mib, .. } => {
            if leave_mib == 0 {
                server.free_preallocated_space()?;
            }
            server.disk.fill(leave_mib << 20)?;
        }
        FaultKind::BlockOutput(_) => server.set_output_blocked(true)?,
        FaultKind::ClockJump { hours, .. } => {
            if test.cluster.launch_options.libfaketime.is_none() {
                return Err(io::Error::new(
                    io::ErrorKind::Unsupported,
                    "the nodes run without libfaketime",
                ));
            }
            server.set_clock_offset(&format!("{hours:+}h"))?;
        }
        FaultKind::FileLimit(_) => server.set_file_limit(server.open_fd_count())?,
        _ => {}
    }
    Ok(())
}

/// Reverts [`inject`], even if it failed halfway. Killed nodes aren't restarted.
pub(super) fn revert(test: &mut TestRun, fault: FaultKind, nodes: &[usize]) -> io::Result<()> {
    if let FaultKind::Names(_) = fault {
        test.cluster.resolver.set_fault(None)?;
    }
    for &node in nodes {
        let server = &mut test.cluster.servers[node];
        match fault {
            FaultKind::Pause(_) => server.resume(),
            FaultKind::RollBack(_) => {
                server.kill();
                server.is_rolled_back = false;
            }
            FaultKind::FreezeDisk(_) => server.disk.thaw()?,
            FaultKind::SlowSync { .. } | FaultKind::SyncError(_) => server.detach_strace(),
            FaultKind::DiskFull { .. } | FaultKind::GradualDiskFill(_) => server.disk.remove_ballast()?,
            // This fails only if the node's output isn't a pipe, in which case there is nothing to revert.
            FaultKind::BlockOutput(_) => drop(server.set_output_blocked(false)),
            FaultKind::ClockJump { .. } if test.cluster.launch_options.libfaketime.is_some() => {
                server.set_clock_offset("+0")?;
            }
            FaultKind::FileLimit(_) if server.is_running() => server.set_file_limit(DEFAULT_FILE_LIMIT)?,
            _ => {}
        }
    }
    Ok(())
}

fn spawn(task: impl Future<Output = ()> + Send + 'static) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(task))
}

async fn flap_links(links: Links, link_changes: Vec<LinkChange>, mut rng: StdRng) {
    loop {
        for (link, _) in &link_changes {
            links.change(*link, |flow| flow.mode = Mode::Held);
        }
        tokio::time::sleep(jittered(FLAP_INTERVAL, &mut rng)).await;
        for (link, _) in &link_changes {
            links.change(*link, |flow| flow.mode = Mode::Open);
        }
        tokio::time::sleep(jittered(FLAP_INTERVAL, &mut rng)).await;
    }
}

async fn delay_connections(links: Links, peers: bool, mut rng: StdRng) {
    loop {
        let between_peers = |from: &LinkEnd, to: &LinkEnd| matches!((from, to), (LinkEnd::Node(_), LinkEnd::Node(_)));
        let mut halves = links.half_connections(|from, to| between_peers(from, to) == peers);
        halves.shuffle(&mut rng);
        let count = halves.len().div_ceil(DELAYED_CONNECTIONS_ONE_IN);
        let delayed: Vec<_> = halves
            .drain(..count)
            .map(|half| links.override_flow(half, Flow::held_with_paced_release()))
            .collect();
        tokio::time::sleep(rng.random_range(CONNECTION_DELAY)).await;
        drop(delayed);
        tokio::time::sleep(jittered(PAUSE_BETWEEN_DELAYS, &mut rng)).await;
    }
}

/// Fills the disks gradually. Stops once all are full, so that the nodes can reuse any space they free later.
async fn fill_disks_gradually(disks: Vec<Ballast>) {
    let free = |disk: &Ballast| disk.free_bytes().unwrap_or(0);
    let before: Vec<u64> = disks.iter().map(free).collect();
    for mib in (0..).step_by(FILL_STEP_MIB) {
        let remaining: Vec<u64> = before.iter().map(|free| free.saturating_sub(mib << 20)).collect();
        for (disk, remaining) in disks.iter().zip(&remaining) {
            // This races with the node's own writes and may fail. The next iteration catches up.
            let _filled = tokio::task::block_in_place(|| disk.fill(*remaining));
        }
        if remaining.iter().all(|remaining| *remaining == 0) {
            return;
        }
        tokio::time::sleep(FILL_INTERVAL).await;
    }
}

/// Holds back the traffic between `node` and `others`, and later releases it in stages. See [`StragglerFault`].
async fn delay_and_release_traffic(links: Links, node: LinkEnd, others: Vec<LinkEnd>, mut rng: StdRng) {
    let started_at = Instant::now();
    let mut stragglers = StragglerFault::begin(&links, &node, &others, &mut rng);
    while let Some(at) = stragglers.next_step_at() {
        tokio::time::sleep_until(started_at + at).await;
        stragglers.advance(started_at.elapsed());
    }
    tokio::time::sleep_until(started_at + stragglers::DURATION).await;
}

async fn reset_connections(links: Links, targets: Vec<(LinkEnd, LinkEnd)>, interval: Duration, mut rng: StdRng) {
    loop {
        for link in &targets {
            links.change(*link, |flow| flow.resets += 1);
        }
        tokio::time::sleep(jittered(interval, &mut rng)).await;
    }
}

/// Returns a random duration between 50 % and 150 % of `duration`.
fn jittered(duration: Duration, rng: &mut StdRng) -> Duration {
    duration.mul_f64(rng.random_range(0.5..1.5))
}
