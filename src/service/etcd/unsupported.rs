//! The errors for the methods of etcd that Roster doesn't serve.

use tonic::Status;

use crate::wire::text::truncate;

/// Returns an error that says what to use instead of `method`, which is a name or a gRPC path.
pub(crate) fn unsupported_call(method: &str) -> Status {
    let name = method.rsplit('/').next().unwrap_or_default();
    let advice = match name {
        "RangeStream" => "use Range with a limit",
        "MemberAdd" => "start the new node with `roster server --join`",
        "MemberRemove" => "use `roster cluster remove`",
        "MemberUpdate" => "restart the node with its new --peer-advertise-addr",
        "MemberPromote" => "use `roster cluster promote`",
        "MoveLeader" => "use `roster cluster transfer`",
        "Snapshot" => "use `roster snapshot save`, which includes the keys",
        "Defragment" => "leave it out, because nodes reclaim space by themselves",
        "HashKV" => "nodes compare their states by themselves, and `roster cluster status` reports a mismatch",
        "Downgrade" => "see docs/operate/upgrade.md for how to roll back",
        "AuthEnable" => "use `roster auth anonymous none`",
        "AuthDisable" => "use `roster auth anonymous admin`",
        "AuthStatus" => "use `roster auth status`",
        _ if name.starts_with("User") || name.starts_with("Role") => {
            "use `roster auth token`, and give clients a token as their password"
        }
        _ => "see docs/use/etcd.md for the calls that Roster serves",
    };
    Status::unimplemented(format!("etcd's {} is not supported: {advice}", truncate(name)))
}
