//! Tests the conditions under which the client retries a call on another node.

use std::{net::TcpListener, time::Duration};

use roster_client::{Client, ErrorKind, Options};
use roster_core::wire::{
    error::{Reason, WriteOutcome},
    v1,
};

use crate::client::{
    new_client,
    node::{Mode, Node},
    registry::Registry,
    start_nodes, with_timeout,
};

fn key(id: &str) -> Option<v1::InstanceKey> {
    Some(v1::InstanceKey {
        namespace: String::new(),
        service: "web".into(),
        id: id.into(),
    })
}

fn update_request(id: &str) -> v1::UpdateRequest {
    v1::UpdateRequest {
        key: key(id),
        weight: Some(7),
        ..Default::default()
    }
}

fn register_request(id: &str) -> v1::RegisterRequest {
    v1::RegisterRequest {
        instance: Some(v1::Instance {
            key: key(id),
            address: "10.0.0.7".into(),
            ..Default::default()
        }),
        ..Default::default()
    }
}

#[tokio::test]
async fn call_fails_over_to_available_node() {
    let registry = Registry::new();
    let [first, second] = start_nodes(&registry);
    registry.put("web", "1");
    first.set_mode(Mode::Rejecting(Reason::NoLeader, Some(WriteOutcome::NotApplied)));
    let client = new_client(&[&first, &second]);
    let response = with_timeout("an update", client.update(update_request("1")))
        .await
        .expect("the update succeeds");
    assert_eq!(response.instance.and_then(|instance| instance.weight), Some(7));
    // The next call goes straight to the node that succeeded.
    let result = client
        .get(v1::GetRequest {
            key: key("1"),
            read: None,
        })
        .await;
    assert!(result.is_ok());
    assert_eq!((first.call_count("get"), second.call_count("get")), (0, 1));
}

#[tokio::test]
async fn retries_reuse_the_request_id() {
    let registry = Registry::new();
    let [first, second] = start_nodes(&registry);
    registry.put("web", "1");
    first.set_mode(Mode::UnknownOutcome);
    let client = new_client(&[&first, &second]);
    assert!(
        with_timeout("an update", client.update(update_request("1")))
            .await
            .is_ok()
    );
    assert!(
        with_timeout("an update", client.update(update_request("1")))
            .await
            .is_ok()
    );
    let (first, second) = (first.request_ids(), second.request_ids());
    assert_eq!(first[0], second[0]);
    assert_ne!(second[0], second[1], "each call has its own id");
    assert!(second[0].len() >= 32);
}

/// Starts a server that accepts one request and then closes the connection.
fn start_disconnecting_server() -> (String, std::thread::JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("the listener is bound").to_string();
    let thread = std::thread::spawn(move || {
        use std::io::{Read as _, Write as _};
        let (mut connection, _) = listener.accept().expect("the client connects");
        // Send an empty SETTINGS frame, so that the client considers the connection ready and sends its request.
        let mut bytes = [0; 1_024];
        let mut read = 0;
        connection
            .write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0])
            .expect("the connection is open");
        // Read 150 bytes, enough to cover the HTTP/2 preface, the client's initial frames and the start of the request.
        while read < 150 {
            match connection.read(&mut bytes) {
                Ok(0) | Err(_) => break,
                Ok(count) => read += count,
            }
        }
    });
    (address, thread)
}

#[tokio::test]
async fn call_is_retried_after_connection_breaks() {
    let registry = Registry::new();
    let node = Node::start("n1", &registry);
    registry.put("web", "1");
    let options = Options {
        random_start: false,
        ..Options::default()
    };

    let (bad_address, thread) = start_disconnecting_server();
    let addresses = format!("{bad_address},{}", node.address);
    let client = Client::new(addresses.parse().expect("valid endpoints"), options.clone());
    assert!(
        with_timeout("an update", client.update(update_request("1")))
            .await
            .is_ok()
    );
    assert_eq!(node.call_count("update"), 1);
    thread.join().expect("the thread doesn't panic");

    let (bad_address, thread) = start_disconnecting_server();
    let addresses = format!("{bad_address},{}", node.address);
    let client = Client::new(addresses.parse().expect("valid endpoints"), options);
    let result = with_timeout(
        "a read",
        client.get(v1::GetRequest {
            key: key("1"),
            read: None,
        }),
    )
    .await;
    assert!(result.is_ok(), "{result:?}");
    thread.join().expect("the thread doesn't panic");
}

