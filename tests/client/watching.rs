//! Tests watch failover. The client must not lose or duplicate changes, or expose a partially received batch of
//! changes.

use std::time::{Duration, Instant};

use roster_client::{ErrorKind, WatchEvent, Watcher};
use roster_core::wire::{
    error::Reason,
    time::duration_to_proto,
    v1::{self, selector::Scope, watch_request::Start},
};

use crate::client::{
    new_client,
    node::{Mode, Node, WatchScript},
    registry::{CLUSTER_ID, Registry},
    start_nodes, with_timeout,
};

fn watch_all_request(start: Option<Start>) -> v1::WatchRequest {
    v1::WatchRequest {
        selector: Some(v1::Selector {
            scope: Some(Scope::AllServices(true)),
            ..Default::default()
        }),
        progress_interval: Some(duration_to_proto(Duration::from_millis(100))),
        start,
        ..Default::default()
    }
}

fn new_watcher(nodes: &[&Node], start: Option<Start>) -> Watcher {
    Watcher::new(new_client(nodes), watch_all_request(start))
}

fn instance_ids(watcher: &Watcher) -> Vec<String> {
    let instances = watcher.view().instances();
    instances
        .filter_map(|instance| Some(instance.key.as_ref()?.id.clone()))
        .collect()
}

/// Returns the next snapshot or batch of changes, along with any other events received before it.
async fn next_step(watcher: &mut Watcher) -> (roster_client::Step, Vec<WatchEvent>) {
    let mut events = Vec::new();
    loop {
        match with_timeout("a snapshot or changes", watcher.next())
            .await
            .expect("the watch continues")
        {
            WatchEvent::Step(step) => return (step, events),
            other => events.push(other),
        }
    }
}

fn revisions(step: &roster_client::Step) -> Vec<i64> {
    step.changes().map(|change| change.revision).collect()
}

#[tokio::test]
async fn watch_sends_snapshot_then_changes() {
    let registry = Registry::new();
    let [node] = start_nodes(&registry);
    registry.put("web", "1");
    let mut watcher = new_watcher(&[&node], None);
    let (first, _) = next_step(&mut watcher).await;
    assert!(first.snapshot && first.reset.is_none());
    assert_eq!(instance_ids(&watcher), ["1"]);
    let revision = registry.put("web", "2");
    let (second, _) = next_step(&mut watcher).await;
    assert!(!second.snapshot);
    assert_eq!(revisions(&second), [revision]);
    assert_eq!(instance_ids(&watcher), ["1", "2"]);
    assert_eq!(watcher.position().map(|position| position.revision), Some(revision));
}

#[tokio::test]
async fn idle_watch_reports_progress() {
    let registry = Registry::new();
    let [node] = start_nodes(&registry);
    let mut watcher = new_watcher(&[&node], None);
    next_step(&mut watcher).await;
    let event = with_timeout("progress", watcher.next())
        .await
        .expect("the watch continues");
    assert!(matches!(event, WatchEvent::Progress(_)), "{event:?}");
}

#[tokio::test]
async fn watch_resumes_on_another_node() {
    let registry = Registry::new();
    let [mut first, second] = start_nodes(&registry);
    registry.put("web", "1");
    let mut watcher = new_watcher(&[&first, &second], None);
    next_step(&mut watcher).await;
    first.stop();
    let revision = registry.put("web", "2");
    let (next, events) = next_step(&mut watcher).await;
    assert!(!next.snapshot, "the watch resumes without a snapshot");
    assert_eq!(revisions(&next), [revision], "no change is repeated or missing");
    assert!(
        events.iter().any(|event| matches!(event, WatchEvent::Interrupted(_))),
        "{events:?}"
    );
    let endpoint = events.iter().find_map(|event| match event {
        WatchEvent::Resumed(endpoint) => Some(endpoint.to_string()),
        _ => None,
    });
    assert_eq!(endpoint, Some(second.address.to_string()));
}

#[tokio::test]
async fn partial_snapshot_is_never_returned() {
    let registry = Registry::new();
    let [first, second] = start_nodes(&registry);
    for id in ["1", "2", "3"] {
        registry.put("web", id);
    }
    first.set_watch_script(WatchScript {
        split_changes: true,
        break_after: Some(2),
        ..WatchScript::default()
    });
    second.set_watch_script(WatchScript {
        split_changes: true,
        ..WatchScript::default()
    });
    let mut watcher = new_watcher(&[&first, &second], None);
    let event = with_timeout("the interruption", watcher.next())
        .await
        .expect("the watch continues");
    assert!(matches!(event, WatchEvent::Interrupted(_)), "{event:?}");
    assert!(watcher.view().is_empty() && watcher.position().is_none());
    let (snapshot, _) = next_step(&mut watcher).await;
    assert!(snapshot.snapshot);
    assert_eq!(snapshot.messages.len(), 3);
    assert_eq!(instance_ids(&watcher), ["1", "2", "3"]);
}

