//! Boundary tests for every field of every API request, run against real nodes. A rejected request must change nothing,
//! and its error must name the field. No request may break a connection or crash a node.

mod peer;
mod raw;
mod variants;

use std::{collections::BTreeMap, time::Duration};

use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, MethodDescriptor, Value};
use roster_core::{
    model::{Grant, Role},
    registry::Settings,
    wire::{
        ApiError, DESCRIPTOR_SET, Reason, WriteOutcome,
        access::new_token,
        settings::settings_to_proto,
        v1::{self, cluster_client::ClusterClient, leases_client::LeasesClient, registry_client::RegistryClient},
    },
};
use tonic::{Code, Status, metadata::MetadataMap, transport::Channel};

use self::variants::{Variant, variants};
use crate::service::{
    harness::processes::{Cluster, Node},
    support::{key, list_all_request, new_instance, proto_duration, put, service_selector},
};

/// The id of a lease that is guaranteed to exist when each request is sent.
const EXISTING_LEASE_ID: i64 = (1 << 62) + 7;

/// Stands in for the existing instance's id in encoded requests. Must be the same length as a real id.
const ID_PLACEHOLDER: &str = "id-SOMEID";

/// Replaces the placeholder in an encoded message with `id`.
fn replace_id_placeholder(mut message: Vec<u8>, id: &str) -> Vec<u8> {
    while let Some(offset) = message
        .windows(ID_PLACEHOLDER.len())
        .position(|part| part == ID_PLACEHOLDER.as_bytes())
    {
        message[offset..offset + ID_PLACEHOLDER.len()].copy_from_slice(id.as_bytes());
    }
    message
}

/// The registry under test. Before each request, it contains one instance and one lease.
struct Fixture {
    channel: Channel,
    registry: RegistryClient<Channel>,
    leases: LeasesClient<Channel>,
    revision: i64,
    /// The numeric suffix of the existing instance's id. Each reset uses a new id, because a Deregister may leave a
    /// tombstone that blocks the old one.
    id_suffix: u32,
}

impl Fixture {
    async fn connect(node: &Node) -> Self {
        let channel = Channel::from_shared(node.url()).expect("a valid URL").connect().await;
        let channel = channel.expect("the node accepts connections");
        let mut fixture = Self {
            registry: RegistryClient::new(channel.clone()),
            leases: LeasesClient::new(channel.clone()),
            channel,
            revision: 0,
            id_suffix: 0,
        };
        fixture.reset().await;
        fixture
    }

    /// Removes everything, and then creates one permanent instance and one lease.
    async fn reset(&mut self) {
        for instance in self.all_instances().await {
            let key = instance.key.expect("a record has a key");
            let request = v1::DeregisterRequest {
                key: Some(key),
                ..v1::DeregisterRequest::default()
            };
            self.registry
                .deregister(request)
                .await
                .expect("the deregistration succeeds");
        }
        let leases = self.leases.list_leases(v1::ListLeasesRequest::default()).await;
        for lease in leases.expect("the list succeeds").into_inner().leases {
            let request = v1::RevokeLeaseRequest {
                lease_id: lease.lease_id,
                ..Default::default()
            };
            self.leases
                .revoke_lease(request)
                .await
                .expect("the revocation succeeds");
        }
        let grant = v1::GrantLeaseRequest {
            lease_id: EXISTING_LEASE_ID,
            ttl: Some(proto_duration(Duration::from_secs(86_400))),
            ..Default::default()
        };
        self.leases.grant_lease(grant).await.expect("the grant succeeds");
        self.id_suffix += 1;
        let existing = new_instance("existing", &self.current_id(), 10);
        put(&mut self.registry, existing).await;
        self.revision = self.current_revision().await;
    }

    async fn revoke_tokens(&self) {
        let mut auth = v1::auth_client::AuthClient::new(self.channel.clone());
        let response = auth.list_tokens(v1::ListTokensRequest::default()).await;
        for v1::Token { name, .. } in response.expect("the list succeeds").into_inner().tokens {
            let revocation = auth.revoke_token(v1::RevokeTokenRequest {
                name,
                ..Default::default()
            });
            revocation.await.expect("the revocation succeeds");
        }
    }

