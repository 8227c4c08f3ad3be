//! Tests token authentication against real nodes. See `tests/clients/tokens` for the tests that cover HTTP, xDS, etcd
//! clients and the agent.

use std::{collections::BTreeSet, fs, time::Duration};

use futures_util::{StreamExt as _, stream};
use prost::Message;
use prost_reflect::DynamicMessage;
use roster_api::time::duration_from_proto;
use roster_client::{Client, Options, Registration, Token, WatchEvent, Watcher};
use roster_core::wire::{
    Reason, descriptor_pool,
    v1::{self, batch_register_request::Hold, grant::Role, renew_result::Outcome},
};
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, Streaming, client::Grpc, transport::Endpoint};
use tonic_prost::ProstCodec;

use crate::{
    client::subprocess::run_roster,
    service::{
        TIMEOUT,
        harness::{in_process::eventually, processes::Cluster},
        support::{
            create_watch_request, error_detail, key, new_instance, proto_duration, register_request,
            watch_service_request,
        },
    },
};

/// A cluster that requires tokens.
pub(crate) struct SecuredCluster {
    pub(crate) cluster: Cluster,
    pub(crate) admin: Client,
    admin_secret: String,
}

impl SecuredCluster {
    pub(crate) async fn start(nodes: usize) -> Self {
        Self::new(Cluster::start(nodes).await).await
    }

    pub(crate) async fn new(mut cluster: Cluster) -> Self {
        // Rejections are logged as warnings.
        cluster.check_logs = false;
        let admin_secret = create_token(&cluster, "ops", &["--admin"]);
        let admin = client(&cluster, Token::new(&admin_secret).ok());
        admin
            .set_anonymous_access(Role::None)
            .await
            .expect("there is an admin token");
        Self {
            cluster,
            admin,
            admin_secret,
        }
    }

    pub(crate) fn create_token(&self, name: &str, grants: &[&str]) -> String {
        create_token(&self.cluster, name, grants)
    }

    pub(crate) fn client(&self, secret: &str) -> Client {
        client(&self.cluster, Token::new(secret).ok())
    }

    fn metrics(&self) -> String {
        let connection = std::net::TcpStream::connect(self.cluster.nodes[0].addresses.client);
        let page = crate::service::support::fetch_page(connection.expect("the node listens"), "/metrics");
        assert!(page.contains("roster_"), "{page}");
        page
    }

    /// Starts a unary or streaming RPC and sends one message. Leaves the request stream open if `keep_open` is set.
    async fn start_rpc<R: Message + Default + 'static>(
        &self,
        node: usize,
        secret: &str,
        path: &str,
        message: impl Message + 'static,
        keep_open: bool,
    ) -> Result<Streaming<R>, Status> {
        let mut grpc = Grpc::new(self.cluster.nodes[node].channel().await);
        grpc.ready().await.expect("the node is reachable");
        let rest = stream::pending().take(keep_open.into());
        let mut request = Request::new(stream::iter([message]).chain(rest));
        if !secret.is_empty() {
            Token::new(secret)
                .expect("a valid secret")
                .add_to(request.metadata_mut());
        }
        let call = grpc.streaming(request, path.parse().expect("a valid path"), ProstCodec::default());
        call.await.map(tonic::Response::into_inner)
    }

    /// Calls a Roster API method, such as `Registry/List`, and waits for the first response message. Returns the
    /// error's status code if the call fails before then, and `Ok` otherwise.
    async fn call_status_code(&self, node: usize, secret: &str, method: &str, json: &str) -> Code {
        let (service, name) = method.split_once('/').expect("a service and a method");
        let service = descriptor_pool().get_service_by_name(&format!("roster.v1.{service}"));
        let descriptor = service.and_then(|service| service.methods().find(|method| method.name() == name));
        let input = descriptor.expect("the method exists").input();
        let message = DynamicMessage::deserialize(input, &mut serde_json::Deserializer::from_str(json));
        let (path, message) = (format!("/roster.v1.{method}"), message.expect("the JSON is valid"));
        let result = async {
            self.start_rpc::<()>(node, secret, &path, message, false)
                .await?
                .message()
                .await
        };
        result.await.map_or_else(|status| status.code(), |_| Code::Ok)
    }
}

/// Creates a token through the admin socket, and returns its secret.
fn create_token(cluster: &Cluster, name: &str, grants: &[&str]) -> String {
    let data_dir = format!("--data-dir={}", cluster.nodes[0].data_dir.display());
    let output = run_roster("n1", &[&["auth", "token", "create", name, &data_dir], grants].concat());
    output.assert_success().out.trim().to_owned()
}

fn client(cluster: &Cluster, token: Option<Token>) -> Client {
    let options = Options {
        token,
        ..Options::default()
    };
    Client::new(cluster.endpoints().parse().expect("valid endpoints"), options)
}

async fn grant_lease(client: &Client) -> i64 {
    let request = v1::GrantLeaseRequest {
        ttl: Some(proto_duration(Duration::from_secs(600))),
        ..Default::default()
    };
    let response = client.grant_lease(request).await.expect("the token may write");
    response.lease.unwrap_or_default().lease_id
}

