//! Handles ACLs that restrict access. The agent stores none: on a closed agent, the creator's ACL stands for the tokens
//! with a grant on the path, and it can't enforce any other.

use std::{slice, time::Duration};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use sha1::{Digest as _, Sha1};

use super::{
    reply::ErrorCode,
    wire::{Acl, Action, Operation, Request},
};
use crate::{agent::config::Config, throttle::Throttle, wire::text::truncate};

const WARNING_INTERVAL: Duration = Duration::from_secs(3_600);

/// Returns the id under which `USER:PASSWORD` appears in a `digest` ACL.
pub(super) fn digest_id(credentials: &str) -> String {
    let user = credentials.split(':').next().unwrap_or_default();
    format!("{user}:{}", BASE64_STANDARD.encode(Sha1::digest(credentials)))
}

/// With `--keys`, makes a `create` with another ACL fail, because a stored node may hold a secret. Otherwise it can only
/// register an instance, which every protocol shows anyway, so it proceeds with a warning.
pub(super) fn check_acls(config: &Config, own_id: &str, request: &mut Request) {
    let operations = match request {
        Request::Write(operation) => slice::from_mut(operation),
        Request::Multi(operations) => operations.as_mut_slice(),
        _ => return,
    };
    for Operation { path, action } in operations {
        match action {
            _ if is_honoured(config, own_id, action) => {}
            Action::Create { .. } if !config.keys => log_ignored_acl(path),
            _ => *action = Action::Rejected(ErrorCode::InvalidAcl),
        }
    }
}

/// Returns false if the action has an ACL that the agent can't enforce.
pub(super) fn is_honoured(config: &Config, own_id: &str, action: &Action) -> bool {
    let (Action::Create { acl, .. } | Action::SetAcl { acl, .. }) = action else {
        return true;
    };
    match acl {
        Acl::Open => true,
        Acl::Owners(ids) => config.policy.is_closed() && ids.iter().all(|id| id == own_id),
        Acl::Other => false,
    }
}

fn log_ignored_acl(path: &str) {
    static WARNINGS: Throttle = Throttle::new(WARNING_INTERVAL);
    if WARNINGS.allow() {
        tracing::warn!(
            target: "roster::agent::zookeeper",
            path = ?truncate(path),
            "a ZooKeeper node's ACL isn't enforced: any client with access to its service can read and change the node"
        );
    }
}
