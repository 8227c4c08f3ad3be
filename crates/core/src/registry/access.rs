//! The replicated access control state: tokens, the role of anonymous callers, and lease owners.
//!
//! The state machine only stores the access rules. The node that receives a call enforces them (ADR 25).

use std::sync::Arc;

use imbl::OrdMap;

use super::{InvalidFieldReason, Rejection};
use crate::model::{LeaseId, LeaseOwner, Role, SecretHash, Token, TokenName, limits::TOKENS_MAX};

#[derive(Clone, Debug)]
pub struct AccessRules {
    pub(super) anonymous: Option<Role>,
    pub(super) by_name: OrdMap<TokenName, Arc<Token>>,
    pub(super) by_secret: OrdMap<SecretHash, Arc<Token>>,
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

    pub fn token_named(&self, name: &str) -> Option<&Arc<Token>> {
        self.by_name.get(&TokenName::parse(name).ok()?)
    }

    /// Returns the tokens, ordered by name.
    pub fn tokens(&self) -> impl Iterator<Item = &Arc<Token>> {
        self.by_name.values()
    }

    /// Returns true if there are no tokens, and anonymous callers have the admin role.
    pub fn is_disabled(&self) -> bool {
        self.anonymous == Some(Role::Admin) && self.by_name.is_empty()
    }

    pub(super) fn insert(&mut self, token: Arc<Token>) -> Result<(), Rejection> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{Grant, LeaseTime, Ttl},
        registry::{Command, Entry, InvalidSnapshot, Outcome, Registry, SnapshotItem, State},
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