#[tokio::test]
async fn old_view_remains_until_snapshot_is_complete() {
    let registry = Registry::new();
    let [mut first, second, third] = start_nodes(&registry);
    registry.put("web", "1");
    let mut watcher = new_watcher(&[&first, &second, &third], None);
    next_step(&mut watcher).await;
    first.stop();
    // Compact the history so that the second node has to send a snapshot, and break its stream partway through.
    registry.put("web", "2");
    registry.put("web", "3");
    let newest = registry.state().revision;
    registry.state().compacted_revision = newest;
    second.set_watch_script(WatchScript {
        split_changes: true,
        break_after: Some(2),
        ..WatchScript::default()
    });
    let mut interruptions = 0;
    let reset = loop {
        match with_timeout("a reset", watcher.next())
            .await
            .expect("the watch continues")
        {
            WatchEvent::Step(step) => break step,
            WatchEvent::Interrupted(_) => {
                interruptions += 1;
                assert_eq!(instance_ids(&watcher), ["1"], "the old view is still served");
            }
            WatchEvent::Progress(_) | WatchEvent::Resumed(_) => {}
        }
    };
    assert_eq!(interruptions, 2, "expected one interruption per failed node");
    assert!(reset.snapshot);
    assert_eq!(reset.reset, Some(v1::reset::Reason::Compacted));
    assert_eq!(instance_ids(&watcher), ["1", "2", "3"]);
}

#[tokio::test]
async fn position_from_another_cluster_causes_reset() {
    let registry = Registry::new();
    let [node] = start_nodes(&registry);
    registry.put("web", "1");
    let position = v1::Position {
        cluster_id: "00000000cafecafe".into(),
        revision: 9_999,
    };
    let mut watcher = new_watcher(&[&node], Some(Start::After(position)));
    let (first, _) = next_step(&mut watcher).await;
    assert_eq!(first.reset, Some(v1::reset::Reason::OtherCluster));
    assert_eq!(instance_ids(&watcher), ["1"]);
}

#[tokio::test]
async fn watch_after_position_returns_later_changes() {
    let registry = Registry::new();
    let [node] = start_nodes(&registry);
    let revision = registry.put("web", "1");
    let later = registry.put("web", "2");
    let after = v1::Position {
        cluster_id: CLUSTER_ID.into(),
        revision,
    };
    let mut watcher = new_watcher(&[&node], Some(Start::After(after)));
    let (first, _) = next_step(&mut watcher).await;
    assert!(!first.snapshot);
    assert_eq!(revisions(&first), [later]);
}

#[tokio::test]
async fn watcher_fails_over_from_unresponsive_node() {
    let registry = Registry::new();
    let [first, second] = start_nodes(&registry);
    first.set_watch_script(WatchScript {
        suppress_progress: true,
        ..WatchScript::default()
    });
    let mut watcher = new_watcher(&[&first, &second], None);
    next_step(&mut watcher).await;
    let event = with_timeout("the interruption", watcher.next())
        .await
        .expect("the watch continues");
    assert!(
        matches!(&event, WatchEvent::Interrupted(error) if matches!(error.kind, ErrorKind::Timeout(_))),
        "{event:?}"
    );
    let (next, _) = {
        registry.put("web", "1");
        next_step(&mut watcher).await
    };
    assert_eq!(next.changes().count(), 1);
}

#[tokio::test]
async fn watcher_fails_over_from_node_without_quorum() {
    let registry = Registry::new();
    let [first, second] = start_nodes(&registry);
    first.set_watch_script(WatchScript {
        cancel_after: Some((1, Reason::NoQuorum)),
        ..WatchScript::default()
    });
    let mut watcher = new_watcher(&[&first, &second], None);
    next_step(&mut watcher).await;
    let event = loop {
        match with_timeout("the interruption", watcher.next())
            .await
            .expect("the watch continues")
        {
            WatchEvent::Progress(_) => {}
            other => break other,
        }
    };
    let WatchEvent::Interrupted(error) = event else {
        panic!("{event:?}");
    };
    assert_eq!(error.reason(), Some(Reason::NoQuorum));
    let event = with_timeout("the watch to resume", watcher.next())
        .await
        .expect("the watch continues");
    assert!(matches!(event, WatchEvent::Resumed(_)), "{event:?}");
}

#[tokio::test]
async fn watcher_backs_off_after_short_lived_streams() {
    let registry = Registry::new();
    let [first, second] = start_nodes(&registry);
    registry.put("web", "1");
    registry.put("web", "2");
    for node in [&first, &second] {
        node.set_watch_script(WatchScript {
            split_changes: true,
            break_after: Some(1),
            ..WatchScript::default()
        });
    }
    let mut watcher = new_watcher(&[&first, &second], None);
    let started_at = Instant::now();
    while first.call_count("watch") < 7 {
        with_timeout("an event", watcher.next())
            .await
            .expect("the watch continues");
    }
    // The client has tried both nodes six times, with a backoff that starts at 25 ms or more and doubles each time.
    assert!(started_at.elapsed() >= Duration::from_millis(1_500));
}

#[tokio::test]
async fn rejected_watch_returns_error() {
    let registry = Registry::new();
    let [first, second] = start_nodes(&registry);
    first.set_mode(Mode::Rejecting(Reason::RevisionInFuture, None));
    let mut watcher = new_watcher(&[&first, &second], None);
    let error = with_timeout("the error", watcher.next())
        .await
        .expect_err("the request is rejected");
    assert_eq!(error.reason(), Some(Reason::RevisionInFuture));
    assert_eq!(second.call_count("watch"), 0);
}
