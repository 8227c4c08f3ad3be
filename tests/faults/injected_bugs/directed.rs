//! Directed tests, each of which targets one injected bug that random faults rarely or never expose. Each test directly
//! exercises the code that enforces the affected guarantee, so catching the bug doesn't depend on luck.
//!
//! A test returns a summary on success, or a description of the violation. `cargo test` also verifies that the tests
//! pass without injected bugs.

use std::{
    path::Path,
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use roster_core::{
    lease_clock::LeaseClock,
    model::{LeaseId, LeaseTime, NodeId, Scope, Selector, Term},
    registry::State,
    watch::{Delivery, Start},
    wire::internal::{
        self, ConfirmLeaderRequest, ForwardCommand, ForwardRequest, forward_failure, forward_request::Request,
        forward_response::Response,
    },
};
use roster_raft::{
    peer::Consensus as _,
    storage::{DataDir, LogStorage as _, LogStore, Marker, RawEntry},
};

use super::single_node::{SetupError, SingleNode, identity};
use crate::harness::{copy_dir, writes};

/// The result of a test: a summary on success, or a description of the violation.
pub(super) type TestResult = Result<Result<String, String>, SetupError>;

/// A test written for one specific injected bug. The argument is an empty directory for the test's files.
pub(super) type Test = fn(&Path) -> TestResult;

/// All tests in this module, keyed by the names used in the injected bug table.
pub(super) const TESTS: &[(&str, Test)] = &[
    ("granted_vote_survives_power_cut", granted_vote_survives_power_cut),
    ("acknowledged_write_is_synced", acknowledged_write_is_synced),
    ("confirmed_append_is_synced", confirmed_append_is_synced),
    ("commit_marker_survives_kill", commit_marker_survives_kill),
    (
        "lease_time_does_not_jump_after_pause",
        lease_time_does_not_jump_after_pause,
    ),
    (
        "forward_for_another_term_is_rejected",
        forward_for_another_term_is_rejected,
    ),
    (
        "forwarded_write_is_rejected_after_deadline",
        forwarded_write_is_rejected_after_deadline,
    ),
    (
        "node_confirms_only_the_leader_it_voted_for",
        node_confirms_only_the_leader_it_voted_for,
    ),
    (
        "watch_receives_acknowledged_changes",
        watch_receives_acknowledged_changes,
    ),
    ("list_pages_have_one_revision", list_pages_have_one_revision),
    (
        SUBPROCESS_TEST_NAME,
        super::power_cut::committed_snapshot_survives_power_cut,
    ),
];

/// The name of the test that re-executes the `faults` binary and therefore can't run under `cargo test`.
const SUBPROCESS_TEST_NAME: &str = "committed_snapshot_survives_power_cut";

/// Returns the test with this name.
pub(super) fn find_test(name: &str) -> Option<Test> {
    TESTS.iter().find(|(known, _)| *known == name).map(|(_, test)| *test)
}

/// The timeout for a test, including its child processes. It is generous to allow for a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(180);

/// Runs a test with a timeout. A test that hangs fails, and its thread is abandoned.
pub(super) fn run_with_timeout(test: Test, dir: &Path) -> TestResult {
    let dir = dir.to_owned();
    let (done, result) = mpsc::channel();
    thread::spawn(move || drop(done.send(test(&dir))));
    match result.recv_timeout(TEST_TIMEOUT) {
        Ok(result) => result,
        Err(mpsc::RecvTimeoutError::Timeout) => Err(format!("the test timed out after {TEST_TIMEOUT:?}").into()),
        Err(mpsc::RecvTimeoutError::Disconnected) => Err("the test panicked".into()),
    }
}

fn block_on<T>(future: impl Future<Output = Result<T, SetupError>>) -> Result<T, SetupError> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let done = runtime.block_on(future);
    runtime.shutdown_timeout(Duration::from_secs(5));
    done
}

/// Requests a node's vote for a candidate.
async fn request_vote(single_node: &SingleNode, candidate: u64, term: u64) -> Result<bool, SetupError> {
    let vote = internal::Vote {
        term,
        node_id: candidate,
        committed: false,
    };
    let request = internal::VoteRequest {
        vote: Some(vote),
        ..internal::VoteRequest::default()
    };
    let response = single_node.raft.vote(NodeId(candidate), request).await?;
    Ok(response.granted)
}

