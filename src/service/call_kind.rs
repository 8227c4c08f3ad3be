//! The table of the methods of all services, for authentication and admission control.

use self::{
    CallKind::{Change, Read, Registration, Renewal, Status},
    Shape::{Bidirectional, ResponseStream, Unary},
};

/// The prefixes of the paths of etcd's methods.
const ETCD_PREFIXES: [&str; 3] = ["/etcdserverpb.", "/v3lockpb.", "/v3electionpb."];
/// The path that stands for each method of etcd that Roster doesn't serve.
const UNSUPPORTED_ETCD_PATH: &str = ETCD_PREFIXES[0];
/// The unary methods that wait for other clients, for any length of time.
pub(super) const BLOCKING_PATHS: [&str; 2] = ["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"];

#[rustfmt::skip] // a table is easiest to read with one row per line
const METHODS: &[Method] = &[
    method("/roster.v1.Registry/Register", Registration, Unary),
    method("/roster.v1.Registry/BatchRegister", Registration, Unary),
    method("/roster.v1.Registry/Update", Change, Unary),
    method("/roster.v1.Registry/Deregister", Change, Unary),
    method("/roster.v1.Registry/Get", Read, Unary),
    method("/roster.v1.Registry/List", Read, Unary),
    method("/roster.v1.Registry/ListServices", Read, Unary),
    method("/roster.v1.Registry/ListNamespaces", Read, Unary),
    method("/roster.v1.Registry/Watch", Read, ResponseStream),
    method("/roster.v1.Registry/WatchMany", Read, Bidirectional),
    method("/roster.v1.Registry/WatchServices", Read, ResponseStream),
    method("/roster.v1.Registry/ExplainInstance", Read, Unary),
    method("/roster.v1.Registry/Drain", Change, Unary),
    method("/roster.v1.Registry/Undrain", Change, Unary),
    method("/roster.v1.Registry/ListDrains", Read, Unary),
    method("/roster.v1.Registry/SetRule", Change, Unary),
    method("/roster.v1.Registry/ClearRule", Change, Unary),
    method("/roster.v1.Registry/ListRules", Read, Unary),
    method("/roster.v1.Registry/CountWatchers", Read, Unary),
    method("/roster.v1.Leases/GrantLease", Registration, Unary),
    method("/roster.v1.Leases/RevokeLease", Change, Unary),
    method("/roster.v1.Leases/GetLease", Read, Unary),
    method("/roster.v1.Leases/ListLeases", Read, Unary),
    method("/roster.v1.Leases/Renew", Renewal, Unary),
    method("/roster.v1.Leases/KeepAlive", Renewal, Bidirectional),
    method("/roster.v1.Cluster/GetNodeStatus", Status, Unary),
    method("/roster.v1.Cluster/GetClusterStatus", Status, Unary),
    method("/roster.v1.Cluster/ListMembers", Status, Unary),
    method("/roster.v1.Cluster/PromoteMembers", Change, Unary),
    method("/roster.v1.Cluster/RemoveMember", Change, Unary),
    method("/roster.v1.Cluster/TransferLeadership", Change, Unary),
    method("/roster.v1.Cluster/SaveSnapshot", Change, ResponseStream),
    method("/roster.v1.Cluster/ConfirmSnapshot", Change, Unary),
    method("/roster.v1.Cluster/GetSettings", Status, Unary).reading_registry(),
    method("/roster.v1.Cluster/ChangeSettings", Change, Unary),
    method("/roster.v1.Cluster/GetStateHash", Status, Unary),
    method("/roster.v1.Datacenters/ListDatacenters", Status, Unary),
    method("/roster.v1.History/ExplainService", Read, Unary),
    method("/roster.v1.History/ListLostServices", Read, Unary),
    method("/roster.v1.History/DismissLostService", Change, Unary),
    method("/roster.v1.History/ListWatchers", Read, Unary),
    method("/roster.v1.History/ListKeyVersions", Read, Unary),
    method("/roster.v1.History/EraseKeyVersions", Change, Unary),
    method("/roster.v1.History/ListKeysAt", Read, Unary),
    method("/roster.v1.History/ListTimeline", Read, Unary),
    method("/roster.v1.Auth/CreateToken", Change, Unary),
    method("/roster.v1.Auth/ListTokens", Change, Unary).reading_registry(),
    method("/roster.v1.Auth/UpdateToken", Change, Unary),
    method("/roster.v1.Auth/RevokeToken", Change, Unary),
    method("/roster.v1.Auth/SetAnonymousAccess", Change, Unary),
    method("/roster.v1.Auth/GetAuthStatus", Status, Unary).reading_registry(),
    method("/roster.v1.Auth/GetCaller", Status, Unary),
    // Agents learn of revocations from the next two, so an overloaded node must not reject them.
    method("/roster.v1.Auth/LookUpTokens", Status, Unary).reading_registry(),
    method("/roster.v1.Auth/GetTokenCutoffs", Status, Unary).reading_registry(),
    method("/etcdserverpb.KV/Range", Read, Unary),
    method("/etcdserverpb.KV/Put", Registration, Unary),
    method("/etcdserverpb.KV/DeleteRange", Change, Unary),
    method("/etcdserverpb.KV/Txn", Registration, Unary).reading_registry(),
    method("/etcdserverpb.KV/Compact", Change, Unary),
    method("/etcdserverpb.Watch/Watch", Read, Bidirectional),
    method("/etcdserverpb.Lease/LeaseGrant", Registration, Unary),
    method("/etcdserverpb.Lease/LeaseRevoke", Change, Unary),
    method("/etcdserverpb.Lease/LeaseKeepAlive", Renewal, Bidirectional),
    method("/etcdserverpb.Lease/LeaseTimeToLive", Read, Unary),
    method("/etcdserverpb.Lease/LeaseLeases", Read, Unary),
    method("/etcdserverpb.Cluster/MemberList", Status, Unary).reading_registry(),
    method("/etcdserverpb.Maintenance/Alarm", Status, Unary),
    method("/etcdserverpb.Maintenance/Status", Status, Unary),
    method("/etcdserverpb.Maintenance/Hash", Status, Unary),
    method("/etcdserverpb.Auth/Authenticate", Change, Unary).with(Access::Login),
    method("/v3lockpb.Lock/Lock", Registration, Unary),
    method("/v3lockpb.Lock/Unlock", Change, Unary),
    method("/v3electionpb.Election/Campaign", Registration, Unary),
    method("/v3electionpb.Election/Proclaim", Registration, Unary),
    method("/v3electionpb.Election/Leader", Read, Unary),
    method("/v3electionpb.Election/Observe", Read, ResponseStream),
    method("/v3electionpb.Election/Resign", Change, Unary),
    method("/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources", Read, Bidirectional),
    method("/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources", Change, Bidirectional),
    public("/grpc.health.v1.Health/Check", Unary),
    public("/grpc.health.v1.Health/Watch", ResponseStream),
    public("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", Bidirectional),
    public("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", Bidirectional),
];

