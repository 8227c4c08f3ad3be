//! Applies the commands that change tokens and grant leases to them.

use std::sync::Arc;

use super::Applier;
use crate::{
    model::{Grant, LeaseId, LeaseOwner, Token, Ttl},
    registry::{
        InvalidFieldReason, Outcome, Rejection,
        access::{AccessChange, AccessRules},
    },
};

impl Applier<'_> {
    pub(super) fn change_access(&mut self, change: &AccessChange) -> Result<Outcome, Rejection> {
        let mut rules = AccessRules::clone(&self.state.access);
        let changed = match change {
            AccessChange::CreateToken(token) => {
                let existing = rules.token(&token.secret_hash);
                let is_new = existing.is_none_or(|it| it.name != token.name || it.grants != token.grants);
                if is_new {
                    rules.insert(Arc::new(Token {
                        created_at_ms: self.wall_ms,
                        ..token.clone()
                    }))?;
                }
                is_new
            }
            // Even the last admin token may be revoked, because it may have been stolen. The admin socket still works.
            AccessChange::RevokeToken(name) => {
                let token = rules.by_name.remove(name);
                token.is_some_and(|token| rules.by_secret.remove(&token.secret_hash).is_some())
            }
            AccessChange::SetAnonymous(role) => {
                if *role < rules.anonymous && !rules.tokens().any(|token| token.grants.contains(&Grant::Admin)) {
                    return Err(Rejection::invalid_field("role", InvalidFieldReason::NoAdminToken));
                }
                std::mem::replace(&mut rules.anonymous, *role) != *role
            }
        };
        if changed {
            self.state.revision = self.next_revision();
            self.state.access = Arc::new(rules);
        }
        Ok(Outcome::AccessChanged { changed })
    }

    /// Grants a lease to `owner`. If the lease already exists, its owner doesn't change.
    pub(super) fn grant_owned_lease(
        &mut self,
        lease_id: Option<LeaseId>,
        ttl: Ttl,
        owner: LeaseOwner,
    ) -> Result<Outcome, Rejection> {
        let is_new = lease_id.is_none_or(|id| self.state.lease(id).is_none());
        let lease = self.grant_lease(lease_id, ttl)?;
        if is_new {
            self.state.set_lease_owner(lease.lease_id, owner);
        }
        Ok(Outcome::Granted(lease))
    }
}
