//! Adds nodes to a running cluster, removes them or moves them to new addresses, and verifies each change.

use std::{collections::BTreeSet, fs, io, time::Duration};

use rand::{Rng as _, seq::IndexedRandom as _};
use roster_core::wire::v1::{ListMembersRequest, Member, cluster_client::ClusterClient, member::Role};
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{copy_dir, kill_nodes, print_detail, restart_nodes};
use crate::{
    check::{REMOVED_EXIT_TIMEOUT, REPAIR_TIMEOUT},
    history::{Event, Fault},
    processes::{
        fault_kind::{ActiveFault, FaultKind, InjectionResult, Targets},
        network::Mode,
        rollback::{Image, image_dir},
        test_run::TestRun,
    },
    traffic::{MemberChange, change_members},
};

/// The timeout for a membership change, including retries. It is generous to allow for a busy machine.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const INTERRUPTION_DURATION: Duration = Duration::from_secs(2);

/// The fault to inject while voters are being added or removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Interruption {
    None,
    /// The leader is killed or isolated a few milliseconds after the call was sent.
    LeaderFails,
}

/// Starts nodes on spare servers, and makes them voters in one change.
pub(super) async fn add_voters(test: &mut TestRun, nodes: &[usize], interruption: Interruption) -> io::Result<()> {
    let fault = test.begin_fault("join", nodes, false, test.recorder.now(), "join".to_owned());
    for &node in nodes {
        test.cluster.spares.remove(&node);
        test.cluster.start(node)?;
    }
    let ready = test.cluster.wait_ready(nodes, CHANGE_TIMEOUT).await;
    ready.map_err(io::Error::other)?;
    let names = test.node_names(nodes);
    let is_learner = |member: &Member| names.contains(&member.name) && member.role() == Role::Learner;
    let has_joined = |members: &[Member]| members.iter().filter(|it| is_learner(it)).count() == nodes.len();
    let mut learners = wait_for_members(test, "the new nodes are learners", has_joined).await?;
    learners.retain(is_learner);
    let ids = learners.iter().map(|member| member.member_id.cast_unsigned());
    test.update_view(|view| {
        view.nodes
            .extend(learners.iter().map(|it| it.name.clone()).zip(ids.clone()));
    });
    test.end_fault(fault);
    let voters = test.view.voters.iter().flatten().copied().chain(ids.clone()).collect();
    change_voters(test, MemberChange::Promote(ids.collect()), nodes, voters, interruption).await
}

/// Removes a running voter, checks that it exits (M5), and makes its server a spare.
pub(super) async fn remove_voter(test: &mut TestRun, node: usize, interruption: Interruption) -> io::Result<()> {
    let name = test.cluster.servers[node].name.clone();
    let id = test.view.nodes[&name];
    test.cluster.servers[node].may_exit = true;
    test.update_view(|view| view.nodes.retain(|other, _| *other != name));
    let log_offset = test.cluster.servers[node].log_bytes();
    remove_member(test, node, id, interruption).await?;
    expect_exit_as_removed(test, node, "its removal", log_offset).await;
    let log_offset = test.cluster.servers[node].log_bytes();
    test.cluster.start(node)?;
    expect_exit_as_removed(test, node, "a restart on its old data", log_offset).await;
    let now = test.recorder.now();
    test.recorder
        .record(Event::Fault(Fault::minor("wipe", vec![name], now, now)));
    make_spare(test, node)
}

/// Deletes a voter's data, restarts the node, and checks that it votes again without an operator (M7).
pub(super) async fn replace_disk(test: &mut TestRun, node: usize) -> io::Result<()> {
    check_repair(test, node, None).await
}

/// Like [`replace_disk`], but a follower restarts with an outdated copy of its data.
pub(super) async fn roll_back_disk(test: &mut TestRun, node: usize) -> io::Result<()> {
    let image = Image::take(test, node).await?;
    let image = image.ok_or_else(|| io::Error::other("the node doesn't respond"))?;
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    while !image.has_witness(test).await {
        if Instant::now() > deadline {
            return Err(io::Error::other("the node acknowledges no entries"));
        }
        test.wait(RETRY_INTERVAL).await;
    }
    check_repair(test, node, Some(image)).await
}

