//! Takes a minority of the voters back to old disk images, and checks that the intact majority elects a leader and
//! serves all its writes, whatever that minority claims (A5).
//!
//! With `--members`, the images are from before the cluster grew, so the minority can be a quorum of the former voters.
//! It then accepts writes that the cluster lacks. No checker could accept such a history, so this phase ends the run,
//! and nothing in it is recorded.

use std::{collections::BTreeMap, time::Duration};

use rand::{
    Rng as _,
    seq::{IndexedRandom as _, SliceRandom as _},
};
use roster_client::Client;
use roster_core::wire::v1;
use roster_raft::raft::QuarantineCause;
use tokio::time::Instant;

use super::{
    COMMIT_TIMEOUT,
    cluster::SimCluster,
    disk::CrashKind,
    fault_kind::{crash, cut, links_between},
    machine::{CLIENT_PORT, Image},
    operator::Operator,
};

/// The numbers of voters before and after the growth.
const GROWTHS: [(usize, usize); 6] = [(1, 3), (1, 3), (1, 5), (2, 3), (2, 5), (3, 5)];
const SOLE_VOTER_ROLLBACKS: &str = "rollbacks to a sole voter";
const FORMER_QUORUM_ROLLBACKS: &str = "rollbacks to a quorum of former voters";
/// The time in which a former sole voter that the majority can reach must be quarantined.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for which the minority gets writes after each of its starts.
const ALONE_MS: std::ops::Range<u64> = 100..3_000;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const SERVICE: &str = "old-disks";

/// The images of a minority of today's voters.
pub(super) struct OldDisks {
    images: Vec<(usize, Image)>,
    /// The number of voters at the time of the images.
    former_voters: usize,
}

impl OldDisks {
    /// Takes the images. An operator shrinks the cluster before that, and grows it afterwards.
    pub(super) fn prepare(cluster: &mut SimCluster, mut operator: Option<&mut Operator>) -> Result<Self, String> {
        let (before, after) = *GROWTHS.choose(&mut cluster.rng).expect("never empty");
        if let Some(operator) = &mut operator {
            operator.resize(cluster, before)?;
            super::wait_for_convergence(cluster)?;
        }
        let mut voters = cluster.voters();
        voters.shuffle(&mut cluster.rng);
        let former_voters = voters.len();
        let take_image = |node: usize| (node, cluster.machines[node].take_image());
        let mut images: Vec<_> = voters.into_iter().map(take_image).collect();
        if let Some(operator) = operator {
            operator.resize(cluster, after)?;
            super::wait_for_convergence(cluster)?;
        }
        images.truncate(cluster.voters().len() - cluster.quorum());
        Ok(Self { images, former_voters })
    }

    /// Returns whether the images can start a history of their own, as counts for the campaign's coverage.
    pub(super) fn counts(&self) -> BTreeMap<&'static str, u64> {
        let (is_sole, is_quorum) = (self.former_voters == 1, self.images.len() > self.former_voters / 2);
        BTreeMap::from([
            (SOLE_VOTER_ROLLBACKS, u64::from(is_sole)),
            (FORMER_QUORUM_ROLLBACKS, u64::from(is_quorum && !is_sole)),
        ])
    }

    pub(super) fn check(self, cluster: &mut SimCluster) -> Result<(), String> {
        let is_sole_voter = self.former_voters == 1;
        let minority: Vec<usize> = self.images.iter().map(|(node, _)| *node).collect();
        let mut others = cluster.nodes();
        others.retain(|node| !minority.contains(node));
        let mut majority = cluster.voters();
        majority.retain(|node| !minority.contains(node));

        let mut writes = Vec::new();
        expect_service(cluster, &majority, &mut writes, "before")?;
        let restart = cluster
            .random_ratio(1, 2)
            .then(|| crash(cluster, others.clone(), CrashKind::Power));
        let links = links_between(cluster, &minority, &others);
        let reconnect = cluster.random_ratio(2, 3).then(|| cut(cluster, links));
        for (node, image) in self.images {
            cluster
                .trace
                .record(format_args!("{} gets an old disk", cluster.name(node)));
            cluster.roll_back(node, image);
        }
        if reconnect.is_some() {
            run_alone(cluster, &minority)?;
        }
        restart
            .into_iter()
            .chain(reconnect)
            .for_each(|undo| undo.apply(cluster));

        // What the minority has claimed must not outlast it.
        let is_killed = cluster.random_ratio(1, 3);
        if is_killed {
            let duration = Duration::from_millis(cluster.rng.random_range(0..1_000));
            run_for(cluster, duration)?;
            crash(cluster, minority.clone(), CrashKind::Process);
        }
        expect_service(cluster, &majority, &mut writes, "after")?;
        run_for(cluster, DETECTION_TIMEOUT)?;
        expect_service(cluster, &majority, &mut writes, "last")?;
        let quarantine = |node: usize| cluster.machines[node].running()?.node.raft().quarantine();
        if is_sole_voter && !is_killed && quarantine(minority[0]) != Some(QuarantineCause::Diverged) {
            let (name, nodes) = (cluster.name(minority[0]), cluster.describe_nodes());
            return Err(format!(
                "A5: {name} has met the majority, but isn't quarantined: {nodes}"
            ));
        }
        Ok(())
    }
}