    async fn reset_settings(&mut self) {
        let prefixes = vec!["config/".into()];
        let request = v1::ChangeSettingsRequest {
            settings: Some(v1::Settings {
                versioned_keys: Some(v1::KeyPrefixes { prefixes }),
                ..default_settings()
            }),
            ..Default::default()
        };
        let mut cluster = ClusterClient::new(self.channel.clone());
        cluster
            .change_settings(request)
            .await
            .expect("the settings can be changed");
    }

    fn current_id(&self) -> String {
        format!("id-{:06}", self.id_suffix)
    }

    async fn all_instances(&mut self) -> Vec<v1::Instance> {
        let list = self
            .registry
            .list(list_all_request())
            .await
            .expect("the list succeeds")
            .into_inner();
        assert_eq!(
            list.next_page_token, "",
            "a request registered more than a page of instances"
        );
        list.instances
    }

    /// Returns the current revision from a linearizable read.
    async fn current_revision(&mut self) -> i64 {
        let request = v1::ListNamespacesRequest {
            page_size: 1,
            ..v1::ListNamespacesRequest::default()
        };
        let response = self
            .registry
            .list_namespaces(request)
            .await
            .expect("the list succeeds")
            .into_inner();
        response.header.expect("the response has a header").revision
    }
}

/// Converts a message to its dynamic form.
fn to_dynamic(descriptor: &MessageDescriptor, message: &impl Message) -> DynamicMessage {
    DynamicMessage::decode(descriptor.clone(), message.encode_to_vec().as_slice()).expect("the wire format is the same")
}

/// Returns a valid request for a method. All interdependent fields are set, so that mutating one field leaves the
/// others valid.
fn valid_request(method: &MethodDescriptor, current_revision: i64) -> DynamicMessage {
    let input = method.input();
    match method.name() {
        "Get" => to_dynamic(
            &input,
            &v1::GetRequest {
                key: Some(key("existing", ID_PLACEHOLDER)),
                read: valid_read_options(),
            },
        ),
        "List" => to_dynamic(
            &input,
            &v1::ListRequest {
                selector: Some(service_selector("existing")),
                read: valid_read_options(),
                ..v1::ListRequest::default()
            },
        ),
        "GetLease" => to_dynamic(
            &input,
            &v1::GetLeaseRequest {
                lease_id: EXISTING_LEASE_ID,
                read: valid_read_options(),
                ..v1::GetLeaseRequest::default()
            },
        ),
        "Watch" => to_dynamic(&input, &valid_watch()),
        "WatchMany" => {
            let create = v1::CreateWatch {
                watch_id: 3,
                watch: Some(valid_watch()),
            };
            let request = Some(v1::watch_many_request::Request::Create(create));
            to_dynamic(&input, &v1::WatchManyRequest { request })
        }
        "Renew" | "KeepAlive" => to_dynamic(
            &input,
            &v1::RenewRequest {
                seq: 3,
                lease_ids: vec![EXISTING_LEASE_ID, 5],
            },
        ),
        "ExplainInstance" => to_dynamic(
            &input,
            &v1::ExplainInstanceRequest {
                key: Some(key("existing", ID_PLACEHOLDER)),
                limit: 10,
            },
        ),
        "Drain" | "Undrain" | "CountWatchers" => {
            // All three request types use the same field number for the key, so an encoded `DrainRequest` is valid for
            // each of them.
            let key = Some(key("existing", ID_PLACEHOLDER));
            to_dynamic(
                &input,
                &v1::DrainRequest {
                    key,
                    ..Default::default()
                },
            )
        }
        "ExplainService" | "DismissLostService" | "ListWatchers" | "ListRules" => {
            with_field(input, "service", Value::String("existing".into()))
        }
        "ListKeyVersions" | "EraseKeyVersions" => with_field(input, "key", Value::Bytes("config/a".into())),
        "ListKeysAt" => {
            let mut request = with_field(input, "prefix", Value::Bytes("config/".into()));
            request.set_field_by_name("revision", Value::I64(current_revision));
            request
        }
        "ListTimeline" | "ListLostServices" | "ListDrains" | "ListServices" | "ListNamespaces" | "WatchServices"
        | "ListLeases" | "GetNodeStatus" | "GetClusterStatus" | "ListMembers" | "GetSettings" | "GetStateHash"
        | "ListDatacenters" => DynamicMessage::new(input),
        "SetRule" | "ClearRule" => valid_rule_write(method),
        _ => valid_write(method),
    }
}

