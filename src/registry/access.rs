//! The replicated access control state: tokens, the role of anonymous callers, and lease owners.
//!
//! The state machine only stores the access rules. The node that receives a call enforces them (ADR 25).

use std::sync::Arc;

use imbl::OrdMap;

use super::{InvalidFieldReason, Outcome, Rejection, State, apply::Applier};
use crate::model::{Grant, LeaseId, LeaseOwner, Role, SecretHash, Token, TokenName, Ttl, limits::TOKENS_MAX};

#[derive(Clone, Debug)]
pub struct AccessRules {
    anonymous: Option<Role>,
    by_name: OrdMap<TokenName, Arc<Token>>,
    by_secret: OrdMap<SecretHash, Arc<Token>>,
}

impl Default for AccessRules {
    fn default() -> Self {
        Self {
            anonymous: Some(Role::Admin),
            by_name: OrdMap::new(),
            by_secret: OrdMap::new(),
        }
    }
}

impl AccessRules {
    /// Returns the role of callers without a token.
    pub fn anonymous(&self) -> Option<Role> {
        self.anonymous
    }

    pub fn token(&self, secret_hash: &SecretHash) -> Option<&Arc<Token>> {
        self.by_secret.get(secret_hash)
    }

    /// Returns the tokens, ordered by name.
    pub fn tokens(&self) -> impl Iterator<Item = &Arc<Token>> {
        self.by_name.values()
    }

    /// Returns true if there are no tokens, and anonymous callers have the admin role.
    pub fn is_disabled(&self) -> bool {
        self.anonymous == Some(Role::Admin) && self.by_name.is_empty()
    }

    fn insert(&mut self, token: Arc<Token>) -> Result<(), Rejection> {
        let (field, reason) = if self.by_name.contains_key(&token.name) {
            ("name", InvalidFieldReason::TokenExists)
        } else if self.by_secret.contains_key(&token.secret_hash) {
            ("secret_hash", InvalidFieldReason::TokenExists)
        } else if self.by_name.len() >= TOKENS_MAX {
            ("name", InvalidFieldReason::TooManyTokens)
        } else {
            self.by_name.insert(token.name.clone(), Arc::clone(&token));
            self.by_secret.insert(token.secret_hash, token);
            return Ok(());
        };
        Err(Rejection::invalid_field(field, reason))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessChange {
    /// Creates a token, and sets `created_at_ms` to the entry's wall-clock time. Does nothing if the same token exists.
    CreateToken(Token),
    RevokeToken(TokenName),
    SetAnonymous(Option<Role>),
}

/// A snapshot item that holds access control state. The variants are declared in canonical snapshot order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessItem {
    /// The role of callers without a token. Omitted from the snapshot if it is the default role.
    Anonymous(Option<Role>),
    Token(Arc<Token>),
    LeaseOwner(LeaseId, LeaseOwner),
}

impl State {
    /// Returns the initial state of a cluster that denies all access to callers without a token.
    pub fn with_tokens_required() -> Self {
        let mut state = Self::default();
        Arc::make_mut(&mut state.access).anonymous = None;
        state
    }

    /// Returns the access rules. Each change allocates a new `Arc`, so comparing pointers detects changes.
    pub fn access(&self) -> &Arc<AccessRules> {
        &self.access
    }

    pub fn lease_owner(&self, id: LeaseId) -> Option<LeaseOwner> {
        self.lease_owners.get(&id).copied()
    }

    /// Returns the number of leases that a token owns.
    pub fn count_leases_of(&self, owner: LeaseOwner) -> u64 {
        self.lease_counts_by_owner.get(&owner).copied().unwrap_or(0)
    }

    fn set_lease_owner(&mut self, id: LeaseId, owner: LeaseOwner) {
        self.remove_lease_owner(id);
        self.lease_owners.insert(id, owner);
        *self.lease_counts_by_owner.entry(owner).or_default() += 1;
    }

    pub(super) fn remove_lease_owner(&mut self, id: LeaseId) {
        if let Some(owner) = self.lease_owners.remove(&id)
            && let Some(count @ 2..) = self.lease_counts_by_owner.remove(&owner)
        {
            self.lease_counts_by_owner.insert(owner, count - 1);
        }
    }

    pub(super) fn access_items(&self) -> impl Iterator<Item = AccessItem> {
        let anonymous = Some(self.access.anonymous).filter(|role| *role != Some(Role::Admin));
        let tokens = self.access.tokens().cloned().map(AccessItem::Token);
        let owners = self.lease_owners.iter();
        let owners = owners.map(|(id, owner)| AccessItem::LeaseOwner(*id, *owner));
        anonymous
            .map(AccessItem::Anonymous)
            .into_iter()
            .chain(tokens)
            .chain(owners)
    }

