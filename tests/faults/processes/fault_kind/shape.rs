//! Determines how a fault changes the links between nodes and clients.

use std::time::Duration;

use rand::seq::SliceRandom as _;

use super::FaultKind;
use crate::processes::{
    network::{End, Flow, Mode},
    test_run::TestRun,
};

/// A directed link and its new state.
pub(crate) type ChangedLink = ((End, End), Flow);

/// Returns the link changes for a fault that targets `nodes`.
pub(super) fn links(test: &mut TestRun, fault: FaultKind, nodes: &[usize]) -> Vec<ChangedLink> {
    let size = test.cluster.servers.len();
    let others: Vec<usize> = (0..size).filter(|node| !nodes.contains(node)).collect();
    let clients = test.cluster.clients();
    match fault {
        FaultKind::Isolate {
            mode,
            clients: isolate_clients,
            ..
        } => {
            let peers =
                between(nodes, &others).flat_map(|(a, b)| both_directions(End::Node(a), End::Node(b), &blocked(mode)));
            let clients = to_clients(nodes, if isolate_clients { clients } else { 0 });
            peers
                .chain(clients.flat_map(|(node, client)| both_directions(node, client, &blocked(mode))))
                .collect()
        }
        FaultKind::OneWay { outward, mode, .. } => between(nodes, &others)
            .map(|(a, b)| if outward { (a, b) } else { (b, a) })
            .map(|(from, to)| ((End::Node(from), End::Node(to)), blocked(mode)))
            .collect(),
        FaultKind::Flap(_) | FaultKind::Stragglers(_) => {
            let flapping = Flow {
                flaps: true,
                ..Flow::default()
            };
            between(nodes, &others)
                .flat_map(|(a, b)| both_directions(End::Node(a), End::Node(b), &flapping))
                .collect()
        }
        FaultKind::Throttle { bytes_per_s, .. } => {
            let throttled = Flow {
                bytes_per_s: Some(bytes_per_s),
                ..Flow::default()
            };
            between(nodes, &others)
                .flat_map(|(a, b)| both_directions(End::Node(a), End::Node(b), &throttled))
                .collect()
        }
        FaultKind::Bridge => bridge(test, size),
        FaultKind::Ring => ring(size),
        FaultKind::Delay { delay_ms, jitter_ms } => {
            let flow = Flow {
                delay: Duration::from_millis(delay_ms),
                jitter: Duration::from_millis(jitter_ms),
                ..Flow::default()
            };
            pairs(size).map(|link| (link, flow.clone())).collect()
        }
        FaultKind::Resets { peers: true, .. } => pairs(size).map(|link| (link, Flow::default())).collect(),
        FaultKind::Resets { peers: false, .. } => to_clients(nodes, clients)
            .map(|(node, client)| ((client, node), Flow::default()))
            .collect(),
        FaultKind::ClientBlackhole { outward } => to_clients(nodes, clients)
            .map(|(node, client)| if outward { (client, node) } else { (node, client) })
            .map(|link| (link, blocked(Mode::Dropped)))
            .collect(),
        _ => Vec::new(),
    }
}

/// Separates two halves of the cluster, but lets one node reach both.
fn bridge(test: &mut TestRun, size: usize) -> Vec<ChangedLink> {
    let mut order: Vec<usize> = (0..size).collect();
    order.shuffle(&mut test.rng);
    let half = (size - 1) / 2;
    between(&order[..half], &order[half..size - 1])
        .flat_map(|(a, b)| both_directions(End::Node(a), End::Node(b), &blocked(Mode::Held)))
        .collect()
}

fn ring(size: usize) -> Vec<ChangedLink> {
    let neighbours = |a: usize, b: usize| {
        // A ring of three nodes is fully connected, so remove one link to give the fault an effect.
        let adjacent = b - a == 1 || b - a == size - 1;
        adjacent && (size != 3 || (a, b) != (0, 1))
    };
    (0..size)
        .flat_map(|a| (a + 1..size).map(move |b| (a, b)))
        .filter(|&(a, b)| !neighbours(a, b))
        .flat_map(|(a, b)| both_directions(End::Node(a), End::Node(b), &blocked(Mode::Held)))
        .collect()
}

fn blocked(mode: Mode) -> Flow {
    Flow {
        mode,
        ..Flow::default()
    }
}

fn both_directions(a: End, b: End, flow: &Flow) -> [ChangedLink; 2] {
    [((a, b), flow.clone()), ((b, a), flow.clone())]
}

fn between<'a>(nodes: &'a [usize], others: &'a [usize]) -> impl Iterator<Item = (usize, usize)> + 'a {
    nodes.iter().flat_map(move |&a| others.iter().map(move |&b| (a, b)))
}

fn to_clients(nodes: &[usize], clients: u32) -> impl Iterator<Item = (End, End)> {
    nodes
        .iter()
        .flat_map(move |&node| (0..clients).map(move |client| (End::Node(node), End::Client(client))))
}

fn pairs(size: usize) -> impl Iterator<Item = (End, End)> {
    (0..size).flat_map(move |a| {
        (0..size)
            .filter(move |b| *b != a)
            .map(move |b| (End::Node(a), End::Node(b)))
    })
}