fn with_field(input: MessageDescriptor, name: &str, value: Value) -> DynamicMessage {
    let mut message = DynamicMessage::new(input);
    message.set_field_by_name(name, value);
    message
}

fn valid_read_options() -> Option<v1::ReadOptions> {
    Some(v1::ReadOptions {
        consistency: v1::read_options::Consistency::Stale.into(),
        max_age: Some(proto_duration(Duration::from_secs(5))),
        min_revision: 1,
    })
}

fn valid_watch() -> v1::WatchRequest {
    v1::WatchRequest {
        selector: Some(service_selector("existing")),
        start: Some(v1::watch_request::Start::Snapshot(true)),
        progress_interval: Some(proto_duration(Duration::from_secs(1))),
        max_age: Some(proto_duration(Duration::from_secs(5))),
    }
}

fn valid_rule_write(method: &MethodDescriptor) -> DynamicMessage {
    let input = method.input();
    let target = Some(v1::RuleTarget {
        service: "ruled".into(),
        kind: Some(v1::rule_target::Kind::Zone("a".into())),
        ..Default::default()
    });
    match method.name() {
        "SetRule" => {
            let rule = Some(v1::Rule {
                target,
                ..Default::default()
            });
            to_dynamic(
                &input,
                &v1::SetRuleRequest {
                    rule,
                    force: true,
                    ..Default::default()
                },
            )
        }
        _ => to_dynamic(
            &input,
            &v1::ClearRuleRequest {
                target,
                ..Default::default()
            },
        ),
    }
}

fn valid_write(method: &MethodDescriptor) -> DynamicMessage {
    let input = method.input();
    let instance = || {
        let mut instance = new_instance("web", ID_PLACEHOLDER, 10);
        instance.ports = vec![v1::Port {
            name: "http".into(),
            number: 80,
            ..v1::Port::default()
        }];
        instance
    };
    match method.name() {
        "Register" => to_dynamic(
            &input,
            &v1::RegisterRequest {
                instance: Some(instance()),
                hold: Some(v1::register_request::Hold::LeaseId(EXISTING_LEASE_ID)),
                expected_mod_revision: None,
                ..Default::default()
            },
        ),
        "BatchRegister" => to_dynamic(
            &input,
            &v1::BatchRegisterRequest {
                instances: vec![instance()],
                hold: Some(v1::batch_register_request::Hold::LeaseId(EXISTING_LEASE_ID)),
                ..Default::default()
            },
        ),
        "Update" => to_dynamic(
            &input,
            &v1::UpdateRequest {
                key: Some(key("existing", ID_PLACEHOLDER)),
                weight: Some(7),
                ..v1::UpdateRequest::default()
            },
        ),
        "Deregister" => to_dynamic(
            &input,
            &v1::DeregisterRequest {
                key: Some(key("existing", ID_PLACEHOLDER)),
                failure: "exit status 1".into(),
                ..v1::DeregisterRequest::default()
            },
        ),
        "GrantLease" => to_dynamic(
            &input,
            &v1::GrantLeaseRequest {
                lease_id: EXISTING_LEASE_ID + 1,
                ttl: Some(proto_duration(Duration::from_secs(3_600))),
                ..Default::default()
            },
        ),
        "RevokeLease" => to_dynamic(
            &input,
            &v1::RevokeLeaseRequest {
                lease_id: EXISTING_LEASE_ID,
                ..Default::default()
            },
        ),
        "ChangeSettings" => to_dynamic(
            &input,
            &v1::ChangeSettingsRequest {
                settings: Some(v1::Settings {
                    max_tombstones: Some(50_000),
                    ..default_settings()
                }),
                ..Default::default()
            },
        ),
        _ => valid_admin_request(method),
    }
}

