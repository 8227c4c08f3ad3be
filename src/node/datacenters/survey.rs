//! Finds out whether another member has a better mirror of a remote (docs/design/other-registries.md).
//!
//! If only this node has lost its link, its clients should use that member. If all have, no client gains by moving.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use prost::Message as _;
use roster_api::{limits::NAME_MAX_BYTES, time::duration_from_proto};
use tokio::time::sleep;

use super::Remote;
use crate::{
    model::{NodeId, Scope, Selector},
    node::Node,
    wire::{
        internal::ForwardPageRequest,
        selector::selector_to_proto,
        v1::{self, r#match::Op},
    },
};

/// A mirror on a healthy link is younger than this, and causes no calls.
const HEALTHY_MAX_AGE: Duration = Duration::from_millis(1_500);
const INTERVAL: Duration = Duration::from_millis(250);
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn run(node: Node, remote: Arc<Remote>) {
    let request = empty_list(&remote);
    loop {
        let is_healthy = remote.mirror().is_some_and(|mirror| mirror.age() < HEALTHY_MAX_AGE);
        if is_healthy {
            remote.ages_elsewhere.lock().clear();
        } else {
            let members = node.raft().members().into_iter().map(|member| member.node_id);
            let others = Vec::from_iter(members.filter(|id| *id != node.node_id()));
            remote.ages_elsewhere.lock().retain(|id, _| others.contains(id));
            join_all(others.iter().map(|id| ask(&node, *id, &remote, request.clone()))).await;
        }
        sleep(INTERVAL).await;
    }
}

/// Records the age of a member's mirror, without waiting for slower members.
async fn ask(node: &Node, member: NodeId, remote: &Remote, request: ForwardPageRequest) {
    let reply = node.peers().forward_page(member, request, CALL_TIMEOUT).await;
    let response = reply
        .ok()
        .and_then(|it| v1::ListResponse::decode(it.response.as_slice()).ok());
    let age = response.and_then(|it| duration_from_proto(it.header?.age?));
    let mut ages = remote.ages_elsewhere.lock();
    match age {
        Some(age) => ages.insert(member, age),
        None => ages.remove(&member),
    };
}

/// Returns a list of the remote that is cheap to scan and has no results.
fn empty_list(remote: &Remote) -> ForwardPageRequest {
    const ANY_NAME: &str = "age-probe";
    let Selector { namespace, scope, .. } = remote.config.import.selector();
    let scope = match scope {
        Scope::All => Scope::Prefix(ANY_NAME.into()),
        Scope::Prefix(prefix) => Scope::Prefix((prefix + ANY_NAME).chars().take(NAME_MAX_BYTES).collect()),
        Scope::Services(names) => Scope::Services(names),
    };
    let mut selector = selector_to_proto(&Selector::new(Some(namespace.unwrap_or_default()), scope));
    selector.matches.extend([Op::In, Op::NotIn].map(|op| v1::Match {
        field: "zone".into(),
        op: op.into(),
        values: vec![ANY_NAME.into()],
    }));
    ForwardPageRequest {
        method: "List".into(),
        request: v1::ListRequest::latest(selector.in_datacenter(remote.config.name.as_str())).encode_to_vec(),
    }
}
