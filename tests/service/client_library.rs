//! Tests the parts of the Rust client that the scenarios in `tests/libraries` don't cover, against a real node.

use std::{net::SocketAddr, time::Duration};

use roster_client::{Client, Discovery, KeepAlive, KeepAliveEvent, Options, Policy, Registration, ServiceChannel};
use roster_core::wire::{Reason, v1};
use tokio::{net::TcpListener, time::timeout};
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status, transport::Server};
use tonic_health::{
    ServingStatus,
    pb::{HealthCheckRequest, health_client::HealthClient},
    server::HealthReporter,
};

use crate::service::{
    TIMEOUT,
    harness::{loopback::free_address, processes::Cluster},
    support::{key, new_instance},
    tokens::SecuredCluster,
};

const TTL: Duration = Duration::from_secs(300);

/// A gRPC server. Only the one that is `SERVING` says so, which tells two of them apart.
struct Backend {
    health: HealthReporter,
    address: SocketAddr,
    _server: AbortOnDropHandle<Result<(), tonic::transport::Error>>,
}

impl Backend {
    async fn start(status: ServingStatus) -> Self {
        let listener = TcpListener::bind(free_address()).await.expect("the address is free");
        let address = listener.local_addr().expect("the listener is bound");
        let (health, service) = tonic_health::server::health_reporter();
        health.set_service_status("", status).await;
        let server = Server::builder().add_service(service);
        let server = tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        Self {
            health,
            address,
            _server: AbortOnDropHandle::new(server),
        }
    }
}

async fn start_cluster() -> (Cluster, Client) {
    let cluster = Cluster::start(1).await;
    let endpoints = cluster.endpoints().parse().expect("valid endpoints");
    (cluster, Client::new(endpoints, Options::default()))
}

async fn register(client: &Client, id: &str, address: SocketAddr) -> Registration {
    let instance = v1::Instance {
        key: Some(key("greeter", id)),
        address: address.ip().to_string(),
        ports: vec![v1::Port {
            number: address.port().into(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let started = Registration::start(client.clone(), instance, Some(TTL)).await;
    started.expect("the instance is registered").0
}

async fn wait_for_count(discovery: &Discovery, count: usize) {
    let listed = timeout(TIMEOUT, discovery.wait_for(|instances| instances.len() == count)).await;
    listed.expect("the list changes");
}

async fn is_serving(channel: &ServiceChannel) -> Result<bool, Status> {
    let mut health = HealthClient::new(channel.clone());
    let response = health.check(HealthCheckRequest::default()).await?;
    Ok(response.into_inner().status() == ServingStatus::Serving.into())
}

#[tokio::test]
async fn channel_follows_the_service() {
    let (_cluster, client) = start_cluster().await;
    let discovery = client.discover("greeter").await.unwrap();
    let channel = ServiceChannel::new(&discovery, Policy::RoundRobin);
    let error = is_serving(&channel).await.unwrap_err();
    assert_eq!(
        (error.code(), error.message()),
        (Code::Unavailable, "no serving instance of greeter")
    );

    let a = Backend::start(ServingStatus::Serving).await;
    let b = Backend::start(ServingStatus::NotServing).await;
    let mut first = register(&client, "a", a.address).await;
    let _second = register(&client, "b", b.address).await;
    wait_for_count(&discovery, 2).await;
    assert_ne!(is_serving(&channel).await.unwrap(), is_serving(&channel).await.unwrap());

    first.drain().await.unwrap();
    wait_for_count(&discovery, 1).await;
    for _ in 0..2 {
        assert!(!is_serving(&channel).await.unwrap());
    }
}

#[tokio::test]
async fn refused_call_moves_to_another_instance() {
    let (_cluster, client) = start_cluster().await;
    let mut registrations = Vec::new();
    for id in ["closed-1", "closed-2", "closed-3"] {
        registrations.push(register(&client, id, free_address()).await);
    }
    let discovery = client.discover("greeter").await.unwrap();
    let channel = ServiceChannel::new(&discovery, Policy::RoundRobin);
    assert_eq!(is_serving(&channel).await.unwrap_err().code(), Code::Unavailable);

    let backend = Backend::start(ServingStatus::Serving).await;
    registrations.push(register(&client, "open", backend.address).await);
    wait_for_count(&discovery, 4).await;
    let channel = ServiceChannel::new(&discovery, Policy::RoundRobin);
    for result in futures_util::future::join_all((0..40).map(|_| is_serving(&channel))).await {
        assert!(result.unwrap());
    }
}

#[tokio::test]
async fn open_stream_counts_as_load_and_outlasts_its_instance() {
    let (_cluster, client) = start_cluster().await;
    let a = Backend::start(ServingStatus::Serving).await;
    let b = Backend::start(ServingStatus::NotServing).await;
    let first = register(&client, "a", a.address).await;
    let discovery = client.discover("greeter").await.unwrap();
    let channel = ServiceChannel::new(&discovery, Policy::LeastLoad);
    let mut health = HealthClient::new(channel.clone());
    let mut stream = health.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    stream.message().await.unwrap();

    let _second = register(&client, "b", b.address).await;
    wait_for_count(&discovery, 2).await;
    for _ in 0..20 {
        assert!(!is_serving(&channel).await.unwrap());
    }

    first.close().await.unwrap();
    wait_for_count(&discovery, 1).await;
    a.health.set_service_status("", ServingStatus::NotServing).await;
    let update = timeout(TIMEOUT, stream.message()).await.unwrap().unwrap().unwrap();
    assert_eq!(update.status(), ServingStatus::NotServing.into());
}

#[tokio::test]
async fn forbidden_lease_does_not_stop_the_other_renewals() {
    let secured = SecuredCluster::start(1).await;
    let client = secured.client(&secured.create_token("web", &["--write", "web"]));
    let mut renewals = Vec::new();
    for service in ["web", "db"] {
        let request = v1::RegisterRequest {
            instance: Some(new_instance(service, "1", 0)),
            ..Default::default()
        };
        let response = secured.admin.register(request).await.unwrap();
        renewals.push(response.instance.unwrap().lease_id);
    }
    let mut allowed = KeepAlive::start(client.clone(), renewals[0], TTL);
    let next = async |renewals: &mut KeepAlive| timeout(TIMEOUT, renewals.next()).await.unwrap().unwrap();
    assert!(matches!(next(&mut allowed).await, KeepAliveEvent::Renewed { .. }));

    let mut forbidden = KeepAlive::start(client, renewals[1], TTL);
    let event = next(&mut forbidden).await;
    assert!(matches!(&event, KeepAliveEvent::Rejected(error) if error.reason() == Some(Reason::NotAllowed)));
    let event = next(&mut allowed).await;
    assert!(matches!(event, KeepAliveEvent::Renewed { .. }), "{event:?}");
}