async fn check_repair(test: &mut TestRun, node: usize, image: Option<Image>) -> io::Result<()> {
    let name = test.cluster.servers[node].name.clone();
    let id = test.view.nodes[&name];
    test.update_view(|view| view.nodes.retain(|other, _| *other != name));
    let fault = kill_nodes(test, image.map_or("wipe", |_| "roll_back"), &[node]).await;
    make_spare(test, node)?;
    test.cluster.spares.remove(&node);
    if image.is_some() {
        let server = &test.cluster.servers[node];
        copy_dir(&image_dir(server), &server.disk.data_dir())?;
    }
    test.cluster.start(node)?;
    let started_at = Instant::now();
    let is_successor = |it: &Member| it.name == name && it.member_id.cast_unsigned() != id && it.role() == Role::Voter;
    let members = wait_for_members(test, "the wiped node votes", |members| members.iter().any(is_successor)).await?;
    let voters: BTreeSet<u64> = members.iter().map(|it| it.member_id.cast_unsigned()).collect();
    let summary = format!(
        "{name} votes again after {:.1?}; members: {voters:?}",
        started_at.elapsed()
    );
    print_detail(&summary);
    if started_at.elapsed() > REPAIR_TIMEOUT || voters.len() != test.cluster.all_nodes().len() {
        test.results.add_violation("M7", summary);
    }
    test.update_view(|view| {
        view.nodes
            .extend(members.iter().map(|it| (it.name.clone(), it.member_id.cast_unsigned())));
        view.voters = vec![voters];
    });
    test.end_fault(fault);
    Ok(())
}

/// Kills nodes, restarts them with new peer addresses, and waits until the configuration has those addresses.
pub(super) async fn move_nodes(test: &mut TestRun, nodes: &[usize]) -> io::Result<()> {
    let fault = kill_nodes(test, "move", nodes).await;
    for &node in nodes {
        test.cluster.change_peer_address(node).await?;
    }
    test.cluster.update_seeds();
    restart_nodes(test, nodes, fault).await?;
    let servers = nodes.iter().map(|node| &test.cluster.servers[*node]);
    let addresses: Vec<String> = servers.map(|it| it.advertised_address()).collect();
    let has_moved = |members: &[Member]| {
        addresses
            .iter()
            .all(|new| members.iter().any(|it| it.peer_address == *new))
    };
    wait_for_members(test, "the new addresses are stored", has_moved).await?;
    Ok(())
}

/// Makes a voter the leader.
pub(super) async fn transfer_leadership(test: &mut TestRun, node: usize) -> io::Result<()> {
    let change = MemberChange::Transfer(Some(test.view.nodes[&test.cluster.servers[node].name]));
    let fault = test.begin_fault(change.kind(), &[], false, test.recorder.now(), format!("{change:?}"));
    call_until_done(test, &change).await?;
    test.end_fault(fault);
    Ok(())
}

fn make_spare(test: &mut TestRun, node: usize) -> io::Result<()> {
    test.cluster.spares.insert(node);
    test.cluster.update_seeds();
    fs::remove_dir_all(test.cluster.servers[node].disk.data_dir())
}

async fn remove_member(test: &mut TestRun, node: usize, id: u64, interruption: Interruption) -> io::Result<()> {
    let voters = test.view.voters.iter().flatten().copied();
    let voters = voters.filter(|voter| *voter != id).collect();
    change_voters(
        test,
        MemberChange::Remove { id, force: false },
        &[node],
        voters,
        interruption,
    )
    .await
}

/// Promotes or removes `nodes` by sending `change`, and waits until the cluster's voters equal `voters`.
async fn change_voters(
    test: &mut TestRun,
    change: MemberChange,
    nodes: &[usize],
    voters: BTreeSet<u64>,
    interruption: Interruption,
) -> io::Result<()> {
    let leader = test.cluster.wait_for_leader(CHANGE_TIMEOUT).await;
    let hit_leader = leader.is_some_and(|leader| nodes.contains(&leader));
    test.update_view(|view| view.voters.push(voters.clone()));
    let fault = test.begin_fault(
        change.kind(),
        nodes,
        hit_leader,
        test.recorder.now(),
        format!("{change:?}"),
    );
    if let (Interruption::LeaderFails, Some(leader)) = (interruption, leader) {
        interrupt(test, &change, leader, hit_leader).await?;
    }
    call_until_done(test, &change).await?;
    let has_voters = |members: &[Member]| {
        let listed = members.iter().filter(|member| member.role() == Role::Voter);
        voters == listed.map(|member| member.member_id.cast_unsigned()).collect()
    };
    wait_for_members(test, &format!("the voters are {voters:?}"), has_voters).await?;
    test.update_view(|view| view.voters = vec![voters]);
    test.end_fault(fault);
    Ok(())
}

