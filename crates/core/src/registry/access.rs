//! The replicated access control state: tokens, the role of anonymous callers, and lease owners.
//!
//! The state machine only stores the access rules. The node that receives a call enforces them (docs/design/access.md).

use std::sync::Arc;

use imbl::OrdMap;

use super::{InvalidFieldReason, Rejection};
use crate::model::{Grant, LeaseId, LeaseOwner, Revision, Role, SecretHash, Token, TokenName, limits::TOKENS_MAX};

#[derive(Clone, Debug)]
pub struct AccessRules {
    pub(super) anonymous: Option<Role>,
    /// The grants of callers without a token. Empty unless they have no role.
    pub(super) anonymous_grants: Arc<[Grant]>,
    /// True if an operator has made anonymous callers admins, as opposed to nobody having closed the cluster.
    pub(super) is_opened: bool,
    pub(super) by_name: OrdMap<TokenName, Arc<Token>>,
    pub(super) by_secret: OrdMap<SecretHash, Arc<Token>>,
    pub(super) cutoffs: OrdMap<TokenName, TokenCutoff>,
}

/// A revocation that also deregisters the token's services. It outlives the token, because an agent may be down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenCutoff {
    pub(crate) revoked_at: Revision,
    /// The revision that created the next token of the same name.
    pub(crate) reused_at: Option<Revision>,
}

impl Default for AccessRules {
    fn default() -> Self {
        Self {
            anonymous: Some(Role::Admin),
            anonymous_grants: Arc::default(),
            is_opened: false,
            by_name: OrdMap::new(),
            by_secret: OrdMap::new(),
            cutoffs: OrdMap::new(),
        }
    }
}

impl AccessRules {
    /// Returns the role of callers without a token.
    pub fn anonymous(&self) -> Option<Role> {
        self.anonymous
    }

    pub fn anonymous_grants(&self) -> &Arc<[Grant]> {
        &self.anonymous_grants
    }

    /// Returns true if callers without a token are only admins because nobody has decided otherwise.
    pub fn is_open_by_default(&self) -> bool {
        self.anonymous == Some(Role::Admin) && !self.is_opened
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

    /// Returns the revision before which registrations under a token's name count as deregistered.
    pub fn cutoff_revision(&self, name: &TokenName) -> i64 {
        match self.cutoffs.get(name) {
            Some(cutoff) => cutoff.reused_at.map_or(i64::MAX, Revision::as_i64),
            None => 0,
        }
    }

    /// Records a cutoff. Beyond [`TOKENS_MAX`] names, forgets the oldest, because a revocation must not fail.
    pub(super) fn cut_off(&mut self, name: &TokenName, revoked_at: Revision) {
        let reused_at = None;
        self.cutoffs.insert(name.clone(), TokenCutoff { revoked_at, reused_at });
        if self.cutoffs.len() > TOKENS_MAX
            && let Some((oldest, _)) = self.cutoffs.iter().min_by_key(|(_, cutoff)| cutoff.revoked_at)
        {
            self.cutoffs = self.cutoffs.without(oldest);
        }
    }

    /// Returns false if there is no such token.
    pub(super) fn remove(&mut self, name: &TokenName) -> bool {
        let token = self.by_name.remove(name);
        token.is_some_and(|token| self.by_secret.remove(&token.secret_hash).is_some())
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
    /// Creates a token, and sets `created_at_ms` to the entry's wall-clock time. Does nothing if the same token exists
    /// and never expires.
    CreateToken(Token),
    /// Replaces a token's grants, provided that they are the `expected` ones, unless that is empty. Needs format 5.
    UpdateToken {
        name: TokenName,
        grants: Box<[Grant]>,
        expected: Box<[Grant]>,
    },
    RevokeToken(TokenName),
    SetAnonymous(Option<Role>),
    /// Gives callers without a token these grants in place of a role. Needs format 5.
    SetAnonymousGrants(Arc<[Grant]>),
    /// Revokes a token if it exists, and records a [`TokenCutoff`] in any case.
    CutOffToken(TokenName),
    /// Revokes a token if it has expired by the entry's wall-clock time. A successor with the same name is thus safe.
    ExpireToken(TokenName),
}

/// A snapshot item that holds access control state. The variants are declared in canonical snapshot order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessItem {
    /// The role of callers without a token. Omitted from the snapshot if the cluster is open by default.
    Anonymous(Option<Role>),
    /// Omitted if there are none.
    AnonymousGrants(Arc<[Grant]>),
    Token(Arc<Token>),
    Cutoff(TokenName, TokenCutoff),
    LeaseOwner(LeaseId, LeaseOwner),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{LeaseTime, Ttl},
        registry::{Command, Entry, InvalidSnapshot, Outcome, Registry, SnapshotItem, State},
    };