fn valid_admin_request(method: &MethodDescriptor) -> DynamicMessage {
    let input = method.input();
    match method.name() {
        "PromoteMembers" => to_dynamic(&input, &v1::PromoteMembersRequest { member_ids: vec![1] }),
        "RemoveMember" => to_dynamic(
            &input,
            &v1::RemoveMemberRequest {
                member_id: 1_000,
                force: false,
            },
        ),
        "TransferLeadership" => to_dynamic(&input, &v1::TransferLeadershipRequest { to_member_id: 1 }),
        "SaveSnapshot" | "ConfirmSnapshot" | "ListTokens" | "GetAuthStatus" | "GetCaller" => DynamicMessage::new(input),
        "CreateToken" => {
            let grants = Grant::for_everything(Role::Write).into();
            to_dynamic(
                &input,
                &new_token("team".parse().expect("a valid name"), grants, [7; 32]).1,
            )
        }
        "UpdateToken" => with_field(input, "name", Value::String("team".into())),
        "RevokeToken" => to_dynamic(
            &input,
            &v1::RevokeTokenRequest {
                name: "team".into(),
                ..Default::default()
            },
        ),
        "LookUpTokens" => to_dynamic(
            &input,
            &v1::LookUpTokensRequest {
                secret_hashes: vec![vec![7; 32]],
                in_use: true,
            },
        ),
        "GetTokenCutoffs" => to_dynamic(
            &input,
            &v1::GetTokenCutoffsRequest {
                names: vec!["team".into()],
            },
        ),
        "SetAnonymousAccess" => with_field(input, "role", Value::EnumNumber(v1::grant::Role::Admin.into())),
        other => panic!("no valid request is defined for {other}"),
    }
}

fn default_settings() -> v1::Settings {
    v1::Settings {
        max_remembered_requests: None,
        ..settings_to_proto(&Settings::default())
    }
}

/// Pairs of related fields. Mutating the first field may cause an error that names the second.
const DEPENDENT_FIELDS: &[(&str, &str)] = &[
    ("namespace", "all_namespaces"),
    ("all_namespaces", "namespace"),
    ("all_namespaces", "service"),
    ("permanent", "hold"),
    ("lease_id", "hold"),
    ("create", "request"),
    ("cancel", "request"),
    ("revision", "at"),
    ("share_progress", "request"),
    ("resume", "request"),
    ("resume.position_age.seconds", "resume.create"),
    ("resume.position_age.nanos", "resume.create"),
    ("rule.target.split", "rule.shares"),
];

/// Returns true if mutating `mutated_field` can explain an error about `reported_field`. The reported field must be the
/// same field, an ancestor, a sibling or a dependent field.
fn is_related(reported_field: &str, mutated_field: &str) -> bool {
    let parent_path = mutated_field.rsplit_once('.').map_or("", |(parent, _)| parent);
    let top_level_field = |path: &str| path.split(['.', '[']).next().unwrap_or_default().to_owned();
    is_within(mutated_field, reported_field)
        || (!parent_path.is_empty() && is_within(reported_field, parent_path))
        || (parent_path.is_empty() && top_level_field(reported_field) == top_level_field(mutated_field))
        || DEPENDENT_FIELDS.contains(&(mutated_field, reported_field))
}

/// Returns true if `path` is `ancestor` or is nested inside it.
fn is_within(path: &str, ancestor: &str) -> bool {
    path.strip_prefix(ancestor)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
}

#[test]
fn field_paths_are_compared_by_element() {
    assert!(is_related("instances", "instances[0].key"));
    assert!(!is_related("id", "identity"));
    assert!(!is_related("keys.id", "key.id"));
}

/// Checks the error of a rejected request.
fn check_rejection(method: &str, variant: &Variant, status: &Status) {
    let context = format!("{method}, {} {}: {status:?}", variant.path, variant.description);
    let detail = ApiError::from_status(status).unwrap_or_else(|| panic!("no details: {context}"));
    assert_eq!(status.code(), detail.reason.code(), "{context}");
    if !variant.is_well_formed {
        assert_eq!(detail.reason, Reason::InvalidField, "{context}");
        return;
    }
    assert_ne!(detail.reason, Reason::OutcomeUnknown, "{context}");
    if variant.path.is_empty() && is_write(method) {
        assert_eq!(detail.reason, Reason::FormatNotActive, "{context}");
    }
    if detail.reason == Reason::InvalidField {
        assert_eq!(status.code(), Code::InvalidArgument, "{context}");
        assert!(!variant.path.is_empty(), "reads must ignore unknown fields: {context}");
        let reported: Vec<&str> = detail.violations.iter().map(|(path, _)| path.as_str()).collect();
        assert!(
            reported.iter().any(|reported| is_related(reported, &variant.path)),
            "{context}\nreported fields: {reported:?}"
        );
    }
}

fn is_write(method: &str) -> bool {
    [
        "Register",
        "BatchRegister",
        "Update",
        "Deregister",
        "Drain",
        "Undrain",
        "SetRule",
        "ClearRule",
        "DismissLostService",
        "EraseKeyVersions",
        "GrantLease",
        "RevokeLease",
        "ChangeSettings",
        "CreateToken",
        "UpdateToken",
        "RevokeToken",
        "SetAnonymousAccess",
    ]
    .contains(&method)
}

