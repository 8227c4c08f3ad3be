//! Tests of `roster drain` on a real cluster.

use roster_core::wire::v1::{GetRequest, Instance, instance::Status};
use rustix::process::Signal;

use crate::{
    client::subprocess::{RunningCommand, run_roster},
    service::{
        harness::processes::{Cluster, Node},
        support::{View, key, new_instance, next_message, put, watch_service_request},
    },
};

async fn get_instance(node: &Node) -> Instance {
    let request = GetRequest {
        key: Some(key("web", "a")),
        read: None,
    };
    let response = node.registry().await.get(request).await.expect("the instance exists");
    response.into_inner().instance.expect("the response has a record")
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_survives_a_restart_of_the_owner() {
    let cluster = Cluster::start(1).await;
    let endpoint = cluster.endpoints();
    let roster = |args: &[&str]| run_roster(&endpoint, args);
    let start = || RunningCommand::start(&endpoint, &["run", "web/a", "--", "sleep", "60"]);
    let stop = |run: RunningCommand| {
        run.send_signal(Signal::TERM);
        run.wait();
    };
    assert_eq!(roster(&["drain", "web/a"]).code, Some(1), "the instance is unknown");
    let run = start();
    run.wait_for_output("registered, UP");
    roster(&["drain", "web/a"]).assert_success();
    stop(run);
    let drains = roster(&["drains"]).assert_success();
    assert!(drains.lines()[1].starts_with("web      a   no "), "{}", drains.out);
    assert_eq!(roster(&["drains", "web"]).assert_success().lines().len(), 2);
    assert_eq!(roster(&["drains", "we"]).assert_success().lines().len(), 1);

    let run = start();
    run.wait_for_output("registered, DRAINING");
    let list = roster(&["list", "web"]).assert_success();
    assert!(list.lines()[1].ends_with("drained (owner: UP)"), "{}", list.out);
    roster(&["undrain", "web/a"]).assert_success();
    assert_eq!(get_instance(&cluster.nodes[0]).await.status(), Status::Up);
    assert_eq!(roster(&["drains"]).assert_success().lines().len(), 1);
    stop(run);
}

#[tokio::test(flavor = "multi_thread")]
async fn record_that_is_written_back_keeps_the_owners_status() {
    let cluster = Cluster::start(1).await;
    let (node, endpoint) = (&cluster.nodes[0], cluster.endpoints());
    put(&mut node.registry().await, new_instance("web", "a", 0)).await;
    run_roster(&endpoint, &["drain", "web/a"]).assert_success();
    let drained = get_instance(node).await;
    assert_eq!(drained.status(), Status::Draining);
    put(&mut node.registry().await, drained.clone()).await;
    assert_eq!(get_instance(node).await, drained);

    run_roster(&endpoint, &["undrain", "web/a"]).assert_success();
    put(&mut node.registry().await, drained).await;
    let undrained = get_instance(node).await;
    assert_eq!((undrained.status(), undrained.drain), (Status::Up, None));
}

#[cfg(feature = "etcd-client-tests")]
#[tokio::test(flavor = "multi_thread")]
async fn drain_wait_counts_watchers_on_all_nodes() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    put(&mut cluster.nodes[leader].registry().await, new_instance("web", "a", 0)).await;
    let mut watches = Vec::new();
    for node in &cluster.nodes {
        for service in ["web", "unrelated"] {
            let stream = node.registry().await.watch(watch_service_request(service)).await;
            watches.push(stream.expect("the watch starts").into_inner());
        }
    }
    let mut etcd = etcd_client::Client::connect([cluster.nodes[0].url()], None)
        .await
        .unwrap();
    let mut etcd_watch = etcd.watch("/roster/default/web/a", None).await.unwrap();
    assert!(etcd_watch.message().await.unwrap().unwrap().created());
    let counts = cluster.nodes[0]
        .registry()
        .await
        .watch_services(roster_core::wire::v1::WatchServicesRequest::default())
        .await;
    let mut counts = counts.expect("the watch starts").into_inner();
    next_message(&mut counts).await.expect("a snapshot");

    let endpoint = cluster.nodes[leader].addresses.client.to_string();
    let output = run_roster(&endpoint, &["drain", "web/a", "--wait"]).assert_success();
    assert_eq!(output.lines()[1], "4 of 4 watchers have seen it");
    let drained = get_instance(&cluster.nodes[leader]).await;
    for watch in watches.iter_mut().step_by(2) {
        let mut view = View::default();
        view.read_until_revision(watch, drained.mod_revision).await;
        assert_eq!(view.records["a"].status(), Status::Draining);
    }
    cluster.assert_equal_states().await;

    let follower = (leader + 1) % 3;
    cluster.nodes[follower].pause();
    let output = run_roster(&endpoint, &["undrain", "web/a", "--wait", "--timeout=3s"]);
    cluster.nodes[follower].resume();
    let expected = format!("cannot count the watchers on n{}: it cannot be reached", follower + 1);
    assert!(output.code == Some(3) && output.err.contains(&expected), "{output:?}");
    assert_eq!(get_instance(&cluster.nodes[leader]).await.status(), Status::Up);
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_wait_times_out_if_watcher_stalls() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.nodes[0].registry().await;
    let mut stalled = cluster.nodes[0].registry().await;
    let watch = stalled
        .watch(watch_service_request("web"))
        .await
        .expect("the watch starts");
    // These changes overflow the client's flow control window and the node's buffers.
    for number in 0..150 {
        put(&mut client, new_instance("web", "a", 60_000 + number)).await;
    }
    let output = run_roster(&cluster.endpoints(), &["drain", "web/a", "--wait", "--timeout=2s"]);
    let expected = "roster: 0 of 1 watchers have seen it; 1 still pending on n1\n\
                    error: the change is in effect, but waiting timed out after 2s: 0 of 1 watchers have seen it; \
                    1 still pending on n1\n";
    assert_eq!((output.code, output.err.as_str()), (Some(1), expected));

    let mut watch = watch.into_inner();
    let reader = tokio::spawn(async move { while next_message(&mut watch).await.is_ok() {} });
    let output = run_roster(&cluster.endpoints(), &["drain", "web/a", "--wait"]).assert_success();
    assert_eq!(
        output.lines(),
        ["default/web/a is already drained", "1 of 1 watchers have seen it"]
    );
    reader.abort();
}