#[derive(Debug)]
pub(super) struct Method {
    path: &'static str,
    pub(super) kind: CallKind,
    pub(super) shape: Shape,
    pub(super) access: Access,
    /// True if a call may be answered from the node's copy of the registry. Calls that describe the node itself don't
    /// count, because operators need them to find out why it has no data.
    pub(super) reads_registry: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    Unary,
    ResponseStream,
    Bidirectional,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// The caller's token is checked before the handler runs.
    Token,
    /// The handler checks the token, which is in the message.
    Login,
    /// The method needs neither a token nor a running node.
    Public,
}

const fn method(path: &'static str, kind: CallKind, shape: Shape) -> Method {
    Method {
        path,
        kind,
        shape,
        access: Access::Token,
        reads_registry: matches!(kind, Read),
    }
}

const fn public(path: &'static str, shape: Shape) -> Method {
    method(path, Status, shape).with(Access::Public)
}

impl Method {
    const fn with(self, access: Access) -> Self {
        Self { access, ..self }
    }

    const fn reading_registry(self) -> Self {
        Self {
            reads_registry: true,
            ..self
        }
    }

    /// Looks up a path of the form `/service/method`.
    pub(super) fn of(path: &str) -> &'static Self {
        let known = METHODS.iter().find(|method| method.path == path);
        known.unwrap_or_else(|| Self::unknown(path))
    }

    /// Classifies a call that will fail as unimplemented. It needs a token if its service does.
    fn unknown(path: &str) -> &'static Self {
        let service = service_name(path);
        let is_guarded = |method: &Self| method.access == Access::Token && service_name(method.path) == service;
        if !service.is_empty() && is_etcd_path(path) {
            const { &method(UNSUPPORTED_ETCD_PATH, Change, Unary) }
        } else if service.contains('.') && METHODS.iter().any(is_guarded) {
            const { &method("", Change, Unary) }
        } else {
            const { &public("", Unary) }
        }
    }

    /// Returns true if the method only reports on the node or its cluster, and returns nothing from the registry.
    pub(super) fn describes_node(&self) -> bool {
        self.kind == Status && !self.reads_registry
    }

    pub(super) fn is_etcd(&self) -> bool {
        is_etcd_path(self.path)
    }

    pub(super) fn is_unsupported_etcd(&self) -> bool {
        self.path == UNSUPPORTED_ETCD_PATH
    }

    pub(super) fn has_request_stream(&self) -> bool {
        self.shape == Bidirectional
    }
}

pub(super) fn is_etcd_path(path: &str) -> bool {
    ETCD_PREFIXES.iter().any(|prefix| path.starts_with(prefix))
}