#[tokio::test]
async fn write_skips_unreachable_node() {
    let registry = Registry::new();
    let [mut first, second] = start_nodes(&registry);
    registry.put("web", "1");
    first.stop();
    let client = new_client(&[&first, &second]);
    assert!(
        with_timeout("an update", client.update(update_request("1")))
            .await
            .is_ok()
    );
}

#[tokio::test]
#[ignore = "full tier: asserts a latency"]
async fn write_reports_not_applied_if_no_node_is_reachable() {
    let registry = Registry::new();
    let [mut first, mut second] = start_nodes(&registry);
    first.stop();
    second.stop();
    let client = new_client(&[&first, &second]);
    let started_at = std::time::Instant::now();
    let error = with_timeout("an update", client.update(update_request("1")))
        .await
        .expect_err("no node is running");
    assert!(matches!(error.kind, ErrorKind::Unreachable(_)), "{error:?}");
    assert_eq!(error.outcome(), Some(WriteOutcome::NotApplied));
    assert!(error.is_unavailable());
    assert!(
        started_at.elapsed() < Duration::from_secs(3),
        "{:?}",
        started_at.elapsed()
    );
}

#[tokio::test]
#[ignore = "full tier: asserts a latency"]
async fn call_without_quorum_fails_within_timeout() {
    let registry = Registry::new();
    let [first, second] = start_nodes(&registry);
    for node in [&first, &second] {
        node.set_mode(Mode::Rejecting(Reason::NoQuorum, Some(WriteOutcome::NotApplied)));
    }
    let client = new_client(&[&first, &second]);
    let started_at = std::time::Instant::now();
    let error = with_timeout("an update", client.update(update_request("1")))
        .await
        .expect_err("there is no quorum");
    assert_eq!(error.reason(), Some(Reason::NoQuorum));
    assert_eq!(error.outcome(), Some(WriteOutcome::NotApplied));
    assert!(
        started_at.elapsed() < Duration::from_secs(4),
        "{:?}",
        started_at.elapsed()
    );
    assert!(first.call_count("update") > 1 && second.call_count("update") > 1);
}

#[tokio::test]
async fn read_fails_over_from_unresponsive_node() {
    let registry = Registry::new();
    let [first, second] = start_nodes(&registry);
    registry.put("web", "1");
    first.set_mode(Mode::Unresponsive);
    let client = new_client(&[&first, &second]);
    let result = with_timeout(
        "a read",
        client.get(v1::GetRequest {
            key: key("1"),
            read: None,
        }),
    )
    .await;
    assert!(result.is_ok(), "{result:?}");
}

#[tokio::test]
#[ignore = "full tier: asserts a latency"]
async fn deadline_is_sent_and_enforced() {
    let registry = Registry::new();
    let [first] = start_nodes(&registry);
    registry.put("web", "1");
    let client = new_client(&[&first]).with_timeout(Duration::from_millis(400));
    assert!(
        client
            .get(v1::GetRequest {
                key: key("1"),
                read: None
            })
            .await
            .is_ok()
    );
    let header = first.last_call().and_then(|call| call.grpc_timeout);
    let micros = header
        .as_deref()
        .and_then(|text| text.strip_suffix('u'))
        .and_then(|n| n.parse::<u64>().ok());
    assert!(micros.is_some_and(|n| (1..=400_000).contains(&n)), "{header:?}");

    first.set_mode(Mode::Unresponsive);
    let started_at = std::time::Instant::now();
    let error = with_timeout("an update", client.update(update_request("1")))
        .await
        .expect_err("the node doesn't respond");
    assert!(matches!(error.kind, ErrorKind::Timeout(_)), "{error:?}");
    assert_eq!(error.outcome(), Some(WriteOutcome::Unknown));
    assert!(
        started_at.elapsed() < Duration::from_secs(2),
        "{:?}",
        started_at.elapsed()
    );
}