/// Checks that a node doesn't vote twice in one term if it loses power after voting (`tests/failure-modes.md`, row 18).
fn granted_vote_survives_power_cut(dir: &Path) -> TestResult {
    const TERM: u64 = 7;
    block_on(async {
        let (before, after) = (dir.join("before"), dir.join("after"));
        let single_node = SingleNode::start(&before).await?;
        let syncs = single_node.log.stats().syncs;
        if !request_vote(&single_node, 2, TERM).await? {
            return Err("a new node rejected the first vote request".into());
        }
        // Simulate the power cut by copying the directory. Writes that are still queued don't make it into the copy.
        copy_dir(&before, &after)?;
        let synced = single_node.log.stats().syncs > syncs;
        single_node.stop().await?;
        let single_node = SingleNode::start(&after).await?;
        let stored = single_node.log.marker(Marker::Vote);
        let voted_twice = request_vote(&single_node, 3, TERM).await?;
        single_node.stop().await?;
        Ok(if voted_twice || !synced || stored.is_none() {
            Err(format!(
                "n1 voted for n2 in term {TERM} {} an fsync; after a power cut, n1 restarted{} and{} voted for n3 in \
                 the same term: {}",
                if synced { "after" } else { "without" },
                if stored.is_some() {
                    ""
                } else {
                    " without a persisted vote"
                },
                if voted_twice { "" } else { " has not" },
                if voted_twice {
                    "two leaders in one term are possible"
                } else {
                    "a second vote was avoided only by luck"
                },
            ))
        } else {
            Ok(format!(
                "after a power cut, the node rejected a second candidate in term {TERM}"
            ))
        })
    })
}

/// Checks that a sole voter fsyncs each write before acknowledging it (`tests/failure-modes.md`, rows 8 and 19).
fn acknowledged_write_is_synced(dir: &Path) -> TestResult {
    const WRITES: u64 = 200;
    block_on(async {
        let single_node = SingleNode::start(dir).await?;
        let term = single_node.wait_until_leader().await?;
        for number in 0..WRITES {
            let index = single_node.register(term, number).await?.index;
            let durable = single_node.log.stats().durable_index;
            if durable.is_none_or(|durable| durable < index.0) {
                single_node.stop().await?;
                return Ok(Err(format!(
                    "the registration of i{number:06} was acknowledged at log index {index}, but the log was synced \
                     only up to {durable:?}"
                )));
            }
        }
        single_node.stop().await?;
        Ok(Ok(format!("{WRITES} writes, each synced before it was acknowledged")))
    })
}

/// Checks that the log writer fsyncs each append before confirming it (`tests/failure-modes.md`, row 19).
fn confirmed_append_is_synced(dir: &Path) -> TestResult {
    const APPENDS: u64 = 100;
    let data_dir = DataDir::open(dir)?;
    let log = LogStore::open(&data_dir, |error| panic!("log storage error: {error}"))?;
    data_dir.save_identity(&identity())?;
    let mut result = Ok(format!("{APPENDS} appends, each synced before it was confirmed"));
    for index in 0..APPENDS {
        let before = log.stats().syncs;
        let (done, confirmed) = mpsc::channel();
        let record = RawEntry {
            index,
            bytes: Bytes::from_static(b"a record"),
        };
        log.append(vec![record], Box::new(move |outcome| drop(done.send(outcome))));
        confirmed.recv_timeout(Duration::from_secs(30))??;
        if log.stats().syncs == before {
            result = Err(format!("the append of entry {index} was confirmed without a sync"));
            break;
        }
    }
    log.flush_and_close()?;
    Ok(result)
}

