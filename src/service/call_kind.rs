//! Classifies the methods of all services, for authentication and admission control.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallKind {
    /// A list, get or watch. It is the first to wait when the node is overloaded, because a retry is harmless.
    Read,
    /// A read that an operator needs when the node is overloaded.
    Status,
    Renewal,
    /// A write that usually adds something. It waits only if the node is heavily overloaded.
    Registration,
    /// Any other call. It may change something, and never waits.
    Change,
}

impl CallKind {
    /// Returns the kind of a method, such as `List`. Roster's and etcd's methods of the same name are of the same kind.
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

    pub(super) fn is_write(self) -> bool {
        matches!(self, Self::Registration | Self::Change)
    }
}
