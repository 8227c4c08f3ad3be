//! Tests watches under backpressure. Queued watch steps are merged, and unsent steps must not be treated as delivered.
//!
//! Everything runs on one thread with no network buffers, so a watch whose client stops reading blocks after exactly
//! [`SEND_BUFFER_LEN`] messages.

use std::{collections::BTreeMap, time::Duration};

use futures_util::FutureExt as _;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use roster::{
    node::Node,
    service::Api,
    watch::HubLimits,
    wire::v1::{WatchRequest, WatchResponse, registry_client::RegistryClient, watch_response::Kind},
};
use tonic::Streaming;

use super::fixture::{deregister, put, put_many, registry, run_test};
use crate::support::{View, next, of, proto_duration};

/// The length of the client's stall. A healthy node confirms its freshness about every 0.5 s, so the stall spans
/// several confirmations.
const READ_PAUSE: Duration = Duration::from_millis(1_500);
/// The capacity of the send buffer, in messages. A single client read may drain the whole buffer.
const SEND_BUFFER_LEN: u64 = 4;

/// Watches `web`, starting with a snapshot.
async fn watch(client: &mut RegistryClient<Api>, progress: Duration) -> Streaming<WatchResponse> {
    let request = WatchRequest {
        selector: Some(of("web")),
        progress_interval: Some(proto_duration(progress)),
        ..WatchRequest::default()
    };
    client.watch(request).await.unwrap().into_inner()
}

/// Opens a watch without PROGRESS messages and reads until instance 0 is in the view.
async fn quiet_watch(node: &Node, view: &mut View) -> Streaming<WatchResponse> {
    let first = put(node, 0, "first").await;
    let mut watch = watch(&mut registry(node), Duration::from_secs(3_600)).await;
    view.reach(&mut watch, first.as_i64()).await;
    watch
}

fn age_of(message: &WatchResponse) -> Duration {
    let age = message.header.as_ref().and_then(|header| header.age);
    age.expect("the header has an age")
        .try_into()
        .expect("the age isn't negative")
}

#[test]
fn unsent_step_increases_age() {
    run_test(1, HubLimits::default(), 0, async |nodes| {
        let node = &nodes.nodes[0];
        let mut view = View::default();
        let mut watch = quiet_watch(node, &mut view).await;
        // Steps that touch the same instance can't be merged, so each gets its own message. The node only detects the
        // conflict after dequeuing the next step, which it then holds for the next message.
        let steps = 2 * SEND_BUFFER_LEN + 2;
        let mut last = 0;
        for number in 1..=steps {
            last = put(node, 0, &format!("text {number}")).await.as_i64();
        }
        // The first read drains the send buffer, which refills and blocks on the second-to-last message. The watch's
        // queue is now empty even though the last step is unsent, because the node has already dequeued it.
        view.take(next(&mut watch).await.unwrap());
        tokio::time::sleep(READ_PAUSE).await;
        for number in 2..=steps {
            let message = next(&mut watch).await.unwrap();
            let (revision, age) = (message.position.as_ref().unwrap().revision, age_of(&message));
            if number == steps - 1 {
                assert_eq!(revision, last - 1);
                assert!(
                    age >= READ_PAUSE,
                    "the message lacks a change that was acknowledged {READ_PAUSE:?} ago, but has an age of {age:?}"
                );
            }
            if number == steps {
                assert_eq!(revision, last);
                assert!(age < READ_PAUSE, "the message is complete, but has an age of {age:?}");
            }
            view.take(message);
        }
        assert_eq!(view.records["i000000"].version, format!("text {steps}"));
    });
}

#[test]
fn only_steps_of_different_instances_are_merged() {
    run_test(1, HubLimits::default(), 0, async |nodes| {
        let node = &nodes.nodes[0];
        let mut view = View::default();
        let mut watch = quiet_watch(node, &mut view).await;
        // Fill the send buffer and block on one more message, so that later steps queue up.
        for number in 1..=SEND_BUFFER_LEN + 1 {
            put(node, 0, &format!("text {number}")).await;
        }
        let mut ends = Vec::new();
        for numbers in [10..30, 10..15] {
            let mut end = 0;
            for number in numbers {
                end = put(node, number, &format!("text {}", ends.len())).await.as_i64();
            }
            ends.push(end);
        }
        for number in 1..=SEND_BUFFER_LEN + 1 {
            let message = next(&mut watch).await.unwrap();
            assert_eq!(message.changes.len(), 1, "message {number}");
            view.take(message);
        }
        for (end, changes) in ends.into_iter().zip([20, 5]) {
            let message = next(&mut watch).await.unwrap();
            assert_eq!(message.position.as_ref().map(|position| position.revision), Some(end));
            assert_eq!(message.changes.len(), changes);
            assert!(message.changes.is_sorted_by_key(|change| change.revision));
            view.take(message);
        }
        assert_eq!(view.records.len(), 21);
    });
}