#[tokio::test]
async fn invalid_request_is_not_retried() {
    let registry = Registry::new();
    let [first, second] = start_nodes(&registry);
    let mut request = register_request("1");
    request.instance.get_or_insert_default().address.clear();
    let client = new_client(&[&first, &second]);
    let error = with_timeout("a registration", client.register(request))
        .await
        .expect_err("the address is missing");
    let detail = error.detail().expect("the error has details");
    assert_eq!(detail.reason, Reason::InvalidField);
    assert_eq!(detail.violations[0].0, "instance.address");
    assert_eq!(second.call_count("register"), 0);
}

#[tokio::test]
async fn list_restarts_after_its_pages_expire() {
    let registry = Registry::new();
    let [node] = start_nodes(&registry);
    for id in 0..7 {
        registry.put("web", &id.to_string());
    }
    node.set_page_size(3);
    let client = new_client(&[&node]);
    let response = with_timeout("a list response", client.list_all(v1::ListRequest::default()))
        .await
        .expect("the list succeeds");
    assert_eq!(response.instances.len(), 7);
    let keys = response.instances.iter().filter_map(|record| record.key.as_ref());
    assert_eq!(keys.map(|key| key.id.as_str()).collect::<String>(), "0123456");
    assert_eq!(response.next_page_token, "");
    assert_eq!(node.call_count("list"), 3);

    node.expire_pages(1);
    let response = with_timeout("a list response", client.list_all(v1::ListRequest::default()))
        .await
        .expect("the list succeeds");
    assert_eq!(response.instances.len(), 7);

    node.expire_pages(usize::MAX);
    let error = with_timeout("a list response", client.list_all(v1::ListRequest::default()))
        .await
        .expect_err("the pages expire");
    assert!(matches!(error.kind, ErrorKind::PagesExpired(_)), "{error:?}");
}

#[tokio::test]
async fn unconfirmed_renewal_is_tried_on_each_node() {
    let registry = Registry::new();
    let [first, second] = start_nodes(&registry);
    let lease = registry.grant(&v1::GrantLeaseRequest::default());
    first.set_mode(Mode::Unconfirmed);
    let client = new_client(&[&first, &second]);
    let response = with_timeout("a renewal", client.renew(vec![lease.lease_id]))
        .await
        .expect("the node responds");
    assert_eq!(response.results[0].outcome(), v1::renew_result::Outcome::Renewed);
    second.set_mode(Mode::Unconfirmed);
    let response = with_timeout("a renewal", client.renew(vec![lease.lease_id]))
        .await
        .expect("the node responds");
    assert_eq!(response.results[0].outcome(), v1::renew_result::Outcome::Unconfirmed);
}

#[tokio::test]
async fn error_identifies_non_grpc_endpoint() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("the listener is bound").to_string();
    let thread = std::thread::spawn(move || {
        use std::io::Write as _;
        // Answer every attempt until the test ends.
        while let Ok((mut connection, _)) = listener.accept() {
            let result = connection.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n");
            if result.is_err() || connection.peer_addr().is_err() {
                break;
            }
        }
    });
    let client = Client::new(
        address.parse().expect("a valid endpoint"),
        Options {
            timeout: Duration::from_secs(1),
            ..Options::default()
        },
    );
    let error = with_timeout("the node status", client.node_status())
        .await
        .expect_err("the endpoint isn't a gRPC server");
    assert!(error.to_string().contains(&address), "{error}");
    assert!(error.is_unavailable(), "{error:?}");
    drop(thread);
}

#[tokio::test]
async fn state_hash_gets_the_whole_timeout() {
    let registry = Registry::new();
    let [node] = start_nodes(&registry);
    let client = new_client(&[&node]).with_timeout(Duration::from_secs(90));
    client.state_hash(7).await.expect("the node responds");
    let call = node.last_call().expect("the node was called");
    let header = call.grpc_timeout.expect("the call has a timeout");
    let micros = header.strip_suffix('u').and_then(|text| text.parse::<u64>().ok());
    assert!(micros > Some(30_000_000), "{header}");
}
