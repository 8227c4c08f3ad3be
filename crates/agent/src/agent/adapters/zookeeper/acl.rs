//! Handles a `create` with an ACL that restricts access, which the agent can't enforce.

use std::{slice, time::Duration};

use super::{
    reply::ErrorCode,
    wire::{Action, Operation, Request},
};
use crate::{agent::config::Config, throttle::Throttle, wire::text::truncate};

const WARNING_INTERVAL: Duration = Duration::from_secs(3_600);

/// With `--keys`, makes such operations fail, because a stored node may hold a secret. Otherwise they can only register
/// instances, which every protocol shows anyway, so they proceed with a warning.
pub(super) fn check_acls(config: &Config, request: &mut Request) {
    let operations = match request {
        Request::Write(operation) => slice::from_mut(operation),
        Request::Multi(operations) => operations.as_mut_slice(),
        _ => return,
    };
    for Operation { path, action } in operations {
        match action {
            Action::Create { has_open_acl: true, .. } => {}
            Action::Create { .. } if config.keys => *action = Action::Rejected(ErrorCode::InvalidAcl),
            Action::Create { .. } => log_ignored_acl(path),
            _ => {}
        }
    }
}

fn log_ignored_acl(path: &str) {
    static WARNINGS: Throttle = Throttle::new(WARNING_INTERVAL);
    if WARNINGS.allow() {
        tracing::warn!(
            target: "roster::agent::zookeeper",
            path = ?truncate(path),
            "a ZooKeeper node's ACL isn't enforced: any client of an agent can read and change the node"
        );
    }
}