    /// Restores a snapshot item. Returns false if the item is out of order or conflicts with an earlier item.
    pub(super) fn restore_access_item(&mut self, item: AccessItem) -> bool {
        let (rules, owners) = (Arc::make_mut(&mut self.access), &self.lease_owners);
        match item {
            AccessItem::Anonymous(role) => {
                let is_first = rules.is_disabled() && owners.is_empty();
                rules.anonymous = role;
                is_first && role != Some(Role::Admin)
            }
            AccessItem::Token(token) => {
                let is_in_order = rules.by_name.get_max().is_none_or(|(last, _)| *last < token.name);
                is_in_order && owners.is_empty() && rules.insert(token).is_ok()
            }
            AccessItem::LeaseOwner(id, owner) => {
                let is_in_order = owners.get_max().is_none_or(|(last, _)| *last < id);
                self.set_lease_owner(id, owner);
                is_in_order
            }
        }
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::LeaseTime,
        registry::{Command, Entry, InvalidSnapshot, Registry, SnapshotItem},
    };

    fn apply(registry: &mut Registry, command: Command) -> Result<Outcome, Rejection> {
        let entry = Entry {
            requests: vec![command.into()],
            ..Entry::default()
        };
        registry.apply(&entry).replies.remove(0).result
    }

    fn create(name: &str, secret: &str, grants: &[Grant]) -> Command {
        Command::ChangeAccess(AccessChange::CreateToken(Token {
            name: name.parse().unwrap(),
            secret_hash: SecretHash::of(secret.as_bytes()),
            grants: grants.into(),
            created_at_ms: 0,
        }))
    }

    fn grant(owner: u64) -> Command {
        Command::GrantOwnedLease {
            lease_id: Some(LeaseId::FIRST_CALLER_CHOSEN),
            ttl: Ttl::DEFAULT,
            owner: LeaseOwner(owner),
        }
    }

    fn rejected(field: &str, reason: InvalidFieldReason) -> Result<Outcome, Rejection> {
        Err(Rejection::invalid_field(field, reason))
    }

    #[test]
    fn names_and_secrets_are_unique() {
        let registry = &mut Registry::new();
        for changed in [true, false] {
            let result = apply(registry, create("a", "x", &[]));
            assert_eq!(result, Ok(Outcome::AccessChanged { changed }));
        }
        for (command, field) in [
            (create("a", "y", &[]), "name"),
            (create("a", "x", &[Grant::Admin]), "name"),
            (create("b", "x", &[]), "secret_hash"),
        ] {
            assert_eq!(
                apply(registry, command),
                rejected(field, InvalidFieldReason::TokenExists)
            );
        }
        let revoke = AccessChange::RevokeToken("a".parse().unwrap());
        apply(registry, Command::ChangeAccess(revoke)).unwrap();
        assert!(registry.state().access().token(&SecretHash::of(b"x")).is_none());
    }

    #[test]
    fn lowering_anonymous_access_needs_an_admin_token() {
        let registry = &mut Registry::new();
        let close = || Command::ChangeAccess(AccessChange::SetAnonymous(None));
        apply(registry, create("writer", "x", Grant::for_everything(Role::Write))).unwrap();
        let refusal = rejected("role", InvalidFieldReason::NoAdminToken);
        assert_eq!(apply(registry, close()), refusal);
        apply(registry, create("ops", "y", &[Grant::Admin])).unwrap();
        apply(registry, close()).unwrap();
        assert_eq!(registry.state().access().anonymous(), None);
    }

    #[test]
    fn lease_keeps_its_first_owner_until_it_expires() {
        let (registry, id) = (&mut Registry::new(), LeaseId::FIRST_CALLER_CHOSEN);
        apply(registry, grant(1)).unwrap();
        apply(registry, grant(2)).unwrap();
        assert_eq!(registry.state().lease_owner(id), Some(LeaseOwner(1)));
        assert_eq!(registry.state().count_leases_of(LeaseOwner(1)), 1);
        registry.apply(&Entry {
            stamp: LeaseTime::default().after(Ttl::DEFAULT.as_duration() * 2),
            ..Entry::default()
        });
        assert_eq!(registry.state().lease_owner(id), None);
    }

    #[test]
    fn snapshot_restores_items_only_in_canonical_order() {
        let registry = &mut Registry::from_state(State::with_tokens_required());
        for command in [create("b", "x", &[]), create("a", "y", &[Grant::Admin]), grant(1)] {
            apply(registry, command).unwrap();
        }
        let restore = |items: &[SnapshotItem]| State::from_items::<InvalidSnapshot>(items.iter().cloned().map(Ok));
        let items: Vec<_> = registry.state().items().collect();
        assert_eq!(restore(&items).unwrap().items().collect::<Vec<_>>(), items);
        assert!(
            restore(&items[..items.len() - 1]).is_err(),
            "the owner's lease is missing"
        );
        for index in 1..items.len() {
            let mut swapped = items.clone();
            swapped.swap(index - 1, index);
            assert!(restore(&swapped).is_err(), "{index}");
        }
    }
}