/// Checks that the commit marker (the persisted commit index) reaches the disk even if no further write follows.
/// Otherwise revisions could regress after `kill -9` of all nodes (invariant R1). The test uses no leases, because
/// their periodic tick entries would flush the marker and hide the bug.
fn commit_marker_survives_kill(dir: &Path) -> TestResult {
    const PERSIST_TIMEOUT: Duration = Duration::from_secs(5);
    let directory = dir.join("node");
    block_on(async {
        let single_node = SingleNode::start(&directory).await?;
        let term = single_node.wait_until_leader().await?;
        let index = single_node.register(term, 0).await?.index;
        let started_at = Instant::now();
        let result = loop {
            let marker = single_node.log.marker(Marker::Committed);
            let crash_copy = tempfile::tempdir_in(dir)?;
            copy_dir(&directory, crash_copy.path())?;
            let log = LogStore::open(&DataDir::open(crash_copy.path())?, |error| {
                panic!("log storage error: {error}")
            })?;
            let on_disk = log.marker(Marker::Committed);
            log.flush_and_close()?;
            if marker.is_some() && on_disk == marker {
                break Ok("the commit marker was persisted without a subsequent write".to_owned());
            }
            if started_at.elapsed() > PERSIST_TIMEOUT {
                break Err(format!(
                    "{PERSIST_TIMEOUT:?} after log index {index} was committed, the commit marker is still not on disk"
                ));
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        };
        single_node.stop().await?;
        Ok(result)
    })
}

/// Checks that the lease clock doesn't jump when a quorum returns (`tests/failure-modes.md`, rows 41 to 53). A lease
/// renewed during the outage must not expire until a full TTL has elapsed.
fn lease_time_does_not_jump_after_pause(_dir: &Path) -> TestResult {
    let ms = Duration::from_millis;
    let mut checked = 0;
    for outage_ms in (0..=10_000).step_by(250) {
        let ttl = ms(2_000);
        let mut clock = LeaseClock::new(LeaseTime(0), ms(0));
        let renewed = clock.step(ms(outage_ms), ms(0));
        let deadline = renewed.after(ttl);
        for elapsed_ms in (0..2_000).step_by(100) {
            let now = ms(outage_ms + elapsed_ms);
            let stamp = clock.step(now, now);
            checked += 1;
            if stamp > deadline {
                return Ok(Err(format!(
                    "lease time jumped after {outage_ms} ms without a quorum: a lease renewed at {renewed:?} (TTL \
                     {ttl:?}, deadline {deadline:?}) would expire {:?} early, because lease time reached {stamp:?} \
                     only {elapsed_ms} ms later",
                    ttl - ms(elapsed_ms)
                )));
            }
        }
    }
    Ok(Ok(format!(
        "checked {checked} lease timestamps across 41 outage lengths"
    )))
}

/// Checks that an open watch promptly receives acknowledged changes when there are no faults (invariant W11). The
/// fault-free periods in simulations are too short to test this.
fn watch_receives_acknowledged_changes(dir: &Path) -> TestResult {
    const WRITES: u64 = 50;
    const DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);
    block_on(async {
        let single_node = SingleNode::start(dir).await?;
        let term = single_node.wait_until_leader().await?;
        let everything = Selector {
            namespace: None,
            scope: Scope::All,
            serving: false,
            matches: vec![],
        };
        let mut watch = single_node.hub.watch(everything, Start::Now)?;
        let mut result = Ok(format!("{WRITES} changes, each delivered after it was acknowledged"));
        for number in 0..WRITES {
            let revision = single_node.register(term, number).await?.applied.revision;
            let Ok(delivery) = tokio::time::timeout(DELIVERY_TIMEOUT, watch.next()).await else {
                result = Err(format!(
                    "revision {revision} was acknowledged, but {DELIVERY_TIMEOUT:?} later a watch of all instances \
                     had received nothing after revision {}",
                    watch.position()
                ));
                break;
            };
            if !matches!(&delivery, Delivery::Changes { revision: given, .. } if *given == revision) {
                result = Err(format!(
                    "revision {revision} was acknowledged, but the watch received {delivery:?}"
                ));
                break;
            }
        }
        drop(watch);
        single_node.stop().await?;
        Ok(result)
    })
}

/// Builds a forwarded GrantLease request addressed to the leader of `term`.
fn forwarded_grant(term: Term, propose_by_ns: u64) -> ForwardRequest {
    let write = writes::grant(LeaseId::FIRST_CALLER_CHOSEN.as_i64() + term.as_i64());
    ForwardRequest {
        seq: 1,
        term: term.0,
        request: Some(Request::Command(ForwardCommand {
            command: write.encoded,
            propose_by_ns,
        })),
    }
}

/// Checks that the leader rejects a forwarded write that arrives after its deadline (invariant I7).
fn forwarded_write_is_rejected_after_deadline(dir: &Path) -> TestResult {
    block_on(async {
        let single_node = SingleNode::start(dir).await?;
        let term = single_node.wait_until_leader().await?;
        let node = single_node.spawn_node();
        let late = node.serve_forwarded(NodeId(2), forwarded_grant(term, 1)).await.response;
        let leases_after_late = single_node.hub.view().state.lease_count();
        let in_time = node
            .serve_forwarded(NodeId(2), forwarded_grant(term, u64::MAX))
            .await
            .response;
        node.shut_down().await;
        drop(node);
        single_node.stop().await?;
        if !matches!(in_time, Some(Response::Command(_))) {
            return Err(
                format!("unexpected response to a GrantLease that arrived before its deadline: {in_time:?}").into(),
            );
        }
        Ok(
            if leases_after_late == 0 && matches!(late, Some(Response::Failure(_))) {
                Ok("a late GrantLease was rejected and a timely one was accepted".to_owned())
            } else {
                Err(format!(
                    "a GrantLease that arrived after its deadline was not rejected: response {late:?}, lease count \
                     {leases_after_late}"
                ))
            },
        )
    })
}

