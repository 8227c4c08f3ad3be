//! Directed tests, for bugs that random faults reveal rarely or never. Each verifies one promise at the one place where
//! the code keeps it, so it doesn't depend on luck.
//!
//! A test returns a summary, or a description of the violation. Without an injected bug, all of them must pass, which
//! is also verified by `cargo test`.

use std::{
    path::Path,
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use roster::{
    lease_clock::LeaseClock,
    model::{LeaseId, LeaseTime, NodeId, Scope, Selector, Term},
    peer::Consensus as _,
    registry::State,
    storage::{DataDir, LogStorage as _, LogStore, Marker, RawEntry},
    watch::{Delivery, Start},
    wire::internal::{
        self, ConfirmLeaderRequest, ForwardCommand, ForwardRequest, forward_failure, forward_request::Request,
        forward_response::Response,
    },
};

use super::single_node::{SetupError, SingleNode, identity};
use crate::harness::{copy_dir, writes};

/// The result of a directed test: a summary, or a description of the violation.
pub(super) type TestResult = Result<Result<String, String>, SetupError>;

/// A directed test. It gets an empty directory for its files.
pub(super) type Test = fn(&Path) -> TestResult;

/// All directed tests, by the names that the table of injected bugs uses.
pub(super) const ALL: &[(&str, Test)] = &[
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
    (NEEDS_COMMAND_LINE, super::power::committed_snapshot_survives_power_cut),
];

/// The test that runs this program again. It therefore can't run in the test binary.
const NEEDS_COMMAND_LINE: &str = "committed_snapshot_survives_power_cut";

/// Returns the test with this name.
pub(super) fn named(name: &str) -> Option<Test> {
    ALL.iter().find(|(known, _)| *known == name).map(|(_, test)| *test)
}

/// The maximum duration of a test and of the programs that it starts, on a busy machine.
const TEST_MAX: Duration = Duration::from_secs(180);

/// Runs a test with a timeout. A test that hangs fails, and its thread is abandoned.
pub(super) fn run_with_timeout(test: Test, folder: &Path) -> TestResult {
    let folder = folder.to_owned();
    let (done, result) = mpsc::channel();
    thread::spawn(move || drop(done.send(test(&folder))));
    match result.recv_timeout(TEST_MAX) {
        Ok(result) => result,
        Err(mpsc::RecvTimeoutError::Timeout) => Err(format!("the test didn't end within {TEST_MAX:?}").into()),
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

/// Row 18 of `docs/reliability.md`: a node votes, loses power, restarts, and another candidate of the same term
/// requests its vote.
fn granted_vote_survives_power_cut(folder: &Path) -> TestResult {
    const TERM: u64 = 7;
    block_on(async {
        let (before, after) = (folder.join("before"), folder.join("after"));
        let single_node = SingleNode::start(&before).await?;
        let syncs = single_node.log.stats().syncs;
        if !request_vote(&single_node, 2, TERM).await? {
            return Err("a new node rejected the first vote request".into());
        }
        // The power cut happens now: the copy lacks everything that was only queued for the writer.
        copy_dir(&before, &after)?;
        let synced = single_node.log.stats().syncs > syncs;
        single_node.stop().await?;
        let single_node = SingleNode::start(&after).await?;
        let stored = single_node.log.marker(Marker::Vote);
        let twice = request_vote(&single_node, 3, TERM).await?;
        single_node.stop().await?;
        Ok(if twice || !synced || stored.is_none() {
            Err(format!(
                "in term {TERM}, n1 granted n2 its vote {} a sync; after a power cut, n1 restarted{} and{} granted n3 \
                 its vote in term {TERM}: {}",
                if synced { "after" } else { "without" },
                if stored.is_some() {
                    ""
                } else {
                    " without a vote on its disk"
                },
                if twice { "" } else { " has not yet" },
                if twice {
                    "two leaders in one term are possible"
                } else {
                    "only chance prevented a second vote"
                },
            ))
        } else {
            Ok(format!(
                "after a power cut, the node rejected a second candidate of term {TERM}"
            ))
        })
    })
}

/// Rows 8 and 19: the only voter of a cluster acknowledges a write, and the power may fail immediately afterwards.
fn acknowledged_write_is_synced(folder: &Path) -> TestResult {
    const WRITES: u64 = 200;
    block_on(async {
        let single_node = SingleNode::start(folder).await?;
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

/// Row 19: the log's writer confirms an append only after a sync.
fn confirmed_append_is_synced(folder: &Path) -> TestResult {
    const APPENDS: u64 = 100;
    let data_dir = DataDir::open(folder)?;
    let log = LogStore::open(&data_dir, |error| panic!("the log failed: {error}"))?;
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
            result = Err(format!("the append of record {index} was confirmed without a sync"));
            break;
        }
    }
    log.flush_and_close()?;
    Ok(result)
}

/// Invariant R1 after `kill -9` of all nodes: a node still knows its last commit, although no later write has taken the
/// commit marker to the disk. In a cluster with leases, the next stamp does that too soon to reveal a missing marker.
fn commit_marker_survives_kill(folder: &Path) -> TestResult {
    const MARKED_WITHIN: Duration = Duration::from_secs(5);
    let directory = folder.join("node");
    block_on(async {
        let single_node = SingleNode::start(&directory).await?;
        let term = single_node.wait_until_leader().await?;
        let index = single_node.register(term, 0).await?.index;
        let started_at = Instant::now();
        let result = loop {
            let marker = single_node.log.marker(Marker::Committed);
            let killed = tempfile::tempdir_in(folder)?;
            copy_dir(&directory, killed.path())?;
            let log = LogStore::open(&DataDir::open(killed.path())?, |error| {
                panic!("the log failed: {error}")
            })?;
            let on_disk = log.marker(Marker::Committed);
            log.flush_and_close()?;
            if marker.is_some() && on_disk == marker {
                break Ok("the marker of the last commit reached the disk without a later write".to_owned());
            }
            if started_at.elapsed() > MARKED_WITHIN {
                break Err(format!(
                    "{MARKED_WITHIN:?} after the commit of log index {index}, its marker is still missing on the disk"
                ));
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        };
        single_node.stop().await?;
        Ok(result)
    })
}

/// Rows 41 to 53, for the lease clock alone: a renewal is stamped after a long time without a quorum, and then the
/// quorum returns. Until the lease's TTL has passed, no stamp may exceed its deadline.
fn lease_time_does_not_jump_after_pause(_folder: &Path) -> TestResult {
    let ms = Duration::from_millis;
    let mut checked = 0;
    for silence in (0..=10_000).step_by(250) {
        let ttl = ms(2_000);
        let mut clock = LeaseClock::begin(LeaseTime(0), ms(0));
        let renewed = clock.step(ms(silence), ms(0));
        let deadline = renewed.after(ttl);
        for passed in (0..2_000).step_by(100) {
            let now = ms(silence + passed);
            let stamp = clock.step(now, now);
            checked += 1;
            if stamp > deadline {
                return Ok(Err(format!(
                    "after {silence} ms without a quorum, a renewal was stamped {renewed:?}, so the deadline of its \
                     lease (TTL {ttl:?}) is {deadline:?}; {passed} ms later the stamp was {stamp:?}, which ends the \
                     lease {:?} early",
                    ttl - ms(passed)
                )));
            }
        }
    }
    Ok(Ok(format!(
        "{checked} stamps, after 41 different times without a quorum"
    )))
}

/// Invariant W11 without faults: an open watch soon receives what was acknowledged. The calm periods of simulations are
/// too short for this.
fn watch_receives_acknowledged_changes(folder: &Path) -> TestResult {
    const WRITES: u64 = 50;
    const SOON: Duration = Duration::from_secs(5);
    block_on(async {
        let single_node = SingleNode::start(folder).await?;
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
            let Ok(delivery) = tokio::time::timeout(SOON, watch.next()).await else {
                result = Err(format!(
                    "revision {revision} was acknowledged, but {SOON:?} later a watch of all instances had received \
                     nothing after revision {}",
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

/// Creates a GrantLease that another node forwards to the leader of a term.
fn grant(term: Term, propose_by_ns: u64) -> ForwardRequest {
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

/// Invariant I7, where the leader checks the deadline: a write that was delayed on the way is proposed in time or not
/// at all.
fn forwarded_write_is_rejected_after_deadline(folder: &Path) -> TestResult {
    block_on(async {
        let single_node = SingleNode::start(folder).await?;
        let term = single_node.wait_until_leader().await?;
        let node = single_node.node();
        let late = node.forwarded(NodeId(2), grant(term, 1)).await.response;
        let leases_after_late = single_node.hub.view().state.lease_count();
        let in_time = node.forwarded(NodeId(2), grant(term, u64::MAX)).await.response;
        node.shut_down().await;
        drop(node);
        single_node.stop().await?;
        if !matches!(in_time, Some(Response::Command(_))) {
            return Err(format!("a GrantLease that arrived in time got the response {in_time:?}").into());
        }
        Ok(
            if leases_after_late == 0 && matches!(late, Some(Response::Failure(_))) {
                Ok("a GrantLease after its deadline was rejected, and one in time wasn't".to_owned())
            } else {
                Err(format!(
                    "a GrantLease that arrived after its deadline got the response {late:?}, and there are \
                     {leases_after_late} leases now"
                ))
            },
        )
    })
}

/// Row 70: a forwarded write names the term that its sender knows, and the leader of another term rejects it.
fn forward_for_another_term_is_rejected(folder: &Path) -> TestResult {
    block_on(async {
        let single_node = SingleNode::start(folder).await?;
        let term = single_node.wait_until_leader().await?;
        let node = single_node.node();
        let mut accepted = None;
        for other in [Term(term.0 - 1), Term(term.0 + 1), Term(0)] {
            let response = node.forwarded(NodeId(2), grant(other, u64::MAX)).await.response;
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
                "the leader of term {term} accepted a GrantLease for the leader of term {other}: the response is \
                 {response:?}, and there are {leases} leases now"
            )),
            None if leases > 0 => Err(format!(
                "three GrantLease requests were rejected, but there are {leases} leases"
            )),
            None => Ok("3 writes that were forwarded to other terms were rejected and not applied".to_owned()),
        })
    })
}

/// A read index depends on the confirmations of voters, so a node must confirm only the leader that has its vote.
fn node_confirms_only_the_leader_it_voted_for(folder: &Path) -> TestResult {
    block_on(async {
        let single_node = SingleNode::start(folder).await?;
        let term = single_node.wait_until_leader().await?;
        let node = single_node.node();
        let own = node.node_id();
        let cases = [
            (own, term, true),
            (own, Term(term.0 - 1), false),
            (own, Term(term.0 + 1), false),
            (NodeId(2), term, false),
            (NodeId(2), Term(term.0 - 1), false),
        ];
        let mut wrong = None;
        for (leader, of, right) in cases {
            let request = ForwardRequest {
                seq: 1,
                term: of.0,
                request: Some(Request::ConfirmLeader(ConfirmLeaderRequest {})),
            };
            let response = node.forwarded(leader, request).await.response;
            if matches!(response, Some(Response::ConfirmedThrough(_))) != right {
                wrong = Some((leader, of, response));
                break;
            }
        }
        node.shut_down().await;
        drop(node);
        single_node.stop().await?;
        Ok(match wrong {
            Some((leader, of, response)) => Err(format!(
                "node {own} voted for itself in term {term}, but when it was asked to confirm node {leader} in term \
                 {of}, it responded {response:?}"
            )),
            None => Ok(format!("{} requests, each answered according to the vote", cases.len())),
        })
    })
}

/// All pages of a list must have the revision of the first one, whatever is written meanwhile.
fn list_pages_have_one_revision(folder: &Path) -> TestResult {
    const BEFORE: u64 = 10;
    const BETWEEN: u64 = 5;
    block_on(async {
        let single_node = SingleNode::start(folder).await?;
        let term = single_node.wait_until_leader().await?;
        let node = single_node.node();
        for number in 0..BEFORE {
            single_node.register(term, number).await?;
        }
        let first = node.state();
        let pin = node.pins().pin(first.clone());
        for number in BEFORE..BEFORE + BETWEEN {
            single_node.register(term, number).await?;
        }
        let (next, present) = (
            node.pins().get(pin).ok_or("the state is no longer pinned"),
            node.state(),
        );
        node.shut_down().await;
        drop(node);
        single_node.stop().await?;
        let next = next?;
        let summary = |state: &State| (state.revision(), state.instance_count());
        if summary(&present) == summary(&first) {
            return Err("the writes between the pages changed nothing".into());
        }
        Ok(if summary(&next) == summary(&first) {
            Ok(format!(
                "the next page has the same revision and number of instances as the first: {:?}",
                summary(&next)
            ))
        } else {
            Err(format!(
                "the first page of a list had {:?} (revision, instances), but {BETWEEN} registrations later the next \
                 one has {:?}",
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
    fn directed_tests_pass_without_injected_bugs() {
        // The omitted test has a counterpart in `tests/storage/failure.rs`.
        for (name, test) in ALL.iter().filter(|(name, _)| *name != NEEDS_COMMAND_LINE) {
            let folder = tempfile::tempdir().unwrap();
            match run_with_timeout(*test, folder.path()).unwrap() {
                Ok(checked) => println!("{name}: {checked}"),
                Err(description) => panic!("{name}: {description}"),
            }
        }
    }
}