/// The number of accepted and rejected requests for one method. Both must be non-zero, which shows that the test tried
/// values on both sides of the limits.
#[derive(Debug, Default)]
struct MethodStats {
    accepted: usize,
    rejected: usize,
    reasons: BTreeMap<String, usize>,
}

async fn send_all_variants(fixture: &mut Fixture, method: &MethodDescriptor) -> MethodStats {
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let mutates_state = is_write(method.name());
    let mut count = MethodStats::default();
    if method.name() == "UpdateToken" {
        let request = new_token("team".parse().expect("a valid name"), Vec::new(), [7; 32]).1;
        let mut auth = v1::auth_client::AuthClient::new(fixture.channel.clone());
        auth.create_token(request).await.expect("the token is new");
        fixture.reset().await;
    }
    for variant in variants(&valid_request(method, fixture.revision)) {
        // This request is valid, and would remove a node.
        if method.name() == "RemoveMember" && variant.description == "I64(1)" {
            continue;
        }
        let message = replace_id_placeholder(variant.bytes.clone(), &fixture.current_id());
        let send = async |timeout| {
            raw::call(
                &fixture.channel,
                &path,
                vec![message.clone()],
                MetadataMap::new(),
                timeout,
            )
            .await
        };
        let mut response = send(if mutates_state {
            raw::CALL_TIMEOUT
        } else {
            raw::READ_TIMEOUT
        })
        .await;
        // A read that fails without error details may just have timed out on a busy machine. Retry with a longer
        // timeout.
        if !mutates_state && response.as_ref().is_err_and(|status| status.details().is_empty()) {
            response = send(raw::CALL_TIMEOUT).await;
        }
        match response {
            Ok(_) => {
                assert!(
                    variant.is_well_formed,
                    "{path} accepted {} {}",
                    variant.path, variant.description
                );
                count.accepted += 1;
                if method.name() == "ChangeSettings" {
                    fixture.reset_settings().await;
                }
                if method.name() == "CreateToken" {
                    fixture.revoke_tokens().await;
                }
                if mutates_state {
                    fixture.reset().await;
                }
            }
            Err(status) => {
                check_rejection(method.name(), &variant, &status);
                count.rejected += 1;
                let reason = ApiError::from_status(&status).map(|detail| detail.reason.name().to_owned());
                *count.reasons.entry(reason.unwrap_or_default()).or_default() += 1;
                if mutates_state {
                    let write_outcome = ApiError::from_status(&status).and_then(|detail| detail.outcome);
                    assert_eq!(
                        write_outcome,
                        Some(WriteOutcome::NotApplied),
                        "{path} {} {}",
                        variant.path,
                        variant.description
                    );
                    let current = fixture.current_revision().await;
                    assert_eq!(
                        current, fixture.revision,
                        "{path} {} {} was rejected but changed the revision",
                        variant.path, variant.description
                    );
                }
            }
        }
    }
    count
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: slow"]
async fn invalid_requests_are_rejected_without_side_effects() {
    let cluster = Cluster::start(3).await;
    // Call a follower, so that writes are forwarded as well.
    let follower = (cluster.leader().await + 1) % 3;
    let mut fixture = Fixture::connect(&cluster.nodes[follower]).await;
    let pool = DescriptorPool::decode(DESCRIPTOR_SET).expect("build.rs generates a valid descriptor set");
    let mut counts = BTreeMap::new();
    for service in pool.services().filter(|service| service.package_name() == "roster.v1") {
        for method in service.methods() {
            let count = send_all_variants(&mut fixture, &method).await;
            counts.insert(method.name().to_owned(), count);
        }
    }
    println!("{counts:?}");
    assert_eq!(counts.len(), 54, "unexpected number of API methods");
    assert!(
        counts.values().all(|count| count.accepted > 0 && count.rejected > 0),
        "{counts:?}"
    );
    // FENCED errors must be rare. Such an error means that an earlier request raised the incarnation, so it says
    // nothing about the field under test.
    let fenced = |count: &MethodStats| count.reasons.get("FENCED").copied().unwrap_or_default();
    assert!(counts.values().map(fenced).sum::<usize>() < 5, "{counts:?}");
    cluster.assert_equal_states().await;
}
