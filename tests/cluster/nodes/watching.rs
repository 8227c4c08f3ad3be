//! Tests watches under backpressure. The node must merge queued changes, and must not treat unsent changes as
//! delivered.
//!
//! Everything runs on one thread with no network buffers, so a watch whose client stops reading blocks after exactly
//! [`SEND_BUFFER_LEN`] messages.

use std::{collections::BTreeMap, time::Duration};

use futures_util::FutureExt as _;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use roster::{node::Node, service::Api};
use roster_core::{
    watch::HubLimits,
    wire::v1::{WatchRequest, WatchResponse, registry_client::RegistryClient, watch_response::Kind},
};
use tonic::Streaming;

use super::fixture::{deregister, in_process_client, put, put_many, run_test};
use crate::service::support::{View, next_message, proto_duration, service_selector};

/// The time for which the client stops reading. A healthy node verifies about every 0.5 s that its state is up to date,
/// so several checks happen during the stall.
const CLIENT_STALL_DURATION: Duration = Duration::from_millis(1_500);
/// The capacity of the send buffer, in messages. A single client read may drain the whole buffer.
const SEND_BUFFER_LEN: u64 = 1;

/// Watches `web`, starting with a snapshot.
async fn open_watch(client: &mut RegistryClient<Api>, progress: Duration) -> Streaming<WatchResponse> {
    let request = WatchRequest {
        selector: Some(service_selector("web")),
        progress_interval: Some(proto_duration(progress)),
        ..WatchRequest::default()
    };
    client.watch(request).await.unwrap().into_inner()
}

/// Opens a watch without PROGRESS messages and reads until instance 0 is in the view.
async fn watch_without_progress(node: &Node, view: &mut View) -> Streaming<WatchResponse> {
    let first = put(node, 0, "first").await;
    let mut watch = open_watch(&mut in_process_client(node), Duration::from_secs(3_600)).await;
    view.read_until_revision(&mut watch, first.as_i64()).await;
    watch
}

fn message_age(message: &WatchResponse) -> Duration {
    let age = message.header.as_ref().and_then(|header| header.age);
    age.expect("the header has an age")
        .try_into()
        .expect("the age isn't negative")
}

#[test]
fn message_age_accounts_for_unsent_changes() {
    run_test(1, HubLimits::default(), 0, async |cluster| {
        let node = &cluster.nodes[0];
        let mut view = View::default();
        let mut watch = watch_without_progress(node, &mut view).await;
        // Changes to the same instance can't be merged, so each is sent in its own message. Before sending a message,
        // the node dequeues the next change to see whether it can be merged. The node therefore always holds one change
        // that has left the queue but hasn't been sent.
        let steps = 2 * SEND_BUFFER_LEN + 2;
        let mut last = 0;
        for number in 1..=steps {
            last = put(node, 0, &format!("text {number}")).await.as_i64();
        }
        // The first read drains the send buffer. The node refills it and blocks on the second-to-last message. At that
        // point the watch's queue is empty, but the last change has not been sent.
        view.apply(next_message(&mut watch).await.unwrap());
        tokio::time::sleep(CLIENT_STALL_DURATION).await;
        for number in 2..=steps {
            let message = next_message(&mut watch).await.unwrap();
            let (revision, age) = (message.position.as_ref().unwrap().revision, message_age(&message));
            if number == steps - 1 {
                assert_eq!(revision, last - 1);
                assert!(
                    age >= CLIENT_STALL_DURATION,
                    "age is {age:?}, but the message lacks a change from {CLIENT_STALL_DURATION:?} ago"
                );
            }
            if number == steps {
                assert_eq!(revision, last);
                assert!(
                    age < CLIENT_STALL_DURATION,
                    "the message is complete, but has an age of {age:?}"
                );
            }
            view.apply(message);
        }
        assert_eq!(view.records["i000000"].version, format!("text {steps}"));
    });
}

#[test]
fn only_changes_to_different_instances_are_merged() {
    run_test(1, HubLimits::default(), 0, async |cluster| {
        let node = &cluster.nodes[0];
        let mut view = View::default();
        let mut watch = watch_without_progress(node, &mut view).await;
        // Write one more change than the send buffer holds, so that the sender blocks and later changes queue up.
        for number in 1..=SEND_BUFFER_LEN + 1 {
            put(node, 0, &format!("text {number}")).await;
        }
        let mut end_revisions = Vec::new();
        for numbers in [10..30, 10..15] {
            let mut end = 0;
            for number in numbers {
                end = put(node, number, &format!("text {}", end_revisions.len()))
                    .await
                    .as_i64();
            }
            end_revisions.push(end);
        }
        for number in 1..=SEND_BUFFER_LEN + 1 {
            let message = next_message(&mut watch).await.unwrap();
            assert_eq!(message.changes.len(), 1, "message {number}");
            view.apply(message);
        }
        for (end, changes) in end_revisions.into_iter().zip([20, 5]) {
            let message = next_message(&mut watch).await.unwrap();
            assert_eq!(message.position.as_ref().map(|position| position.revision), Some(end));
            assert_eq!(message.changes.len(), changes);
            assert!(message.changes.is_sorted_by_key(|change| change.revision));
            view.apply(message);
        }
        assert_eq!(view.records.len(), 21);
    });
}