fn batch_request(services: &[&str], lease_id: i64) -> v1::BatchRegisterRequest {
    v1::BatchRegisterRequest {
        instances: services.iter().map(|service| new_instance(service, "a", 0)).collect(),
        hold: Some(Hold::LeaseId(lease_id)),
        request_id: String::new(),
    }
}

#[track_caller]
fn assert_not_allowed<T: std::fmt::Debug>(result: Result<T, roster_client::Error>) {
    assert_eq!(
        result.expect_err("the call is rejected").reason(),
        Some(Reason::NotAllowed)
    );
}

/// The permission that a request needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Permission {
    AnyGrant,
    AnyWrite,
    ReadService,
    WriteService,
    ReadAll,
    ReadKey,
    Backups,
    Admin,
}

/// A request for each method. The requests refer to the service `web`, which has an instance attached to `LEASE`.
#[rustfmt::skip] // a table is easier to read with one row per line
const REQUESTS: &[(&str, Permission, &str)] = &[
    ("Registry/Register", Permission::WriteService, r#"{"instance": {"key": KEY, "address": "a"}}"#),
    ("Registry/BatchRegister", Permission::WriteService,
        r#"{"instances": [{"key": KEY, "address": "a"}], "permanent": true}"#),
    ("Registry/Update", Permission::WriteService, r#"{"key": KEY, "weight": 1}"#),
    ("Registry/Drain", Permission::WriteService, r#"{"key": KEY}"#),
    ("Registry/Undrain", Permission::WriteService, r#"{"key": KEY}"#),
    ("Registry/CountWatchers", Permission::ReadService, r#"{"key": KEY}"#),
    ("Registry/ListDrains", Permission::ReadAll, "{}"),
    ("Registry/ListDrains", Permission::ReadService, r#"{"service": "web"}"#),
    ("Registry/SetRule", Permission::WriteService,
        r#"{"rule": {"target": {"service": "web", "zone": "a"}}, "force": true}"#),
    ("Registry/ClearRule", Permission::WriteService, r#"{"target": {"service": "web", "zone": "a"}}"#),
    ("Registry/ListRules", Permission::ReadAll, "{}"),
    ("Registry/ListRules", Permission::ReadService, r#"{"service": "web"}"#),
    ("Registry/Deregister", Permission::WriteService, r#"{"key": KEY}"#),
    ("Registry/Get", Permission::ReadService, r#"{"key": KEY}"#),
    ("Registry/List", Permission::ReadService, r#"{"selector": {"services": {"names": ["web"]}}}"#),
    ("Registry/Watch", Permission::ReadService, r#"{"selector": {"services": {"names": ["web"]}}}"#),
    ("Registry/ExplainInstance", Permission::ReadService, r#"{"key": KEY}"#),
    ("Registry/ListServices", Permission::ReadAll, "{}"),
    ("Registry/ListNamespaces", Permission::ReadAll, "{}"),
    ("Registry/WatchServices", Permission::ReadAll, "{}"),
    ("Registry/WatchMany", Permission::AnyGrant, r#"{"cancel": {"watchId": 1}}"#),
    ("Leases/GrantLease", Permission::AnyWrite, r#"{"ttl": "5s"}"#),
    ("Leases/RevokeLease", Permission::WriteService, r#"{"leaseId": LEASE}"#),
    ("Leases/GetLease", Permission::ReadService, r#"{"leaseId": LEASE}"#),
    ("Leases/ListLeases", Permission::ReadAll, "{}"),
    ("Leases/Renew", Permission::WriteService, r#"{"leaseIds": [LEASE]}"#),
    ("Leases/KeepAlive", Permission::WriteService, r#"{"leaseIds": [LEASE]}"#),
    ("Cluster/GetNodeStatus", Permission::AnyGrant, "{}"),
    ("Cluster/GetClusterStatus", Permission::AnyGrant, "{}"),
    ("Cluster/ListMembers", Permission::AnyGrant, "{}"),
    ("Cluster/PromoteMembers", Permission::Admin, r#"{"memberIds": [1]}"#),
    ("Cluster/RemoveMember", Permission::Admin, r#"{"memberId": 77}"#),
    ("Cluster/TransferLeadership", Permission::Admin, r#"{"toMemberId": 1}"#),
    ("Cluster/SaveSnapshot", Permission::Backups, "{}"),
    ("Cluster/ConfirmSnapshot", Permission::Backups, "{}"),
    ("Cluster/GetSettings", Permission::ReadAll, "{}"),
    ("Cluster/ChangeSettings", Permission::Admin, r#"{"settings": {}}"#),
    ("Cluster/GetStateHash", Permission::Admin, "{}"),
    ("Datacenters/ListDatacenters", Permission::AnyGrant, "{}"),
    ("History/ExplainService", Permission::ReadService, r#"{"service": "web"}"#),
    ("History/ListLostServices", Permission::ReadAll, "{}"),
    ("History/DismissLostService", Permission::WriteService, r#"{"service": "web"}"#),
    ("History/ListWatchers", Permission::ReadService, r#"{"service": "web"}"#),
    ("History/ListKeyVersions", Permission::ReadKey, r#"{"key": "Y29uZmlnL2E="}"#),
    ("History/EraseKeyVersions", Permission::ReadKey, r#"{"key": "Y29uZmlnL2E="}"#),
    ("History/ListKeysAt", Permission::ReadKey, r#"{"prefix": "Y29uZmlnL2E=", "revision": 1}"#),
    ("History/ListTimeline", Permission::AnyGrant, "{}"),
    ("History/ListTimeline", Permission::ReadService, r#"{"namespace": "default", "service": "web"}"#),
    ("Auth/CreateToken", Permission::Admin, r#"{"name": "new"}"#),
    ("Auth/ListTokens", Permission::Admin, "{}"),
    ("Auth/UpdateToken", Permission::Admin, r#"{"name": "new"}"#),
    ("Auth/RevokeToken", Permission::Admin, r#"{"name": "new"}"#),
    ("Auth/SetAnonymousAccess", Permission::Admin, r#"{"role": "NONE"}"#),
    ("Auth/GetAuthStatus", Permission::Admin, "{}"),
    ("Auth/GetCaller", Permission::AnyGrant, "{}"),
    ("Auth/LookUpTokens", Permission::AnyGrant, "{}"),
    ("Auth/GetTokenCutoffs", Permission::AnyGrant, "{}"),
];

fn all_methods() -> BTreeSet<String> {
    let services = descriptor_pool().services();
    let names = |service: prost_reflect::ServiceDescriptor| {
        Vec::from_iter(
            service
                .methods()
                .map(|method| format!("{}/{}", service.name(), method.name())),
        )
    };
    services.flat_map(names).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_method_needs_a_grant() {
    let secured = SecuredCluster::start(1).await;
    let request = v1::CreateTokenRequest {
        name: "nothing".into(),
        ..Default::default()
    };
    let created = secured.start_rpc(0, &secured.admin_secret, "/roster.v1.Auth/CreateToken", request, false);
    let created: v1::CreateTokenResponse = created.await.unwrap().message().await.unwrap().unwrap();
    let others = [
        "envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources",
        "etcdserverpb.KV/Range",
        "etcdserverpb.Watch/Watch",
        "etcdserverpb.Maintenance/Status",
    ];
    let methods = all_methods().into_iter().map(|method| format!("roster.v1.{method}"));
    for method in methods.chain(others.map(String::from)) {
        for (secret, reason) in [
            (created.secret.as_str(), Reason::NotAllowed),
            ("roster_ops_guessed", Reason::TokenInvalid),
            ("", Reason::TokenInvalid),
        ] {
            let result = secured
                .start_rpc::<()>(0, secret, &format!("/{method}"), (), false)
                .await;
            assert_eq!(error_detail(&result.unwrap_err()).reason, reason, "{method}");
        }
    }
    client(&secured.cluster, None).health("").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn grants_allow_exactly_their_services() {
    use Permission::*;
    assert_eq!(
        BTreeSet::from_iter(REQUESTS.iter().map(|row| row.0.to_owned())),
        all_methods()
    );
    let secured = SecuredCluster::start(1).await;
    let tokens: [(&[&str], &[Permission]); 9] = [
        (&["--backups"], &[AnyGrant, Backups]),
        (&["--read=other"], &[AnyGrant]),
        (
            &["--write=prod/web", "--write=web2", "--write=we", "--write-keys=*"],
            &[AnyGrant, AnyWrite, ReadKey],
        ),
        (&["--read=web", "--write=other"], &[AnyGrant, AnyWrite, ReadService]),
        (&["--read=w*"], &[AnyGrant, ReadService]),
        (
            &["--write=default/web"],
            &[AnyGrant, AnyWrite, ReadService, WriteService],
        ),
        (&["--read=*"], &[AnyGrant, ReadService, ReadAll]),
        (
            &["--write=*", "--write-keys=*"],
            &[AnyGrant, AnyWrite, ReadService, WriteService, ReadAll, ReadKey],
        ),
        (
            &["--admin"],
            &[
                AnyGrant,
                AnyWrite,
                ReadService,
                WriteService,
                ReadAll,
                ReadKey,
                Backups,
                Admin,
            ],
        ),
    ];
    for (number, (grants, allowed)) in tokens.into_iter().enumerate() {
        let secret = secured.create_token(&format!("t{number}"), grants);
        let mut intact_lease = None;
        for (method, need, json) in REQUESTS {
            let lease_id = match intact_lease {
                Some(lease_id) => lease_id,
                None => {
                    let lease_id = grant_lease(&secured.admin).await;
                    secured
                        .admin
                        .batch_register(batch_request(&["web"], lease_id))
                        .await
                        .unwrap();
                    lease_id
                }
            };
            intact_lease = Some(lease_id).filter(|_| *need != WriteService || !allowed.contains(need));
            let json = json.replace("KEY", r#"{"service": "web", "id": "a"}"#);
            let json = json.replace("LEASE", &lease_id.to_string());
            let expected = if allowed.contains(need) {
                Code::Ok
            } else {
                Code::PermissionDenied
            };
            assert_eq!(
                secured.call_status_code(0, &secret, method, &json).await,
                expected,
                "{method} with {grants:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn call_with_one_forbidden_part_is_rejected_whole() {
    let secured = SecuredCluster::start(1).await;
    let secret = secured.create_token("team", &["--write=pay-*"]);
    let team = secured.client(&secret);
    assert_not_allowed(
        team.batch_register(batch_request(&["pay-a", "web"], grant_lease(&team).await))
            .await,
    );
    assert_eq!(
        secured.admin.list_services(Default::default()).await.unwrap().services,
        []
    );
    for (selector, expected) in [
        (r#"{"servicePrefix": "pay-a"}"#, Code::Ok),
        (r#"{"servicePrefix": "pay"}"#, Code::PermissionDenied),
        (
            r#"{"servicePrefix": "pay-a", "allNamespaces": true}"#,
            Code::PermissionDenied,
        ),
        (r#"{"services": {"names": ["pay-a", "web"]}}"#, Code::PermissionDenied),
        (r#"{"allServices": true}"#, Code::PermissionDenied),
    ] {
        for method in ["Registry/List", "Registry/Watch"] {
            let json = format!(r#"{{"selector": {selector}}}"#);
            assert_eq!(
                secured.call_status_code(0, &secret, method, &json).await,
                expected,
                "{method} {selector}"
            );
        }
    }
    let create = create_watch_request(1, watch_service_request("web"));
    let stream = secured.start_rpc(0, &secret, "/roster.v1.Registry/WatchMany", create, false);
    let canceled: v1::WatchResponse = stream.await.unwrap().message().await.unwrap().unwrap();
    let status = canceled.status.unwrap();
    assert_eq!(status.code, Code::PermissionDenied as i32);
    assert!(status.message.contains("write default/pay-*"), "{status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_of_others_are_not_allowed() {
    let secured = SecuredCluster::start(3).await;
    let [owner, successor, stranger] = [("owner", "web"), ("successor", "web"), ("stranger", "other")]
        .map(|(name, service)| secured.client(&secured.create_token(name, &["--write", service])));
    let lease_id = grant_lease(&owner).await;
    for is_empty in [true, false] {
        assert_not_allowed(stranger.renew(vec![grant_lease(&stranger).await, lease_id]).await);
        assert_not_allowed(stranger.revoke_lease(lease_id).await);
        assert_not_allowed(stranger.batch_register(batch_request(&["other"], lease_id)).await);
        assert_eq!(successor.renew(vec![lease_id]).await.is_err(), is_empty);
        owner.batch_register(batch_request(&["web"], lease_id)).await.unwrap();
    }
    let missing = lease_id + 1_000;
    let results = successor.renew(vec![missing, lease_id]).await.unwrap().results;
    let outcomes: Vec<_> = results.iter().map(v1::RenewResult::outcome).collect();
    assert_eq!(outcomes, [Outcome::NotFound, Outcome::Renewed]);
    assert!(!stranger.revoke_lease(missing).await.unwrap().existed);
    let error = stranger
        .batch_register(batch_request(&["other"], missing))
        .await
        .unwrap_err();
    assert_eq!(error.reason(), Some(Reason::LeaseNotFound));
    assert_eq!(successor.revoke_lease(lease_id).await.unwrap().removed, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn guessing_a_request_id_does_not_affect_the_writes_of_others() {
    let secured = SecuredCluster::start(1).await;
    let [stranger, owner, successor] = [("stranger", "other"), ("owner", "web"), ("successor", "web")]
        .map(|(name, service)| secured.client(&secured.create_token(name, &["--write", service])));
    let register = async |client: &Client, service, id| {
        let request = v1::RegisterRequest {
            instance: Some(new_instance(service, id, 0)),
            hold: Some(v1::register_request::Hold::Permanent(true)),
            expected_mod_revision: Some(0),
            request_id: "1".into(),
        };
        client.register(request).await.map(drop).map_err(|error| error.reason())
    };
    assert_eq!(register(&stranger, "other", "a").await, Ok(()));
    assert_eq!(register(&owner, "web", "a").await, Ok(()));
    assert_eq!(register(&successor, "web", "a").await, Ok(()), "this is a retry");
    assert_eq!(register(&owner, "web", "b").await, Err(Some(Reason::InvalidField)));
}

#[tokio::test(flavor = "multi_thread")]
async fn guessing_a_chosen_lease_id_gives_no_access_to_its_instances() {
    let secured = SecuredCluster::start(1).await;
    let squatter = secured.client(&secured.create_token("squatter", &["--write=other"]));
    let lease_id = 1 << 62;
    let grant = v1::GrantLeaseRequest {
        lease_id,
        ttl: Some(proto_duration(Duration::from_secs(600))),
        ..Default::default()
    };
    let read = |page_token| v1::GetLeaseRequest {
        lease_id,
        page_size: 1,
        page_token,
        ..Default::default()
    };
    squatter.grant_lease(grant.clone()).await.unwrap();
    squatter.renew(vec![lease_id]).await.unwrap();
    secured
        .admin
        .batch_register(batch_request(&["db", "web"], lease_id))
        .await
        .unwrap();
    assert_not_allowed(squatter.renew(vec![lease_id]).await);
    assert_not_allowed(squatter.revoke_lease(lease_id).await);
    assert_not_allowed(squatter.lease(read(String::new())).await);

    // The page token pins a state in which the lease still held these instances. Owning a new lease with the same id
    // must not give access to that state.
    let page_token = secured.admin.lease(read(String::new())).await.unwrap().next_page_token;
    secured.admin.revoke_lease(lease_id).await.unwrap();
    squatter.grant_lease(grant).await.unwrap();
    assert_not_allowed(squatter.lease(read(page_token)).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn joining_node_rejects_anonymous_writes() {
    let mut secured = SecuredCluster::start(1).await;
    let node = secured.cluster.add_node("n2");
    node.start();
    let mut auth = v1::auth_client::AuthClient::new(Endpoint::from_shared(node.url()).unwrap().connect_lazy());
    let request = v1::SetAnonymousAccessRequest {
        role: Role::Admin.into(),
        ..Default::default()
    };
    // A joining node only lacks the access rules for a few milliseconds, so don't pause between the attempts.
    let attack = async {
        while auth.set_anonymous_access(request.clone()).await.unwrap_err().code() != Code::Unauthenticated {}
    };
    timeout(TIMEOUT, attack).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_stale_access_rules_does_not_ask_other_nodes() {
    let mut secured = SecuredCluster::start(1).await;
    let lease_id = grant_lease(&secured.admin).await;
    secured
        .admin
        .batch_register(batch_request(&["a", "b", "c"], lease_id))
        .await
        .unwrap();
    for (index, name) in [(1, "n2"), (2, "n3")] {
        let learner = secured.cluster.add_node(name);
        learner.start();
        learner.wait_for_log("joined the cluster").await;
        let read = || secured.call_status_code(index, &secured.admin_secret, "Registry/ListNamespaces", "{}");
        eventually("the learner serves reads", async || {
            (read().await == Code::Ok).then_some(())
        })
        .await;
    }
    let (secured, secret) = (&secured, &secured.admin_secret);
    let page = async |node, page_token| {
        let request = v1::GetLeaseRequest {
            lease_id,
            page_size: 1,
            page_token,
            ..Default::default()
        };
        let responses =
            secured.start_rpc::<v1::GetLeaseResponse>(node, secret, "/roster.v1.Leases/GetLease", request, false);
        responses.await?.message().await
    };
    let token = page(1, String::new()).await.unwrap().unwrap().next_page_token;
    page(2, token.clone()).await.unwrap();
    secured.cluster.nodes[0].pause();
    let status = eventually("n3 stops forwarding", async || page(2, token.clone()).await.err()).await;
    assert_eq!(error_detail(&status).reason, Reason::PageExpired);
    page(1, token).await.unwrap();
    let responses =
        secured.start_rpc::<v1::GetAuthStatusResponse>(2, secret, "/roster.v1.Auth/GetAuthStatus", (), false);
    let status = responses.await.unwrap().message().await.unwrap().unwrap();
    assert_eq!(status.unreachable_members, ["n1", "n2"]);
    secured.cluster.nodes[0].resume();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: asserts a latency"]
async fn node_with_stale_access_rules_reports_unconfirmed_renewals_in_time() {
    let mut secured = SecuredCluster::start(1).await;
    let learner = secured.cluster.add_node("n2");
    learner.start();
    learner.wait_for_log("joined the cluster").await;
    let (secured, secret) = (&secured, &secured.admin_secret);
    let request = v1::GrantLeaseRequest {
        ttl: Some(proto_duration(Duration::from_secs(2))),
        ..Default::default()
    };
    let lease_id = eventually("the learner knows a lease", async || {
        let lease_id = secured.admin.grant_lease(request.clone()).await.ok()?.lease?.lease_id;
        let json = format!(r#"{{"leaseId": "{lease_id}"}}"#);
        (secured.call_status_code(1, secret, "Leases/GetLease", &json).await == Code::Ok).then_some(lease_id)
    })
    .await;
    secured.cluster.nodes[0].pause();
    let renew = async || {
        let (started_at, lease_ids) = (Instant::now(), vec![lease_id]);
        let request = v1::RenewRequest { seq: 1, lease_ids };
        let responses = secured.start_rpc::<v1::RenewResponse>(1, secret, "/roster.v1.Leases/Renew", request, false);
        let response = responses.await.unwrap().message().await.unwrap().unwrap();
        assert_eq!(response.results[0].outcome(), Outcome::Unconfirmed);
        let age = duration_from_proto(response.header.unwrap().age.unwrap()).unwrap();
        (age, started_at.elapsed())
    };
    // The renewal must time out after a quarter of the TTL (500 ms). If the node waited for up-to-date access rules,
    // the response would take a second.
    eventually("a renewal with old rules is answered in time", async || {
        let (age, latency) = renew().await;
        (age > Duration::from_secs(7) && latency < Duration::from_millis(900)).then_some(())
    })
    .await;
    secured.cluster.nodes[0].resume();
}

/// Reads a stream until it fails, and returns the error's reason code.
async fn final_reason(mut stream: Streaming<()>) -> Reason {
    let read = async {
        loop {
            match stream.message().await {
                Ok(message) => assert!(message.is_some(), "the stream has ended without an error"),
                Err(status) => break error_detail(&status).reason,
            }
        }
    };
    timeout(TIMEOUT, read).await.expect("the stream ends")
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_the_last_admin_token_prints_a_warning() {
    let secured = SecuredCluster::start(1).await;
    secured.create_token("team", &["--write=*"]);
    secured.create_token("ops-2", &["--admin"]);
    let data_dir = format!("--data-dir={}", secured.cluster.nodes[0].data_dir.display());
    let revoke = |name| run_roster("n1", &["auth", "token", "revoke", name, &data_dir]).assert_success();
    assert_eq!(revoke("ops").err, "");
    assert!(revoke("ops-2").err.starts_with("roster: no admin token is left"));
    assert_eq!(revoke("team").err, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_ends_open_streams() {
    let secured = SecuredCluster::start(3).await;
    let open_both = async |secret: &str| {
        let watch = secured.start_rpc::<()>(
            1,
            secret,
            "/roster.v1.Registry/Watch",
            watch_service_request("web"),
            false,
        );
        let renewals = secured.start_rpc(
            2,
            secret,
            "/roster.v1.Leases/KeepAlive",
            v1::RenewRequest::default(),
            true,
        );
        Ok::<_, Status>((watch.await?, renewals.await?))
    };
    let (watch, renewals) = open_both(&secured.create_token("team", &["--write=web"]))
        .await
        .unwrap();
    secured.admin.set_anonymous_access(Role::Write).await.unwrap();
    let (anonymous_watch, anonymous_renewals) = eventually("anonymous access", async || open_both("").await.ok()).await;
    let open_streams = async || {
        let status = secured.admin.auth_status().await.unwrap();
        [status.tokens, status.anonymous_callers].map(|users| users.iter().map(|user| user.open_streams).sum::<i64>())
    };
    eventually("all streams are counted", async || {
        (open_streams().await == [2, 2]).then_some(())
    })
    .await;

    secured.admin.revoke_token("team").await.unwrap();
    secured.admin.set_anonymous_access(Role::Read).await.unwrap();
    for stream in [watch, renewals, anonymous_renewals] {
        assert_eq!(final_reason(stream).await, Reason::TokenInvalid);
    }
    eventually("only the watch is open", async || {
        (open_streams().await == [0, 1]).then_some(())
    })
    .await;
    secured.admin.set_anonymous_access(Role::None).await.unwrap();
    assert_eq!(final_reason(anonymous_watch).await, Reason::TokenInvalid);
}

#[tokio::test(flavor = "multi_thread")]
async fn request_held_back_until_after_a_revocation_fails() {
    let create = v1::CreateTokenRequest {
        name: "backdoor".into(),
        ..Default::default()
    };
    // The empty message sent to `Txn` decodes as a transaction with no writes.
    for status in [
        call_after_revocation("/roster.v1.Auth/CreateToken", create).await,
        call_after_revocation("/etcdserverpb.KV/Txn", ()).await,
        call_after_revocation("/etcdserverpb.KV/Compact", ()).await,
    ] {
        assert_eq!(error_detail(&status).reason, Reason::TokenInvalid);
    }
}

/// Sends the headers of a call, revokes its token, and then sends the message. Returns the call's error.
async fn call_after_revocation<T: Message + 'static>(path: &str, message: T) -> Status {
    let secured = SecuredCluster::start(1).await;
    let token = Token::new(&secured.create_token("stolen", &["--admin"])).expect("a valid secret");
    let (body_tx, body) = tokio::sync::oneshot::channel();
    let mut request = Request::new(stream::once(async { body.await.expect("the message is sent") }));
    token.add_to(request.metadata_mut());
    let mut grpc = Grpc::new(secured.cluster.nodes[0].channel().await);
    grpc.ready().await.expect("the node is reachable");
    let codec = ProstCodec::<T, ()>::default();
    let call = grpc.client_streaming(request, path.parse().expect("a valid path"), codec);
    let revoke = async {
        let has_called =
            async || secured.admin.auth_status().await.expect("the call is allowed").tokens[1].since_last_call;
        eventually("the headers have arrived", has_called).await;
        secured.admin.revoke_token("stolen").await.expect("the token exists");
        assert!(body_tx.send(message).is_ok());
    };
    tokio::join!(call, revoke).0.expect_err("the token is revoked")
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_stream_renews_nothing_while_it_is_unread() {
    let secured = SecuredCluster::start(1).await;
    let secret = secured.create_token("team", &["--write=web"]);
    let lease_id = grant_lease(&secured.client(&secret)).await;
    let endpoint = Endpoint::from_shared(secured.cluster.nodes[0].url()).unwrap();
    let channel = endpoint.initial_stream_window_size(0).connect().await.unwrap();
    let (renewals, queue) = tokio::sync::mpsc::channel(1);
    let mut request = Request::new(ReceiverStream::new(queue));
    Token::new(&secret).unwrap().add_to(request.metadata_mut());
    let _unread = v1::leases_client::LeasesClient::new(channel)
        .keep_alive(request)
        .await
        .unwrap();
    let renew = async |text: &str| {
        let lease_ids = vec![lease_id];
        renewals.send(v1::RenewRequest { seq: 0, lease_ids }).await.unwrap();
        let has_happened =
            async || Some(()).filter(|()| format!("{}{}", secured.metrics(), secured.cluster.logs()).contains(text));
        eventually(text, has_happened).await;
    };
    renew(r#"roster_renewals_total{outcome="renewed"} 1"#).await;
    secured.admin.revoke_token("team").await.unwrap();
    renew("token team has been revoked").await;
    assert!(
        secured
            .metrics()
            .contains(r#"roster_renewals_total{outcome="renewed"} 1"#)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn bearer_token_of_a_proxy_is_treated_as_anonymous() {
    let cluster = Cluster::start(1).await;
    let caller = client(&cluster, Token::new("eyJ.for-a-proxy.x").ok()).caller().await;
    assert_eq!(caller.unwrap().token, "");
    let secured = SecuredCluster::new(cluster).await;
    let error = secured.client("eyJ.for-a-proxy.x").caller().await.unwrap_err();
    assert!(error.to_string().contains("doesn't start with roster_"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn watcher_measures_its_age_within_its_grants() {
    let secured = SecuredCluster::start(1).await;
    let team = secured.client(&secured.create_token("team", &["--read=web", "--read=pay-*"]));
    let mut by_prefix = watch_service_request("pay-eu");
    by_prefix.selector.as_mut().unwrap().scope = Some(v1::selector::Scope::ServicePrefix("pay-".into()));
    for (service, request) in [("web", watch_service_request("web")), ("pay-eu", by_prefix)] {
        let mut watcher = Watcher::new(team.clone(), request).with_age_interval(Duration::ZERO);
        watcher.next().await.unwrap();
        eventually("a first age", async || watcher.age()).await;
        secured.admin.register(register_request(service, "a")).await.unwrap();
        let written_at = Instant::now();
        let is_newer_than_write = |watcher: &Watcher| written_at.elapsed() > watcher.age().unwrap();
        // Round trips continue, but the change stays unread.
        eventually("the view to age", async || {
            watcher.age().filter(|age| age.as_secs() >= 1)
        })
        .await;
        assert!(!is_newer_than_write(&watcher));
        while watcher.view().is_empty() {
            watcher.next().await.unwrap();
        }
        eventually("a lower age", async || is_newer_than_write(&watcher).then_some(())).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watcher_survives_replacing_its_token() {
    let secured = SecuredCluster::start(3).await;
    let file = secured.cluster.directory.path().join("token");
    fs::write(&file, secured.create_token("old", &["--write=web"])).unwrap();
    let team = client(&secured.cluster, Some(Token::from_file(&file).unwrap()));
    let ttl = Some(Duration::from_secs(5));
    let mut registration = Registration::spawn(team.clone(), new_instance("web", "own", 0), ttl);
    while !registration.is_registered() {
        timeout(TIMEOUT, registration.changed()).await.unwrap();
    }
    let mut watcher = Watcher::new(team, watch_service_request("web"));
    assert!(matches!(watcher.next().await.unwrap(), WatchEvent::Step(_)));
    let mut next = async || timeout(TIMEOUT, watcher.next()).await.unwrap().unwrap();

    secured.admin.revoke_token("old").await.unwrap();
    while !matches!(next().await, WatchEvent::Interrupted(_)) {}
    secured
        .admin
        .register(register_request("web", "meanwhile"))
        .await
        .unwrap();
    assert!(
        matches!(next().await, WatchEvent::Interrupted(_)),
        "the old token stays invalid"
    );
    fs::write(&file, secured.create_token("new", &["--write=web"])).unwrap();
    let step = loop {
        if let WatchEvent::Step(step) = next().await {
            break step;
        }
    };
    assert!(!step.snapshot && step.changes().count() == 1, "{step:?}");

    let renews = async || secured.admin.auth_status().await.unwrap().tokens[0].open_streams == 2;
    eventually("the lease is renewed with the new token", async || {
        renews().await.then_some(())
    })
    .await;
    assert!(registration.close().await.unwrap().existed);
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_agree_on_tokens_after_crashes() {
    let mut secured = SecuredCluster::start(3).await;
    let mut previous = secured.create_token("t0", &["--write=web"]);
    for round in 1..=3 {
        let (node, old) = (round % 3, secured.client(&previous));
        let secret = secured.create_token(&format!("t{round}"), &["--write=web"]);
        old.batch_register(batch_request(&["web"], grant_lease(&old).await))
            .await
            .unwrap();
        secured.cluster.nodes[node].kill();
        secured.admin.revoke_token(&format!("t{}", round - 1)).await.unwrap();
        secured.cluster.nodes[node].start();
        // The node was down during the revocation, and may not have caught up yet.
        let json = r#"{"key": {"service": "web", "id": "a"}}"#;
        let connect = async || {
            tokio::net::TcpStream::connect(secured.cluster.nodes[node].addresses.client)
                .await
                .ok()
        };
        eventually("the node listens", connect).await;
        let answer = async || {
            Some(
                secured
                    .call_status_code(node, &previous, "Registry/Deregister", json)
                    .await,
            )
        };
        let code = eventually("an answer", async || {
            answer().await.filter(|code| *code != Code::Unavailable)
        })
        .await;
        assert_eq!(code, Code::Unauthenticated);
        assert_eq!(
            secured.call_status_code(node, &secret, "Registry/Get", json).await,
            Code::Ok
        );
        previous = secret;
    }
    secured.admin.set_anonymous_access(Role::Admin).await.unwrap();
    secured.cluster.assert_equal_states().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn secrets_appear_nowhere_else() {
    let mut secured = SecuredCluster::start(1).await;
    let node = &mut secured.cluster.nodes[0];
    node.kill();
    node.flags.push("--log=trace".into());
    node.start();
    eventually("the node is ready", async || secured.admin.settings().await.ok()).await;
    let secret = secured.create_token("team", &["--write=web"]);
    let [first, thief] = [(); 2].map(|()| secured.client(&secret));
    let mut seen = format!("{first:?}");
    seen += &format!("{:?}", first.register(register_request("web", "a")).await.unwrap());
    seen += &format!("{:?}", thief.register(register_request("web", "a")).await.unwrap());
    seen += &format!(
        "{:?}",
        thief.register(register_request("other", "a")).await.unwrap_err()
    );
    seen += &format!("{:?}", secured.admin.list_tokens(Default::default()).await.unwrap());
    seen += &format!("{:?}", secured.admin.auth_status().await.unwrap());
    secured.admin.revoke_token("team").await.unwrap();
    let request = v1::GetRequest {
        key: Some(key("web", "a")),
        read: None,
    };
    let error = thief.get(request).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::TokenInvalid));
    seen += &format!("{error:?}");
    let node = &secured.cluster.nodes[0];
    node.wait_for_log("the token is unknown").await;
    seen += &node.log();
    seen += &secured.metrics();
    assert!(seen.contains("roster_is_leader"));
    let backup = secured.cluster.directory.path().join("backup");
    let data_dir = format!("--data-dir={}", node.data_dir.display());
    run_roster("n1", &["snapshot", "save", backup.to_str().unwrap(), &data_dir]).assert_success();
    seen += &String::from_utf8_lossy(&fs::read(backup).unwrap());
    for secret in [&secret, &secured.admin_secret] {
        assert!(!seen.contains(&secret[secret.len() - 32..]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_log_has_one_escaped_line_per_call() {
    const FORGED: &str = "x\n2026-01-01T00:00:00Z INFO audit: forged \x1b[31m";
    let secured = SecuredCluster::start(1).await;
    let secret = secured.create_token("team", &["--write=web"]);
    let node = &secured.cluster.nodes[0];
    node.wait_for_log("create token team").await;
    let start = node.log_bytes();
    let range = roster_core::wire::etcd::RangeRequest {
        key: FORGED.into(),
        ..Default::default()
    };
    let denied = secured
        .start_rpc::<()>(0, &secret, "/etcdserverpb.KV/Range", range, false)
        .await;
    assert_eq!(denied.unwrap_err().code(), Code::PermissionDenied);
    let team = secured.client(&secret);
    team.register(register_request("web", "a")).await.unwrap();
    assert_not_allowed(team.revoke_token("ops").await);
    secured.admin.remove_member(1, false).await.unwrap_err();
    secured.admin.revoke_token("team").await.unwrap();
    node.wait_for_log("revoke token team").await;

    let log = node.log_since(start);
    assert!(!log.contains('\x1b'), "{log}");
    let lines: Vec<_> = log.lines().filter(|line| line.contains("audit")).collect();
    let expected = [
        ["token=\"team\"", "KV/Range", "NOT_ALLOWED"],
        ["token=\"team\"", "Auth/RevokeToken", "NOT_ALLOWED"],
        ["token=\"ops\"", "member_id: 1", "FAILED_PRECONDITION"],
        ["token=\"ops\"", "revoke token team", "OK"],
    ];
    assert_eq!(lines.len(), expected.len(), "{log}");
    for (line, parts) in lines.iter().zip(expected) {
        assert!(
            line.contains("from=127.") && parts.iter().all(|part| line.contains(part)),
            "{line}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rejection_quotes_only_the_start_of_a_prefix() {
    let secured = SecuredCluster::start(1).await;
    let secret = secured.create_token("team", &["--write=web"]);
    let key = |last| format!("/roster/default/{}{last}", "x".repeat(1_000)).into_bytes();
    let range = roster_core::wire::etcd::RangeRequest {
        key: key('a'),
        range_end: key('b'),
        ..Default::default()
    };
    let status = secured
        .start_rpc::<()>(0, &secret, "/etcdserverpb.KV/Range", range, false)
        .await
        .unwrap_err();
    assert!(
        status.code() == Code::PermissionDenied && status.message().len() < 800,
        "{status}"
    );
}
