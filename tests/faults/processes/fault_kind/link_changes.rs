//! Determines how a fault changes the links between nodes and clients.

use std::time::Duration;

use rand::seq::SliceRandom as _;

use super::FaultKind;
use crate::processes::{
    network::{Flow, LinkEnd, Mode},
    test_run::TestRun,
};

/// A directed link and its new state.
pub(crate) type LinkChange = ((LinkEnd, LinkEnd), Flow);

/// Returns the link changes for a fault that targets `nodes`.
pub(super) fn for_fault(test: &mut TestRun, fault: FaultKind, nodes: &[usize]) -> Vec<LinkChange> {
    let size = test.cluster.servers.len();
    let others: Vec<usize> = (0..size).filter(|node| !nodes.contains(node)).collect();
    let clients = test.cluster.client_count();
    match fault {
        FaultKind::Isolate {
            mode,
            clients: isolate_clients,
            ..
        } => {
            let peers = cartesian_product(nodes, &others)
                .flat_map(|(a, b)| both_directions(LinkEnd::Node(a), LinkEnd::Node(b), &flow_with_mode(mode)));
            let clients = client_links(nodes, if isolate_clients { clients } else { 0 });
            peers
                .chain(clients.flat_map(|(node, client)| both_directions(node, client, &flow_with_mode(mode))))
                .collect()
        }
        FaultKind::OneWay { outgoing, mode, .. } => cartesian_product(nodes, &others)
            .map(|(a, b)| if outgoing { (a, b) } else { (b, a) })
            .map(|(from, to)| ((LinkEnd::Node(from), LinkEnd::Node(to)), flow_with_mode(mode)))
            .collect(),
        FaultKind::Flap(_) | FaultKind::Stragglers(_) => {
            let flapping = Flow {
                flapping: true,
                ..Flow::default()
            };
            cartesian_product(nodes, &others)
                .flat_map(|(a, b)| both_directions(LinkEnd::Node(a), LinkEnd::Node(b), &flapping))
                .collect()
        }
        FaultKind::Throttle { bytes_per_s, .. } => {
            let throttled = Flow {
                bytes_per_s: Some(bytes_per_s),
                ..Flow::default()
            };
            cartesian_product(nodes, &others)
                .flat_map(|(a, b)| both_directions(LinkEnd::Node(a), LinkEnd::Node(b), &throttled))
                .collect()
        }
        FaultKind::Bridge => bridge(test),
        FaultKind::Ring => ring(&test.cluster.all_nodes()),
        FaultKind::Delay { delay_ms, jitter_ms } => {
            let flow = Flow {
                delay: Duration::from_millis(delay_ms),
                jitter: Duration::from_millis(jitter_ms),
                ..Flow::default()
            };
            peer_links(size).map(|link| (link, flow.clone())).collect()
        }
        FaultKind::ResetConnections { peers: true, .. } => {
            peer_links(size).map(|link| (link, Flow::default())).collect()
        }
        FaultKind::ResetConnections { peers: false, .. } => client_links(nodes, clients)
            .map(|(node, client)| ((client, node), Flow::default()))
            .collect(),
        FaultKind::ClientBlackhole { outgoing } => client_links(nodes, clients)
            .map(|(node, client)| if outgoing { (client, node) } else { (node, client) })
            .map(|link| (link, flow_with_mode(Mode::Dropped)))
            .collect(),
        _ => Vec::new(),
    }
}

/// Separates two halves of the cluster, but lets one node reach both.
fn bridge(test: &mut TestRun) -> Vec<LinkChange> {
    let mut order = test.cluster.all_nodes();
    let size = order.len();
    order.shuffle(&mut test.rng);
    let half = (size - 1) / 2;
    cartesian_product(&order[..half], &order[half..size - 1])
        .flat_map(|(a, b)| both_directions(LinkEnd::Node(a), LinkEnd::Node(b), &flow_with_mode(Mode::Held)))
        .collect()
}

fn ring(nodes: &[usize]) -> Vec<LinkChange> {
    let size = nodes.len();
    let neighbours = |a: usize, b: usize| {
        // A ring of three nodes is fully connected, so remove one link to give the fault an effect.
        let adjacent = b - a == 1 || b - a == size - 1;
        adjacent && (size != 3 || (a, b) != (0, 1))
    };
    (0..size)
        .flat_map(|a| (a + 1..size).map(move |b| (a, b)))
        .filter(|&(a, b)| !neighbours(a, b))
        .map(|(a, b)| (nodes[a], nodes[b]))
        .flat_map(|(a, b)| both_directions(LinkEnd::Node(a), LinkEnd::Node(b), &flow_with_mode(Mode::Held)))
        .collect()
}

fn flow_with_mode(mode: Mode) -> Flow {
    Flow {
        mode,
        ..Flow::default()
    }
}

fn both_directions(a: LinkEnd, b: LinkEnd, flow: &Flow) -> [LinkChange; 2] {
    [((a, b), flow.clone()), ((b, a), flow.clone())]
}

fn cartesian_product<'a>(nodes: &'a [usize], others: &'a [usize]) -> impl Iterator<Item = (usize, usize)> + 'a {
    nodes.iter().flat_map(move |&a| others.iter().map(move |&b| (a, b)))
}

fn client_links(nodes: &[usize], clients: u32) -> impl Iterator<Item = (LinkEnd, LinkEnd)> {
    nodes
        .iter()
        .flat_map(move |&node| (0..clients).map(move |client| (LinkEnd::Node(node), LinkEnd::Client(client))))
}

pub(crate) fn peer_links(size: usize) -> impl Iterator<Item = (LinkEnd, LinkEnd)> {
    (0..size).flat_map(move |a| {
        (0..size)
            .filter(move |b| *b != a)
            .map(move |b| (LinkEnd::Node(a), LinkEnd::Node(b)))
    })
}