/// Writes to the nodes, and restarts them a few times, so that their terms and indexes can pass the majority's.
fn run_alone(cluster: &mut SimCluster, nodes: &[usize]) -> Result<(), String> {
    for start in 0..cluster.rng.random_range(1..=3) {
        if start > 0 {
            crash(cluster, nodes.to_vec(), CrashKind::Process).apply(cluster);
        }
        let duration = Duration::from_millis(cluster.rng.random_range(ALONE_MS));
        let host = format!("alone-{start}");
        let connect = connect_to(cluster, &host, nodes[0]);
        cluster.sim.client(host, async move {
            let client = connect();
            let write = async {
                for number in 0.. {
                    if client.register(registration(&format!("alone-{number}"))).await.is_err() {
                        tokio::time::sleep(RETRY_INTERVAL).await;
                    }
                }
            };
            let _elapsed = tokio::time::timeout(duration, write).await;
            Ok(())
        });
        while !step(cluster)? {}
    }
    Ok(())
}

/// Checks that each node accepts a write, and lists exactly `writes` and that one. Adds it to `writes`.
fn expect_service(cluster: &mut SimCluster, nodes: &[usize], writes: &mut Vec<String>, id: &str) -> Result<(), String> {
    writes.push(id.to_owned());
    writes.sort();
    for &node in nodes {
        let host = format!("{id}-{node}");
        let (connect, name) = (connect_to(cluster, &host, node), cluster.name(node));
        let (id, expected) = (id.to_owned(), writes.clone());
        cluster.sim.client(host, async move {
            let (client, deadline) = (connect(), Instant::now() + COMMIT_TIMEOUT);
            let problem = loop {
                match write_and_list(&client, &id).await {
                    Ok(listed) if listed == expected => return Ok(()),
                    Ok(listed) => break format!("lists {listed:?}, not {expected:?}"),
                    Err(error) if Instant::now() >= deadline => break format!("doesn't serve: {error}"),
                    Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
                }
            };
            Err(format!("A5: {name} is part of an intact majority, but {problem}").into())
        });
    }
    while !step(cluster).map_err(|violation| format!("{violation}: {}", cluster.describe_nodes()))? {}
    // A node that was removed still answers here, because only the supervisor in `SimCluster::step` stops it.
    match nodes.iter().find(|node| cluster.machines[**node].has_exited()) {
        Some(&node) => Err(format!("A5: {} is intact, but has exited", cluster.name(node))),
        None => Ok(()),
    }
}

async fn write_and_list(client: &Client, id: &str) -> Result<Vec<String>, roster_client::Error> {
    client.register(registration(id)).await?;
    let selector = v1::Selector {
        scope: Some(v1::selector::Scope::ServicePrefix(SERVICE.to_owned())),
        ..v1::Selector::default()
    };
    let request = v1::ListRequest {
        selector: Some(selector),
        ..v1::ListRequest::default()
    };
    let instances = client.list_all(request).await?.instances;
    Ok(instances.into_iter().filter_map(|it| Some(it.key?.id)).collect())
}

fn registration(id: &str) -> v1::RegisterRequest {
    let key = v1::InstanceKey {
        namespace: "default".to_owned(),
        service: SERVICE.to_owned(),
        id: id.to_owned(),
    };
    let instance = v1::Instance {
        key: Some(key),
        address: "10.0.0.1".to_owned(),
        ports: vec![v1::Port {
            number: 80,
            ..v1::Port::default()
        }],
        ..v1::Instance::default()
    };
    v1::RegisterRequest {
        instance: Some(instance),
        hold: Some(v1::register_request::Hold::Permanent(true)),
        ..v1::RegisterRequest::default()
    }
}

/// Returns a function that creates a client of `node`. It must be called on `host`.
fn connect_to(cluster: &SimCluster, host: &str, node: usize) -> impl FnOnce() -> Client + use<> {
    let endpoint = format!("{}:{CLIENT_PORT}", cluster.name(node)).parse();
    let options = roster_client::Options {
        connector: cluster.streams.connector(host),
        clock: roster_client::Clock::Runtime,
        jitter_seed: Some(node as u64),
        ..roster_client::Options::default()
    };
    move || Client::for_node(endpoint.expect("a host and a port form an endpoint"), options)
}

/// Simulates one step, without the invariants of a single history. Returns true if all clients have finished.
fn step(cluster: &mut SimCluster) -> Result<bool, String> {
    cluster.sim.step().map_err(|error| error.to_string())
}

fn run_for(cluster: &mut SimCluster, duration: Duration) -> Result<(), String> {
    let until = cluster.now() + duration;
    while cluster.now() < until {
        step(cluster)?;
    }
    Ok(())
}
