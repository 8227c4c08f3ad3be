//! Refuses ACLs that restrict access, because the agent stores none. An operator can declare that the grants on a path
//! take the place of its creator's ACL, which some frameworks send whenever they have a password.

use std::slice;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use sha1::{Digest as _, Sha1};

use super::{
    reply::ErrorCode,
    wire::{Acl, Action, Operation, Request},
};
use crate::agent::config::Config;

/// Returns the id under which `USER:PASSWORD` appears in a `digest` ACL.
pub(super) fn digest_id(credentials: &str) -> String {
    let user = credentials.split(':').next().unwrap_or_default();
    format!("{user}:{}", BASE64_STANDARD.encode(Sha1::digest(credentials)))
}

/// Makes the operations with a refused ACL fail.
pub(super) fn check_acls(config: &Config, own_id: &str, request: &mut Request) {
    let operations = match request {
        Request::Write(operation) => slice::from_mut(operation),
        Request::Multi(operations) => operations.as_mut_slice(),
        _ => return,
    };
    for Operation { action, .. } in operations {
        if !is_honoured(config, own_id, action) {
            *action = Action::Rejected(ErrorCode::InvalidAcl);
        }
    }
}

/// Returns false if the action has an ACL that the agent refuses.
pub(super) fn is_honoured(config: &Config, own_id: &str, action: &Action) -> bool {
    let (Action::Create { acl, .. } | Action::SetAcl { acl, .. }) = action else {
        return true;
    };
    match acl {
        Acl::Open => true,
        Acl::Owners(ids) => config.zookeeper_acls_as_grants && !own_id.is_empty() && ids.iter().all(|id| id == own_id),
        Acl::Other => false,
    }
}
