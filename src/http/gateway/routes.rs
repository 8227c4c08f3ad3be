//! The paths of etcd's gateway, and the methods behind them.

use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, MethodDescriptor};

use crate::service::ETCD_DESCRIPTOR_SET;

const PREFIXES: [&str; 3] = ["/v3/", "/v3beta/", "/v3alpha/"];

/// Returns true for the paths of etcd's API. That includes version 2, whose clients get an error that explains it.
pub(in crate::http) fn is_gateway_path(path: &str) -> bool {
    path.starts_with("/v2/") || PREFIXES.iter().any(|prefix| path.starts_with(prefix))
}

/// Returns the name of the method that etcd serves at `path`.
pub(super) fn method_name(path: &str) -> Option<&'static str> {
    Some(match PREFIXES.iter().find_map(|prefix| path.strip_prefix(prefix))? {
        "kv/range" => "Range",
        "kv/put" => "Put",
        "kv/deleterange" => "DeleteRange",
        "kv/txn" => "Txn",
        "kv/compaction" => "Compact",
        "watch" => "Watch",
        "lease/grant" => "LeaseGrant",
        "lease/keepalive" => "LeaseKeepAlive",
        "lease/revoke" | "kv/lease/revoke" => "LeaseRevoke",
        "lease/timetolive" | "kv/lease/timetolive" => "LeaseTimeToLive",
        "lease/leases" | "kv/lease/leases" => "LeaseLeases",
        "lock/lock" => "Lock",
        "lock/unlock" => "Unlock",
        "election/campaign" => "Campaign",
        "election/proclaim" => "Proclaim",
        "election/leader" => "Leader",
        "election/observe" => "Observe",
        "election/resign" => "Resign",
        "cluster/member/list" => "MemberList",
        "cluster/member/add" => "MemberAdd",
        "cluster/member/remove" => "MemberRemove",
        "cluster/member/update" => "MemberUpdate",
        "cluster/member/promote" => "MemberPromote",
        "maintenance/alarm" => "Alarm",
        "maintenance/status" => "Status",
        "maintenance/hash" => "Hash",
        "maintenance/hashkv" => "HashKV",
        "maintenance/defragment" => "Defragment",
        "maintenance/snapshot" => "Snapshot",
        "maintenance/transfer-leadership" => "MoveLeader",
        "maintenance/downgrade" => "Downgrade",
        "auth/authenticate" => "Authenticate",
        "auth/enable" => "AuthEnable",
        "auth/disable" => "AuthDisable",
        "auth/status" => "AuthStatus",
        other if other.starts_with("auth/user/") => "User management",
        other if other.starts_with("auth/role/") => "Role management",
        _ => return None,
    })
}

/// Returns the method with this name, or `None` if Roster doesn't serve it. The names are unique across the services.
pub(super) fn descriptor(name: &str) -> Option<MethodDescriptor> {
    static METHODS: LazyLock<Vec<MethodDescriptor>> = LazyLock::new(|| {
        let pool = DescriptorPool::decode(ETCD_DESCRIPTOR_SET).expect("the build generates a valid descriptor set");
        pool.services()
            .flat_map(|service| Vec::from_iter(service.methods()))
            .collect()
    });
    METHODS.iter().find(|method| method.name() == name).cloned()
}