/// Checks that the leader rejects a forwarded write addressed to a different term (`tests/failure-modes.md`, row 70).
fn forward_for_another_term_is_rejected(dir: &Path) -> TestResult {
    block_on(async {
        let single_node = SingleNode::start(dir).await?;
        let term = single_node.wait_until_leader().await?;
        let node = single_node.spawn_node();
        let mut accepted = None;
        for other in [Term(term.0 - 1), Term(term.0 + 1), Term(0)] {
            let response = node
                .serve_forwarded(NodeId(2), forwarded_grant(other, u64::MAX))
                .await
                .response;
            let rejected = matches!(&response, Some(Response::Failure(failure)) if failure.kind() == forward_failure::Kind::NotLeader);
            if !rejected {
                accepted = Some((other, response));
                break;
            }
        }
        let leases = single_node.hub.view().state.lease_count();
        node.shut_down().await;
        drop(node);
        single_node.stop().await?;
        Ok(match accepted {
            Some((other, response)) => Err(format!(
                "the leader of term {term} accepted a GrantLease addressed to term {other}: response {response:?}, \
                 lease count {leases}"
            )),
            None if leases > 0 => Err(format!(
                "all GrantLease requests were rejected, but {leases} leases were created"
            )),
            None => Ok("3 forwarded writes addressed to other terms were rejected and not applied".to_owned()),
        })
    })
}

/// Checks that a node answers `ConfirmLeader` positively only for the leader and term of its latest vote. Linearizable
/// reads depend on this.
fn node_confirms_only_the_leader_it_voted_for(dir: &Path) -> TestResult {
    block_on(async {
        let single_node = SingleNode::start(dir).await?;
        let term = single_node.wait_until_leader().await?;
        let node = single_node.spawn_node();
        let own_id = node.node_id();
        let cases = [
            (own_id, term, true),
            (own_id, Term(term.0 - 1), false),
            (own_id, Term(term.0 + 1), false),
            (NodeId(2), term, false),
            (NodeId(2), Term(term.0 - 1), false),
        ];
        let mut mismatch = None;
        for (leader, leader_term, should_confirm) in cases {
            let request = ForwardRequest {
                seq: 1,
                term: leader_term.0,
                request: Some(Request::ConfirmLeader(ConfirmLeaderRequest {})),
            };
            let response = node.serve_forwarded(leader, request).await.response;
            if matches!(response, Some(Response::ConfirmedThrough(_))) != should_confirm {
                mismatch = Some((leader, leader_term, response));
                break;
            }
        }
        node.shut_down().await;
        drop(node);
        single_node.stop().await?;
        Ok(match mismatch {
            Some((leader, leader_term, response)) => Err(format!(
                "node {own_id} voted for itself in term {term}, but when it was asked to confirm node {leader} in term \
                 {leader_term}, it responded {response:?}"
            )),
            None => Ok(format!(
                "all {} ConfirmLeader responses matched the node's vote",
                cases.len()
            )),
        })
    })
}

/// Checks that all pages of a list have the same revision, despite concurrent writes.
fn list_pages_have_one_revision(dir: &Path) -> TestResult {
    const INITIAL_WRITES: u64 = 10;
    const WRITES_BETWEEN_PAGES: u64 = 5;
    block_on(async {
        let single_node = SingleNode::start(dir).await?;
        let term = single_node.wait_until_leader().await?;
        let node = single_node.spawn_node();
        for number in 0..INITIAL_WRITES {
            single_node.register(term, number).await?;
        }
        let first = node.state();
        let pin = node.pins().pin(first.clone(), None);
        for number in INITIAL_WRITES..INITIAL_WRITES + WRITES_BETWEEN_PAGES {
            single_node.register(term, number).await?;
        }
        let (next, current) = (
            node.pins().get(pin).ok_or("the state is no longer pinned"),
            node.state(),
        );
        node.shut_down().await;
        drop(node);
        single_node.stop().await?;
        let next = next?;
        let summary = |state: &State| (state.revision(), state.instance_count());
        if summary(&current) == summary(&first) {
            return Err("invalid test: the writes between the two pages didn't change the state".into());
        }
        Ok(if summary(&next) == summary(&first) {
            Ok(format!(
                "the next page has the same revision and number of instances as the first: {:?}",
                summary(&next)
            ))
        } else {
            Err(format!(
                "list pages are inconsistent after {WRITES_BETWEEN_PAGES} concurrent writes: (revision, instance \
                 count) is {:?} on the first page and {:?} on the second",
                summary(&first),
                summary(&next)
            ))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the tests without injected bugs. `faults injected-bugs` runs them with the bugs, too.
    #[test]
    fn all_tests_pass_without_injected_bugs() {
        // Skip the test that needs the `faults` binary. `tests/storage/failure.rs` has an equivalent test.
        for (name, test) in TESTS.iter().filter(|(name, _)| *name != SUBPROCESS_TEST_NAME) {
            let dir = tempfile::tempdir().unwrap();
            match run_with_timeout(*test, dir.path()).unwrap() {
                Ok(checked) => println!("{name}: {checked}"),
                Err(description) => panic!("{name}: {description}"),
            }
        }
    }
}
