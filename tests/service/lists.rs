//! Tests of paged lists, and of requests that are invalid or too large.

use std::{collections::BTreeSet, time::Duration};

use roster_core::wire::{
    Reason, WriteOutcome,
    v1::{
        BatchRegisterRequest, GetLeaseRequest, GetStateHashRequest, GrantLeaseRequest, InstanceKey, ListLeasesRequest,
        ListNamespacesRequest, ListRequest, ListServicesRequest, ReadOptions, RegisterRequest,
        batch_register_request::Hold as BatchHold, cluster_client::ClusterClient, leases_client::LeasesClient,
        read_options::Consistency, registry_client::RegistryClient,
    },
};
use tonic::transport::Channel;

use crate::service::{
    harness::processes::Cluster,
    support::{error_detail, new_instance, proto_duration, put, service_selector},
};

#[tokio::test(flavor = "multi_thread")]
async fn pages_from_different_nodes_have_same_revision() {
    let cluster = Cluster::start(3).await;
    let mut clients = Vec::new();
    for node in &cluster.nodes {
        clients.push(node.registry().await);
    }
    let instances = (0..50)
        .map(|number| new_instance("paged", &format!("i{number:02}"), 0))
        .collect();
    let hold = Some(BatchHold::Permanent(true));
    clients[0]
        .batch_register(BatchRegisterRequest {
            instances,
            hold,
            ..Default::default()
        })
        .await
        .expect("the batch succeeds");
    let mut request = ListRequest {
        selector: Some(service_selector("paged")),
        page_size: 7,
        ..ListRequest::default()
    };
    let (mut ids, mut revisions) = (Vec::new(), BTreeSet::new());
    for page_number in 0.. {
        let page = clients[page_number % 3]
            .list(request.clone())
            .await
            .expect("the list succeeds")
            .into_inner();
        revisions.insert(page.header.expect("the response has a header").revision);
        ids.extend(
            page.instances
                .into_iter()
                .map(|instance| instance.key.expect("the instance has a key").id),
        );
        if page.next_page_token.is_empty() {
            break;
        }
        request.page_token = page.next_page_token;
        put(
            &mut clients[page_number % 3],
            new_instance("paged", &format!("i{page_number:02}-new"), 0),
        )
        .await;
    }
    assert_eq!(ids, (0..50).map(|number| format!("i{number:02}")).collect::<Vec<_>>());
    assert_eq!(revisions.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn all_list_methods_support_pagination() {
    let cluster = Cluster::start(1).await;
    let mut registry = cluster.nodes[0].registry().await;
    let mut leases = cluster.nodes[0].leases().await;
    let ttl = Some(proto_duration(Duration::from_secs(60)));
    let mut granted = Vec::new();
    for _ in 0..5 {
        let lease = leases
            .grant_lease(GrantLeaseRequest {
                ttl,
                lease_id: 0,
                ..Default::default()
            })
            .await
            .expect("the grant succeeds");
        granted.push(lease.into_inner().lease.expect("the response has a lease").lease_id);
    }
    let mut instances = Vec::new();
    for number in 0..5 {
        let mut instance = new_instance(&format!("s{number}"), "a", 0);
        instance.key.as_mut().expect("the instance has a key").namespace = format!("n{number}");
        instances.push(instance);
        instances.push(new_instance(&format!("s{number}"), "a", 0));
    }
    let hold = Some(BatchHold::LeaseId(granted[0]));
    registry
        .batch_register(BatchRegisterRequest {
            instances,
            hold,
            ..Default::default()
        })
        .await
        .expect("the batch succeeds");

    let services = all_services(&mut registry).await;
    assert_eq!(services.len(), 10);
    assert!(services.is_sorted() && services.iter().all(|(_, _, up)| *up == 1));
    let namespaces = list_all_namespaces(&mut registry).await;
    assert_eq!(namespaces[0], ("default".to_owned(), 5));
    assert_eq!(namespaces.len(), 6);
    assert_eq!(all_lease_instances(&mut leases, granted[0]).await.len(), 10);
    assert_eq!(all_leases(&mut leases).await, granted);
}

async fn all_services(client: &mut RegistryClient<Channel>) -> Vec<(String, String, i32)> {
    let mut request = ListServicesRequest {
        page_size: 2,
        all_namespaces: true,
        ..Default::default()
    };
    let mut services = Vec::new();
    loop {
        let page = client
            .list_services(request.clone())
            .await
            .expect("the list succeeds")
            .into_inner();
        services.extend(
            page.services
                .into_iter()
                .map(|service| (service.namespace, service.service, service.up)),
        );
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return services;
        }
    }
}

async fn list_all_namespaces(client: &mut RegistryClient<Channel>) -> Vec<(String, i32)> {
    let mut request = ListNamespacesRequest {
        page_size: 4,
        ..Default::default()
    };
    let mut namespaces = Vec::new();
    loop {
        let page = client
            .list_namespaces(request.clone())
            .await
            .expect("the list succeeds")
            .into_inner();
        namespaces.extend(
            page.namespaces
                .into_iter()
                .map(|namespace| (namespace.namespace, namespace.instances)),
        );
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return namespaces;
        }
    }
}