#[test]
fn stalled_catch_up_loses_no_changes() {
    let limits = HubLimits {
        queue_changes: 8,
        history_changes: 256,
        ..HubLimits::default()
    };
    run_test(1, limits, 0, async |cluster| {
        let node = &cluster.nodes[0];
        let mut view = View::default();
        let mut watch = watch_without_progress(node, &mut view).await;
        for number in 1..=SEND_BUFFER_LEN + 1 {
            put(node, 0, &format!("text {number}")).await;
        }
        // Overflow the watch's queue. The watch then has to catch up from the history, which takes many messages.
        for first in [100, 130, 160, 190] {
            put_many(node, first..first + 30, 60_000).await;
        }
        loop {
            let message = next_message(&mut watch).await.unwrap();
            let is_partial = message.more;
            view.apply(message);
            if is_partial {
                break;
            }
        }
        // While the watch is blocked partway through catching up, overflow its queue again and compact the history.
        let last = put_many(node, 1_000..1_400, 10).await;
        let mut snapshots = 0;
        while view.position.as_ref().unwrap().revision < last.as_i64() {
            let message = next_message(&mut watch).await.unwrap();
            snapshots += usize::from(message.kind() == Kind::Snapshot);
            view.apply(message);
        }
        assert_eq!(view.records.len(), 1 + 120 + 400);
        assert_eq!(
            (snapshots, view.resets),
            (0, 0),
            "the watch received a snapshot instead of incremental changes"
        );
    });
}

#[test]
fn delayed_progress_does_not_overtake_changes() {
    run_test(1, HubLimits::default(), 0, async |cluster| {
        let node = &cluster.nodes[0];
        let interval = Duration::from_millis(100);
        let (mut view, mut expected) = (View::default(), ExpectedVersions::default());
        let first = put(node, 0, "first").await;
        expected
            .versions_mut(first.as_i64())
            .insert(instance_id(0), "first".to_owned());
        let mut watch = open_watch(&mut in_process_client(node), interval).await;
        expected.apply(&mut view, next_message(&mut watch).await.unwrap());
        // Let PROGRESS messages fill the send buffer, with one more blocked behind them.
        tokio::time::sleep(interval * u32::try_from(SEND_BUFFER_LEN + 3).unwrap()).await;
        let second = put(node, 0, "second").await;
        expected
            .versions_mut(second.as_i64())
            .insert(instance_id(0), "second".to_owned());
        let mut progress_count = 0;
        while view.position.as_ref().unwrap().revision < second.as_i64() {
            let message = next_message(&mut watch).await.unwrap();
            progress_count += u64::from(message.kind() == Kind::Progress);
            expected.apply(&mut view, message);
        }
        assert!(
            progress_count > SEND_BUFFER_LEN,
            "only {progress_count} PROGRESS messages"
        );
    });
}

#[test]
fn view_always_matches_its_position() {
    for seed in 1..=4 {
        println!("seed {seed}");
        run_test(1, HubLimits::default(), 0, async |cluster| {
            let mut rng = StdRng::seed_from_u64(seed);
            let node = &cluster.nodes[0];
            let mut watch = open_watch(&mut in_process_client(node), Duration::from_millis(100)).await;
            let mut view = View::default();
            let mut expected = ExpectedVersions::default();
            for round in 0..60 {
                for _ in 0..rng.random_range(0..12) {
                    let number = rng.random_range(0..8);
                    if rng.random_ratio(1, 5) {
                        let revision = deregister(node, number).await;
                        expected.versions_mut(revision.as_i64()).remove(&instance_id(number));
                    } else {
                        let text = format!("round {round}, {}", rng.random::<u32>());
                        let revision = put(node, number, &text).await;
                        expected
                            .versions_mut(revision.as_i64())
                            .insert(instance_id(number), text);
                    }
                }
                for _ in 0..rng.random_range(0..12) {
                    // Let the watch task run.
                    tokio::task::yield_now().await;
                    let Some(message) = next_message(&mut watch).now_or_never() else {
                        break;
                    };
                    expected.apply(&mut view, message.unwrap());
                }
            }
            let last = expected.last_revision();
            let mut progress = 0;
            while progress < 2 {
                let message = next_message(&mut watch).await.unwrap();
                let is_progress = message.kind() == Kind::Progress;
                expected.apply(&mut view, message);
                progress += usize::from(
                    is_progress && view.position.as_ref().is_some_and(|position| position.revision == last),
                );
            }
        });
    }
}

fn instance_id(number: u64) -> String {
    format!("i{number:06}")
}

/// The expected `version` of every instance at each revision.
#[derive(Default)]
struct ExpectedVersions(BTreeMap<i64, BTreeMap<String, String>>);

impl ExpectedVersions {
    /// Returns the expected versions at `revision`. A new revision starts as a copy of the previous one.
    fn versions_mut(&mut self, revision: i64) -> &mut BTreeMap<String, String> {
        let before = self
            .0
            .last_key_value()
            .map(|(_, versions)| versions.clone())
            .unwrap_or_default();
        self.0.entry(revision).or_insert(before)
    }

    fn last_revision(&self) -> i64 {
        self.0.last_key_value().map_or(0, |(revision, _)| *revision)
    }

    /// Applies a message to `view`. If it is the last message of an update, checks the view against the expected
    /// versions.
    fn apply(&self, view: &mut View, message: WatchResponse) {
        let is_complete = !message.more;
        view.apply(message);
        if !is_complete {
            return;
        }
        let revision = view.position.as_ref().unwrap().revision;
        let versions = self
            .0
            .range(..=revision)
            .next_back()
            .map(|(_, versions)| versions.clone());
        let actual: BTreeMap<String, String> = view
            .records
            .iter()
            .map(|(id, record)| (id.clone(), record.version.clone()))
            .collect();
        assert_eq!(actual, versions.unwrap_or_default(), "at revision {revision}");
    }
}