/// Returns the service in a path of the form `/service/method`, or `""` if the path has another form.
pub(super) fn service_name(path: &str) -> &str {
    let parts = path.strip_prefix('/').and_then(|path| path.split_once('/'));
    parts.unwrap_or_default().0
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallKind {
    /// A list, get or watch. An overloaded node delays these calls, and rejects those that have waited too long.
    Read,
    /// A status read, which must remain available to operators even when the node is overloaded.
    Status,
    Renewal,
    /// A write that usually adds an instance, lease or key. An overloaded node delays or rejects these writes as it
    /// does reads, but queues them in a separate lane.
    Registration,
    /// Any other call, which may modify state. It may have to wait for admission, but is never rejected.
    Change,
}

impl CallKind {
    pub(super) fn is_read(self) -> bool {
        matches!(self, Self::Read | Self::Status)
    }

    pub(super) fn is_write(self) -> bool {
        matches!(self, Self::Registration | Self::Change)
    }
}

/// An admission queue for one kind of call. The lanes take turns, so that a flood of calls in one lane doesn't block
/// the other lanes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lane {
    Reads,
    /// Linearizable reads that have got their read index.
    ResumedReads,
    Registrations,
    /// Calls that will probably be rejected because their token is missing or unknown.
    Unauthenticated,
    /// Health checks and reflection, which need no token.
    Public,
    /// Status calls, which must not wait for writes that have no quorum.
    Status,
    Others,
}

impl Lane {
    pub(super) const COUNT: usize = Self::Others as usize + 1;
    pub(super) const ALL: [Self; Self::COUNT] = [
        Self::Reads,
        Self::ResumedReads,
        Self::Registrations,
        Self::Unauthenticated,
        Self::Public,
        Self::Status,
        Self::Others,
    ];

    pub(super) fn of(kind: CallKind) -> Option<Self> {
        match kind {
            CallKind::Read => Some(Self::Reads),
            CallKind::Registration => Some(Self::Registrations),
            CallKind::Status => Some(Self::Status),
            CallKind::Change => Some(Self::Others),
            CallKind::Renewal => None,
        }
    }

    pub(super) fn has_writes(self) -> bool {
        matches!(self, Self::Registrations | Self::Others)
    }

    /// Returns true if this lane rejects calls that have waited too long. In the other lanes, they keep waiting.
    pub(super) fn may_reject(self) -> bool {
        matches!(self, Self::Reads | Self::Registrations | Self::Unauthenticated)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use prost_reflect::DescriptorPool;
    use tonic_reflection::pb::{v1, v1alpha};

    use super::*;
    use crate::wire::{ADAPTER_DESCRIPTOR_SET, DESCRIPTOR_SET};

    #[test]
    fn table_matches_the_descriptors() {
        let mut expected = BTreeMap::new();
        for (descriptors, is_public) in [
            (DESCRIPTOR_SET, false),
            (ADAPTER_DESCRIPTOR_SET, false),
            (crate::service::ETCD_DESCRIPTOR_SET, false),
            (tonic_health::pb::FILE_DESCRIPTOR_SET, true),
            (v1::FILE_DESCRIPTOR_SET, true),
            (v1alpha::FILE_DESCRIPTOR_SET, true),
        ] {
            for service in DescriptorPool::decode(descriptors).unwrap().services() {
                for method in service.methods() {
                    let shape = match (method.is_client_streaming(), method.is_server_streaming()) {
                        (true, _) => Bidirectional,
                        (false, true) => ResponseStream,
                        (false, false) => Unary,
                    };
                    expected.insert(
                        format!("/{}/{}", service.full_name(), method.name()),
                        (shape, is_public),
                    );
                }
            }
        }
        for method in METHODS {
            let actual = (method.shape, method.access == Access::Public);
            assert_eq!(Some(actual), expected.remove(method.path), "{}", method.path);
        }
        assert!(expected.is_empty(), "add these to METHODS: {expected:?}");
    }

    /// A read that is listed as a change would bypass the limits on reads, and a login bypasses authentication.
    #[test]
    fn only_the_expected_methods_are_changes_or_logins() {
        let names = |is_selected: fn(&&Method) -> bool| {
            let methods = METHODS.iter().filter(is_selected);
            let mut names = Vec::from_iter(methods.filter_map(|method| method.path.rsplit('/').next()));
            names.sort_unstable();
            names.join(" ")
        };
        let changes = "Authenticate ChangeSettings ClearRule Compact ConfirmSnapshot CreateToken DeleteRange \
                       DeltaAggregatedResources Deregister DismissLostService Drain EraseKeyVersions \
                       LeaseRevoke ListTokens \
                       PromoteMembers RemoveMember Resign RevokeLease RevokeToken SaveSnapshot SetAnonymousAccess \
                       SetRule TransferLeadership Undrain Unlock Update UpdateToken";
        assert_eq!(names(|method| method.kind == Change), changes);
        assert_eq!(names(|method| method.access == Access::Login), "Authenticate");
    }

    #[test]
    fn unknown_method_needs_a_token_if_its_service_does() {
        for (path, access, is_etcd) in [
            ("/roster.v1.Registry/Other", Access::Token, false),
            ("/etcdserverpb.Other/Other", Access::Token, true),
            ("/etcdserverpb.Auth/UserAdd", Access::Token, true),
            ("/grpc.health.v1.Health/Other", Access::Public, false),
            ("/livez", Access::Public, false),
        ] {
            let method = Method::of(path);
            assert_eq!((method.access, method.is_etcd()), (access, is_etcd), "{path}");
        }
    }
}