/// Sends a membership change to the leader, then kills or isolates the leader while the request may still be in
/// progress.
async fn interrupt(test: &mut TestRun, change: &MemberChange, leader: usize, is_leaving: bool) -> io::Result<()> {
    let (target, change) = (test.target(0), change.clone());
    let call = async move { change_members(&target, leader, &change, CALL_TIMEOUT).await };
    let _call = AbortOnDropHandle::new(tokio::spawn(call));
    tokio::time::sleep(Duration::from_millis(test.rng.random_range(0..25))).await;
    let targets = Targets::Node(leader);
    // Don't kill a leader that is being removed. Reverting a kill waits for the restarted node to respond, but a
    // removed node may exit instead.
    let kind = if is_leaving || test.rng.random() {
        FaultKind::Isolate {
            targets,
            mode: Mode::Dropped,
            clients: false,
        }
    } else {
        FaultKind::Kill(targets)
    };
    let InjectionResult::Injected(fault) = ActiveFault::inject(test, kind).await? else {
        return Err(io::Error::other(format!("cannot inject {kind}")));
    };
    test.wait(INTERRUPTION_DURATION).await;
    fault.revert(test).await
}

/// Sends a call to random nodes until it succeeds.
async fn call_until_done(test: &mut TestRun, change: &MemberChange) -> io::Result<()> {
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    loop {
        let node = *test.cluster.all_nodes().choose(&mut test.rng).expect("never empty");
        match change_members(&test.target(0), node, change, CALL_TIMEOUT).await {
            Ok(()) => return Ok(()),
            Err(error) if Instant::now() > deadline => return Err(io::Error::other(format!("{change:?}: {error}"))),
            Err(error) => print_detail(&format!("retrying: {error}")),
        }
        test.wait(RETRY_INTERVAL).await;
    }
}

/// Waits until the leader has a committed, uniform configuration that satisfies `is_expected`, and returns its members.
async fn wait_for_members(
    test: &mut TestRun,
    expectation: &str,
    is_expected: impl Fn(&[Member]) -> bool,
) -> io::Result<Vec<Member>> {
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(leader) = test.cluster.leader().await {
            let mut client = ClusterClient::new(test.cluster.channel(leader));
            let response = timeout(CALL_TIMEOUT, client.list_members(ListMembersRequest::default())).await;
            if let Ok(Ok(response)) = response
                && !response.get_ref().change_in_progress
                && is_expected(&response.get_ref().members)
            {
                return Ok(response.into_inner().members);
            }
        }
        test.wait(RETRY_INTERVAL).await;
    }
    Err(io::Error::other(format!("timed out waiting until {expectation}")))
}

/// Checks that a removed node exits with code 0 within `REMOVED_EXIT_TIMEOUT` (M5), and that its log output after
/// `log_offset` mentions the removal. `event` names the cause of the expected exit in the violation message.
async fn expect_exit_as_removed(test: &mut TestRun, node: usize, event: &str, log_offset: u64) {
    test.cluster.servers[node].may_exit = true;
    let deadline = Instant::now() + REMOVED_EXIT_TIMEOUT;
    while test.cluster.servers[node].is_running() && Instant::now() < deadline {
        test.wait(RETRY_INTERVAL).await;
    }
    // Piped output takes a moment to reach the log file.
    test.wait(RETRY_INTERVAL).await;
    let server = &mut test.cluster.servers[node];
    let (status, log) = (server.exit_status(), server.log_since(log_offset));
    if !status.is_some_and(|status| status.success()) || !log.contains("this node was removed") {
        let description = format!(
            "{} did not exit as removed within {REMOVED_EXIT_TIMEOUT:?} of {event} (status: {status:?}): {}",
            server.name,
            server.log_tail()
        );
        test.results.add_violation("M5", description);
    }
    test.cluster.kill(&[node]);
}