async fn all_lease_instances(client: &mut LeasesClient<Channel>, lease_id: i64) -> Vec<InstanceKey> {
    let mut request = GetLeaseRequest {
        lease_id,
        page_size: 3,
        ..Default::default()
    };
    let mut keys = Vec::new();
    loop {
        let page = client
            .get_lease(request.clone())
            .await
            .expect("the list succeeds")
            .into_inner();
        assert_eq!(page.lease.expect("the response has the lease").instances, 10);
        keys.extend(page.instances);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return keys;
        }
    }
}

async fn all_leases(client: &mut LeasesClient<Channel>) -> Vec<i64> {
    let mut request = ListLeasesRequest {
        page_size: 1,
        ..Default::default()
    };
    let mut leases = Vec::new();
    loop {
        let page = client
            .list_leases(request.clone())
            .await
            .expect("the list succeeds")
            .into_inner();
        leases.extend(page.leases.into_iter().map(|lease| lease.lease_id));
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return leases;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn later_page_cannot_change_read_options() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.nodes[0].registry().await;
    for id in ["a", "b"] {
        put(&mut client, new_instance("web", id, 0)).await;
    }
    let page = |read, page_token: &str| ListRequest {
        selector: Some(service_selector("web")),
        read,
        page_size: 1,
        page_token: page_token.into(),
    };
    let stale = ReadOptions {
        consistency: Consistency::Stale.into(),
        ..ReadOptions::default()
    };
    let first = client.list(page(Some(stale), "")).await.expect("the list succeeds");
    let token = first.into_inner().next_page_token;
    let with_min_revision = ReadOptions {
        min_revision: 3,
        ..stale
    };
    let with_max_age = ReadOptions {
        max_age: Some(proto_duration(Duration::from_secs(1))),
        ..stale
    };
    for read in [None, Some(with_min_revision), Some(with_max_age)] {
        let rejected = client.list(page(read, &token)).await.expect_err("the options differ");
        assert_eq!(error_detail(&rejected).violations[0].0, "page_token");
    }
    let second = client.list(page(Some(stale), &token)).await.expect("the list succeeds");
    assert!(second.into_inner().header.expect("the response has a header").stale);
}

#[tokio::test(flavor = "multi_thread")]
async fn page_token_expires_when_its_list_has_ended() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.nodes[0].registry().await;
    for id in ["a", "b", "c"] {
        put(&mut client, new_instance("web", id, 0)).await;
    }
    let request = ListRequest {
        selector: Some(service_selector("web")),
        page_size: 1,
        ..ListRequest::default()
    };
    let token = client
        .list(request.clone())
        .await
        .expect("the list succeeds")
        .into_inner()
        .next_page_token;
    for (page_token, selector) in [
        ("garbage".to_owned(), service_selector("web")),
        (token.clone(), service_selector("other")),
    ] {
        let request = ListRequest {
            page_token,
            selector: Some(selector),
            ..request.clone()
        };
        let rejected = client.list(request).await.expect_err("the page token is invalid");
        assert_eq!(error_detail(&rejected).violations[0].0, "page_token");
    }
    let mut page_token = token.clone();
    while !page_token.is_empty() {
        let request = ListRequest {
            page_token,
            ..request.clone()
        };
        let page = client.list(request).await.expect("the list succeeds");
        page_token = page.into_inner().next_page_token;
    }
    let rejected = client
        .list(ListRequest {
            page_token: token,
            ..request
        })
        .await
        .expect_err("the page has expired");
    assert_eq!(
        (rejected.code(), error_detail(&rejected).reason),
        (tonic::Code::Aborted, Reason::PageExpired)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn page_stays_below_message_limit() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.nodes[0].registry().await;
    for number in 0..60 {
        put(&mut client, new_instance("large", &format!("i{number}"), 60_000)).await;
    }
    let mut request = ListRequest {
        selector: Some(service_selector("large")),
        page_size: 5_000,
        ..ListRequest::default()
    };
    let (mut count, mut pages) = (0, 0);
    loop {
        // The client enforces a maximum message size, so this call fails if a page is too large.
        let page = client
            .list(request.clone())
            .await
            .expect("the list succeeds")
            .into_inner();
        (count, pages) = (count + page.instances.len(), pages + 1);
        if page.next_page_token.is_empty() {
            break;
        }
        request.page_token = page.next_page_token;
    }
    assert_eq!((count, pages), (60, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_request_is_rejected_with_details() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.nodes[0].registry().await;
    let request = RegisterRequest {
        instance: Some(new_instance("web", "a", 3 << 20)),
        ..Default::default()
    };
    let rejected = client.register(request).await.expect_err("the request is too large");
    let detail = error_detail(&rejected);
    assert_eq!(
        (detail.reason, detail.outcome),
        (Reason::InvalidField, Some(WriteOutcome::NotApplied))
    );
    put(&mut client, new_instance("web", "b", 0)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn state_hash_request_for_past_index_is_rejected() {
    let cluster = Cluster::start(1).await;
    let mut client = ClusterClient::connect(cluster.nodes[0].url())
        .await
        .expect("the node accepts connections");
    let mut registry = cluster.nodes[0].registry().await;
    for id in ["a", "b", "c"] {
        put(&mut registry, new_instance("web", id, 0)).await;
    }
    let now = client
        .get_state_hash(GetStateHashRequest::default())
        .await
        .expect("the node returns a hash")
        .into_inner();
    assert_eq!(now.hash.len(), 32);
    let rejected = client
        .get_state_hash(GetStateHashRequest { at_index: 1 })
        .await
        .expect_err("the index has passed");
    assert_eq!(error_detail(&rejected).violations[0].0, "at_index");
}
