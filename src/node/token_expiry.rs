//! Decides whether a token has expired, and revokes expired tokens while this node is the leader
//! (docs/design/access.md).

use std::time::Duration;

use super::Node;
use crate::{
    model::{Term, Token},
    registry::{AccessRules, Outcome},
    wire::command::Write,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(1);

impl Node {
    /// Returns the rest of a token's lifetime by this node's wall clock, or `None` if it never expires.
    pub(crate) fn token_time_left(&self, token: &Token) -> Option<Duration> {
        let left_ms = token.expires_at_ms()?.saturating_sub(self.0.parts.clock.wall_ms());
        Some(Duration::from_millis(left_ms))
    }

    pub(crate) fn is_token_expired(&self, token: &Token) -> bool {
        self.token_time_left(token) == Some(Duration::ZERO)
    }
}

/// Runs until it is dropped.
pub(super) async fn run(node: Node) {
    loop {
        node.hub().wait_for_access(has_expiring_token).await;
        tokio::time::sleep(CHECK_INTERVAL).await;
        let lead = node.raft().leadership().borrow().lead;
        if let Some(lead) = lead {
            revoke_expired(&node, lead.term).await;
        }
    }
}

fn has_expiring_token(rules: &AccessRules) -> bool {
    rules.tokens().any(|token| token.valid_for_ms.is_some())
}

async fn revoke_expired(node: &Node, term: Term) {
    let rules = AccessRules::clone(node.state().access());
    let expired: Vec<_> = rules.tokens().filter(|token| node.is_token_expired(token)).collect();
    for token in expired {
        let write = Write::expire_token(token.name.clone());
        let result = node
            .0
            .proposer
            .write(write, Some(term), node.now() + PROPOSE_TIMEOUT)
            .await;
        match result.map(|(_, reply)| reply.result) {
            Ok(Ok(Outcome::AccessChanged { changed: true })) => {
                tracing::info!(target: "audit", token = %token.name, "token expired");
            }
            // The token was revoked or replaced in the meantime.
            Ok(_) => {}
            // The next check tries again, on this node or on the next leader.
            Err(failure) => {
                tracing::debug!(?failure, "cannot revoke an expired token");
                return;
            }
        }
    }
}