#[test]
fn unsent_catch_up_does_not_count_as_sent() {
    let limits = HubLimits {
        queue_changes: 8,
        history_changes: 256,
        ..HubLimits::default()
    };
    run_test(1, limits, 0, async |nodes| {
        let node = &nodes.nodes[0];
        let mut view = View::default();
        let mut watch = quiet_watch(node, &mut view).await;
        for number in 1..=SEND_BUFFER_LEN + 1 {
            put(node, 0, &format!("text {number}")).await;
        }
        // Overflow the queue, forcing the watch to catch up from the history in one step that spans many messages.
        for first in [100, 130, 160, 190] {
            put_many(node, first..first + 30, 60_000).await;
        }
        loop {
            let message = next(&mut watch).await.unwrap();
            let is_partial = message.more;
            view.take(message);
            if is_partial {
                break;
            }
        }
        // While the rest of the catch-up step is blocked, overflow the queue again and compact the history.
        let last = put_many(node, 1_000..1_400, 10).await;
        let mut snapshots = 0;
        while view.position.as_ref().unwrap().revision < last.as_i64() {
            let message = next(&mut watch).await.unwrap();
            snapshots += usize::from(message.kind() == Kind::Snapshot);
            view.take(message);
        }
        assert_eq!(view.records.len(), 1 + 120 + 400);
        assert_eq!(
            (snapshots, view.resets),
            (0, 0),
            "the watch received a snapshot instead of the difference"
        );
    });
}

#[test]
fn delayed_progress_does_not_overtake_changes() {
    run_test(1, HubLimits::default(), 0, async |nodes| {
        let node = &nodes.nodes[0];
        let interval = Duration::from_millis(100);
        let (mut view, mut expected) = (View::default(), ExpectedVersions::default());
        let first = put(node, 0, "first").await;
        expected.at(first.as_i64()).insert(id(0), "first".to_owned());
        let mut watch = watch(&mut registry(node), interval).await;
        expected.take(&mut view, next(&mut watch).await.unwrap());
        // Let PROGRESS messages fill the send buffer, with one more blocked behind them.
        tokio::time::sleep(interval * u32::try_from(SEND_BUFFER_LEN + 3).unwrap()).await;
        let second = put(node, 0, "second").await;
        expected.at(second.as_i64()).insert(id(0), "second".to_owned());
        let mut progress_count = 0;
        while view.position.as_ref().unwrap().revision < second.as_i64() {
            let message = next(&mut watch).await.unwrap();
            progress_count += u64::from(message.kind() == Kind::Progress);
            expected.take(&mut view, message);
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
        run_test(1, HubLimits::default(), 0, async |nodes| {
            let mut rng = StdRng::seed_from_u64(seed);
            let node = &nodes.nodes[0];
            let mut watch = watch(&mut registry(node), Duration::from_millis(100)).await;
            let mut view = View::default();
            let mut expected = ExpectedVersions::default();
            for turn in 0..60 {
                for _ in 0..rng.random_range(0..12) {
                    let number = rng.random_range(0..8);
                    if rng.random_ratio(1, 5) {
                        let revision = deregister(node, number).await;
                        expected.at(revision.as_i64()).remove(&id(number));
                    } else {
                        let text = format!("turn {turn}, {}", rng.random::<u32>());
                        let revision = put(node, number, &text).await;
                        expected.at(revision.as_i64()).insert(id(number), text);
                    }
                }
                for _ in 0..rng.random_range(0..12) {
                    // Let the watch task run.
                    tokio::task::yield_now().await;
                    let Some(message) = next(&mut watch).now_or_never() else {
                        break;
                    };
                    expected.take(&mut view, message.unwrap());
                }
            }
            let last = expected.last();
            let mut progress = 0;
            while progress < 2 {
                let message = next(&mut watch).await.unwrap();
                let is_progress = message.kind() == Kind::Progress;
                expected.take(&mut view, message);
                progress += usize::from(is_progress && view.position.as_ref().is_some_and(|at| at.revision == last));
            }
        });
    }
}

fn id(number: u64) -> String {
    format!("i{number:06}")
}

/// The expected `version` of every instance at each revision.
#[derive(Default)]
struct ExpectedVersions(BTreeMap<i64, BTreeMap<String, String>>);

impl ExpectedVersions {
    /// Returns the expected versions at `revision`. A new revision starts as a copy of the previous one.
    fn at(&mut self, revision: i64) -> &mut BTreeMap<String, String> {
        let before = self
            .0
            .last_key_value()
            .map(|(_, versions)| versions.clone())
            .unwrap_or_default();
        self.0.entry(revision).or_insert(before)
    }

    fn last(&self) -> i64 {
        self.0.last_key_value().map_or(0, |(revision, _)| *revision)
    }

    /// Applies a message to a view. After a complete step, the view must match the expected versions.
    fn take(&self, view: &mut View, message: WatchResponse) {
        let is_complete = !message.more;
        view.take(message);
        if !is_complete {
            return;
        }
        let revision = view.position.as_ref().unwrap().revision;
        let versions = self
            .0
            .range(..=revision)
            .next_back()
            .map(|(_, versions)| versions.clone());
        let seen: BTreeMap<String, String> = view
            .records
            .iter()
            .map(|(id, record)| (id.clone(), record.version.clone()))
            .collect();
        assert_eq!(seen, versions.unwrap_or_default(), "at revision {revision}");
    }
}