    fn apply(registry: &mut Registry, command: Command) -> Result<Outcome, Rejection> {
        apply_at(registry, 0, command)
    }

    fn apply_at(registry: &mut Registry, wall_ms: u64, command: Command) -> Result<Outcome, Rejection> {
        let entry = Entry {
            wall_ms,
            requests: vec![command.into()],
            ..Entry::default()
        };
        registry.apply(&entry).replies.remove(0).result
    }

    fn create(name: &str, secret: &str, grants: &[Grant]) -> Command {
        create_for(name, secret, grants, None)
    }

    fn cut_off(name: &str) -> Command {
        Command::ChangeAccess(AccessChange::CutOffToken(name.parse().unwrap()))
    }

    fn cutoff(registry: &Registry, name: &str) -> i64 {
        registry.state().access().cutoff_revision(&name.parse().unwrap())
    }

    fn create_for(name: &str, secret: &str, grants: &[Grant], valid_for_ms: Option<u64>) -> Command {
        Command::ChangeAccess(AccessChange::CreateToken(Token {
            name: name.parse().unwrap(),
            secret_hash: SecretHash::of(secret.as_bytes()),
            grants: grants.into(),
            created_at_ms: 0,
            valid_for_ms,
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
    fn expiry_spares_a_successor_with_the_same_secret() {
        let registry = &mut Registry::new();
        let expire = || Command::ChangeAccess(AccessChange::ExpireToken("a".parse().unwrap()));
        for (wall_ms, command, changed) in [
            (500, create_for("a", "x", &[], Some(1_000)), true),
            (1_499, expire(), false),
            (1_500, expire(), true),
            (1_500, create_for("a", "x", &[], Some(1_000)), true),
            (1_501, expire(), false),
            (2_500, expire(), true),
            (2_500, create("a", "x", &[]), true),
            (u64::MAX, expire(), false),
        ] {
            assert_eq!(
                apply_at(registry, wall_ms, command),
                Ok(Outcome::AccessChanged { changed }),
                "{wall_ms}"
            );
        }
    }

    #[test]
    fn creating_a_token_again_never_ignores_a_lifetime() {
        for (first, second) in [(None, Some(1_000)), (Some(1_000), None), (Some(1_000), Some(1_000))] {
            let registry = &mut Registry::new();
            apply(registry, create_for("a", "x", &[], first)).unwrap();
            let result = apply_at(registry, 5, create_for("a", "x", &[], second));
            assert_eq!(result, rejected("name", InvalidFieldReason::TokenExists));
        }
    }

    #[test]
    fn expired_admin_token_cannot_close_the_cluster() {
        let registry = &mut Registry::new();
        apply(registry, create_for("ops", "x", &[Grant::Admin], Some(1_000))).unwrap();
        let result = apply_at(registry, 1_000, Command::ChangeAccess(AccessChange::SetAnonymous(None)));
        assert_eq!(result, rejected("role", InvalidFieldReason::NoAdminToken));
    }

    #[test]
    fn cutoff_ends_at_the_first_successor() {
        let registry = &mut Registry::new();
        assert_eq!(
            apply(registry, cut_off("a")),
            Ok(Outcome::AccessChanged { changed: false })
        );
        assert_eq!(cutoff(registry, "a"), i64::MAX);
        apply(registry, create("a", "x", &[])).unwrap();
        let reused_at = registry.state().revision().as_i64();
        apply(
            registry,
            Command::ChangeAccess(AccessChange::RevokeToken("a".parse().unwrap())),
        )
        .unwrap();
        apply(registry, create("a", "y", &[])).unwrap();
        assert_eq!(cutoff(registry, "a"), reused_at);
    }

    #[test]
    fn restore_spares_the_registrations_after_the_backup() {
        let registry = &mut Registry::new();
        apply(registry, cut_off("a")).unwrap();
        let restored = registry.state().for_new_cluster(0).unwrap();
        let cutoff = restored.access().cutoff_revision(&"a".parse().unwrap());
        assert_eq!(cutoff, registry.state().revision().next().as_i64());
    }

    #[test]
    fn oldest_cutoff_is_forgotten_at_the_limit() {
        let registry = &mut Registry::new();
        apply(registry, cut_off("oldest")).unwrap();
        for number in 0..TOKENS_MAX {
            apply(registry, cut_off(&format!("a{number}"))).unwrap();
        }
        assert_eq!([cutoff(registry, "oldest"), cutoff(registry, "a0")], [0, i64::MAX]);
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
        let registry = &mut Registry::from_state(State::default().with_tokens_required());
        for command in [
            cut_off("b"),
            cut_off("c"),
            create("b", "x", &[]),
            create("a", "y", &[Grant::Admin]),
            grant(1),
        ] {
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
