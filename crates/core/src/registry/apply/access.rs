//! Applies the commands that change tokens and grant leases to them.

use std::sync::Arc;

use super::Applier;
use crate::{
    model::{Grant, LeaseId, LeaseOwner, Role, Text, Token, TokenName, Ttl},
    registry::{
        Format, InvalidFieldReason, Outcome, Rejection, TimelineKind,
        access::{AccessChange, AccessRules},
    },
};

impl Applier<'_> {
    pub(super) fn change_access(&mut self, change: &AccessChange) -> Result<Outcome, Rejection> {
        let mut rules = AccessRules::clone(&self.state.access);
        let changed = match change {
            AccessChange::CreateToken(token) => {
                let existing = rules.token(&token.secret_hash);
                // A lifetime counts from the creation, so a token that has one never equals an existing token.
                let is_new = token.valid_for_ms.is_some()
                    || existing.is_none_or(|it| {
                        it.name != token.name || it.grants != token.grants || it.valid_for_ms.is_some()
                    });
                if is_new {
                    rules.insert(Arc::new(Token {
                        created_at_ms: self.wall_ms,
                        ..token.clone()
                    }))?;
                    if let Some(cutoff) = rules.cutoffs.get_mut(&token.name) {
                        cutoff.reused_at.get_or_insert(self.next_revision());
                    }
                }
                is_new
            }
            AccessChange::UpdateToken { name, grants, expected } => {
                self.state.format.number >= Format::FIFTH && update_token(&mut rules, name, grants, expected)?
            }
            // Even the last admin token may be revoked, because it may have been stolen. The admin socket still works.
            AccessChange::RevokeToken(name) => rules.remove(name),
            AccessChange::CutOffToken(name) => {
                rules.cut_off(name, self.next_revision());
                rules.remove(name)
            }
            AccessChange::ExpireToken(name) => {
                let token = rules.by_name.get(name);
                token.is_some_and(|token| token.is_expired_at(self.wall_ms)) && rules.remove(name)
            }
            AccessChange::SetAnonymous(role) => self.set_anonymous(&mut rules, *role, Arc::default())?,
            AccessChange::SetAnonymousGrants(grants) => {
                self.state.format.number >= Format::FIFTH && self.set_anonymous(&mut rules, None, Arc::clone(grants))?
            }
        };
        // The outcome of a revocation says whether the token existed, but a cutoff is recorded in any case.
        if changed || matches!(change, AccessChange::CutOffToken(_)) {
            self.state.revision = self.next_revision();
            if changed {
                self.note_access_change(change, &rules);
            }
            self.state.access = Arc::new(rules);
        } else if rules.is_opened != self.state.access.is_opened {
            self.state.access = Arc::new(rules);
        }
        Ok(Outcome::AccessChanged { changed })
    }

    /// Returns true if the access has changed.
    fn set_anonymous(
        &self,
        rules: &mut AccessRules,
        role: Option<Role>,
        grants: Arc<[Grant]>,
    ) -> Result<bool, Rejection> {
        let is_admin = |token: &Arc<Token>| token.grants.contains(&Grant::Admin) && !token.is_expired_at(self.wall_ms);
        if role < rules.anonymous && !rules.tokens().any(is_admin) {
            return Err(Rejection::invalid_field("role", InvalidFieldReason::NoAdminToken));
        }
        let changed = (role, &grants) != (rules.anonymous, &rules.anonymous_grants);
        rules.is_opened = role == Some(Role::Admin) && self.state.format.number >= Format::FIFTH;
        (rules.anonymous, rules.anonymous_grants) = (role, grants);
        Ok(changed)
    }

    fn note_access_change(&mut self, change: &AccessChange, after: &AccessRules) {
        let (kind, name) = match change {
            AccessChange::CreateToken(token) if self.has_outages() => {
                let detail = describe_update(&[], &token.grants);
                return self.note_cluster(TimelineKind::TokenCreated, token.name.as_str(), detail.into());
            }
            AccessChange::CreateToken(token) => (TimelineKind::TokenCreated, &token.name),
            AccessChange::RevokeToken(name) | AccessChange::CutOffToken(name) => (TimelineKind::TokenRevoked, name),
            AccessChange::UpdateToken { name, grants, .. } => {
                let before = self.state.access.by_name.get(name).map(|it| &it.grants[..]);
                let detail = describe_update(before.unwrap_or_default(), grants);
                return self.note_cluster(TimelineKind::TokenUpdated, name.as_str(), detail.into());
            }
            AccessChange::ExpireToken(name) => (TimelineKind::TokenExpired, name),
            AccessChange::SetAnonymous(_) | AccessChange::SetAnonymousGrants(_) => {
                return self.note_anonymous_access(after);
            }
        };
        self.note_cluster(kind, name.as_str(), Text::new());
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

/// Returns true if the grants have changed.
fn update_token(
    rules: &mut AccessRules,
    name: &TokenName,
    grants: &[Grant],
    expected: &[Grant],
) -> Result<bool, Rejection> {
    let token = rules.by_name.get(name).cloned();
    let token = token.ok_or_else(|| Rejection::invalid_field("name", InvalidFieldReason::TokenNotFound))?;
    if !expected.is_empty() && token.grants != expected {
        return Err(Rejection::invalid_field(
            "expected_grants",
            InvalidFieldReason::OtherGrants,
        ));
    }
    rules.remove(name);
    rules.insert(Arc::new(Token {
        grants: grants.into(),
        ..Token::clone(&token)
    }))?;
    Ok(token.grants != grants)
}

/// The timeline stores this text, so it is part of log format 5.
fn describe_update(before: &[Grant], after: &[Grant]) -> String {
    let lost = before
        .iter()
        .filter(|it| !after.contains(it))
        .map(|it| format!("-{it}"));
    let gained = after
        .iter()
        .filter(|it| !before.contains(it))
        .map(|it| format!("+{it}"));
    Vec::from_iter(lost.chain(gained)).join("; ")
}
