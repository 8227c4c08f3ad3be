//! Classifies the methods of all services, for authentication and admission control.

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
    /// Any other call, which may modify state. It may have to wait for admission, but if the wait times out, the call
    /// is admitted rather than rejected.
    Change,
}

impl CallKind {
    /// Classifies a method by its name, such as `List`. A name that exists in both the Roster and etcd APIs maps to the
    /// same kind in both.
    pub(super) fn of(method: &str) -> Self {
        match method {
            "Get" | "List" | "ListServices" | "ListNamespaces" | "ExplainInstance" | "GetLease" | "ListLeases" => {
                Self::Read
            }
            "Watch" | "WatchMany" | "WatchServices" | "StreamAggregatedResources" => Self::Read,
            "ListDrains" | "CountWatchers" | "Range" | "LeaseTimeToLive" | "LeaseLeases" => Self::Read,
            "GetNodeStatus" | "GetClusterStatus" | "ListMembers" | "GetSettings" | "GetStateHash" => Self::Status,
            "GetCaller" | "GetAuthStatus" | "MemberList" | "Status" | "Alarm" | "Hash" => Self::Status,
            "Renew" | "KeepAlive" | "LeaseKeepAlive" => Self::Renewal,
            "Register" | "BatchRegister" | "GrantLease" | "Put" | "Txn" | "LeaseGrant" => Self::Registration,
            _ => Self::Change,
        }
    }

    pub(super) fn is_read(self) -> bool {
        matches!(self, Self::Read | Self::Status)
    }

    /// Returns true if a call of this kind to `path` may be answered from the node's copy of the registry. Calls that
    /// describe the node itself don't count, because operators need them to find out why it has no data.
    pub(super) fn reads_registry(self, path: &str) -> bool {
        let method = path.rsplit('/').next().unwrap_or_default();
        self == Self::Read
            || matches!(
                method,
                "Txn" | "GetSettings" | "GetAuthStatus" | "ListTokens" | "MemberList"
            )
    }

    pub(super) fn is_write(self) -> bool {
        matches!(self, Self::Registration | Self::Change)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::descriptor_pool;

    /// A read that is missing from [`CallKind::of`] would bypass the limits on reads.
    #[test]
    fn only_the_expected_methods_are_changes() {
        let services = descriptor_pool().services();
        let methods = services.flat_map(|service| service.methods().map(|it| it.name().to_owned()).collect::<Vec<_>>());
        let mut changes = Vec::from_iter(methods.filter(|method| CallKind::of(method) == CallKind::Change));
        changes.sort_unstable();
        let expected = "ChangeSettings CreateToken Deregister Drain ListTokens PromoteMembers RemoveMember RevokeLease \
                        RevokeToken SaveSnapshot SetAnonymousAccess TransferLeadership Undrain Update";
        assert_eq!(changes.join(" "), expected);
    }
}
