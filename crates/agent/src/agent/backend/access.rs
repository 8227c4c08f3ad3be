//! The permissions of a client. The agent then acts with its own token, which is thus the upper bound
//! (docs/design/access.md).

use std::{collections::BTreeSet, fmt::Display, future::pending, sync::Arc};

use tokio_util::sync::CancellationToken;

use super::token_cache::KnownToken;
use crate::{
    agent::{
        anonymous::Level,
        error::{Error, Result},
        import::overlaps,
        policy::Policy,
    },
    model::{Grant, InstanceKey, KeyRange, Namespace, Pattern, Role, SecretHash, Selector, ServicePattern},
    wire::text::truncate,
};

#[derive(Clone)]
pub(in crate::agent) struct Access(Identity);

#[derive(Clone)]
enum Identity {
    /// The level when the caller arrived, and the token that tells when it has been lowered.
    Anonymous(Level, Option<CancellationToken>),
    Token(Arc<KnownToken>),
}

impl Access {
    /// For the writes that the agent decides on itself.
    pub(in crate::agent) const OF_AGENT: Self = Self(Identity::Anonymous(Level::OPEN, None));

    pub(in crate::agent) fn anonymous(policy: &Policy) -> Self {
        let (level, end) = policy.anonymous.level_with_end();
        Self(Identity::Anonymous(level, Some(end)))
    }

    pub(super) fn of_token(token: Arc<KnownToken>) -> Self {
        Self(Identity::Token(token))
    }

    pub(in crate::agent) fn token_name(&self) -> Option<&str> {
        match &self.0 {
            Identity::Token(token) => Some(&token.name),
            Identity::Anonymous(..) => None,
        }
    }

    pub(super) fn secret_hash(&self) -> Option<SecretHash> {
        match &self.0 {
            Identity::Token(token) => Some(token.hash),
            Identity::Anonymous(..) => None,
        }
    }

    pub(in crate::agent) fn has_token(&self) -> bool {
        self.token_name().is_some()
    }

    /// Fails if the caller may do nothing at all, because its token is missing or has ended.
    pub(in crate::agent) fn require_login(&self) -> Result<()> {
        match &self.0 {
            Identity::Anonymous(level, _) if level.role().is_none() => Err(Error::without_token(*level)),
            Identity::Anonymous(_, Some(end)) if end.is_cancelled() => Err(Error::NoToken),
            Identity::Token(token) if token.end.is_cancelled() => Err(Error::UnknownToken),
            _ => Ok(()),
        }
    }

    /// Waits until the caller's token has been revoked or has expired, or until callers without one may do less.
    pub(in crate::agent) async fn ended(&self) -> Error {
        let (end, error) = match &self.0 {
            Identity::Token(token) => (&token.end, Error::UnknownToken),
            Identity::Anonymous(_, Some(end)) => (end, Error::NoToken),
            Identity::Anonymous(_, None) => return pending().await,
        };
        end.cancelled().await;
        error
    }

    fn has_grant(&self, role: Role, covers: impl Fn(&Grant) -> bool) -> bool {
        match &self.0 {
            Identity::Anonymous(level, _) => level.role() >= Some(role),
            Identity::Token(token) => {
                let all = token.grants.read();
                let mut grants = all.iter().filter(|grant| grant.role() >= role);
                grants.any(|grant| matches!(grant, Grant::Admin) || covers(grant))
            }
        }
    }

    fn has_service_grant(&self, role: Role, covers: impl Fn(&ServicePattern) -> bool) -> bool {
        self.has_grant(
            role,
            |grant| matches!(grant, Grant::Services(_, pattern) if covers(pattern)),
        )
    }

    pub(in crate::agent) fn has_key_grant(&self, role: Role, covers: impl Fn(&Pattern) -> bool) -> bool {
        self.has_grant(
            role,
            |grant| matches!(grant, Grant::Keys(_, pattern) if covers(pattern)),
        )
    }

    /// Returns true if the caller has `role` on all services and keys.
    pub(in crate::agent) fn is_unrestricted(&self, role: Role) -> bool {
        self.has_service_grant(role, |it| *it == ServicePattern::All)
            && self.has_key_grant(role, |it| *it == Pattern::ALL)
    }

    pub(in crate::agent) fn allows_service(&self, role: Role, namespace: &Namespace, service: &str) -> bool {
        self.has_service_grant(role, |pattern| match pattern {
            ServicePattern::All => true,
            ServicePattern::Within(own, services) => own == namespace && services.matches(service.as_bytes()),
        })
    }

    pub(in crate::agent) fn allows_instance(&self, role: Role, key: &InstanceKey) -> bool {
        self.allows_service(role, &key.namespace, key.service.as_str())
    }

    /// Returns the patterns of the services that the caller may read. Callers with equal ones see the same instances.
    pub(in crate::agent) fn readable_services(&self) -> BTreeSet<String> {
        if self.has_service_grant(Role::Read, |it| *it == ServicePattern::All) {
            return BTreeSet::from([ServicePattern::All.to_string()]);
        }
        let Identity::Token(token) = &self.0 else {
            return BTreeSet::new();
        };
        let grants = token.grants.read();
        let patterns = grants.iter().filter_map(|grant| match grant {
            Grant::Services(_, pattern) => Some(pattern.to_string()),
            _ => None,
        });
        patterns.collect()
    }

    pub(in crate::agent) fn allows_key(&self, role: Role, key: &[u8]) -> bool {
        self.has_key_grant(role, |pattern| pattern.matches(key))
    }

    /// Returns the parts of some ranges, which must be in ascending order, that the caller may read.
    pub(in crate::agent) fn readable_parts(&self, ranges: &[KeyRange]) -> Vec<KeyRange> {
        let grants = match &self.0 {
            _ if self.has_key_grant(Role::Read, |it| *it == Pattern::ALL) => return ranges.into(),
            Identity::Anonymous(..) => return Vec::new(),
            Identity::Token(token) => token.grants.read(),
        };
        let patterns = Vec::from_iter(grants.iter().filter_map(|grant| match grant {
            Grant::Keys(_, pattern) => Some(pattern),
            _ => None,
        }));
        ranges
            .iter()
            .flat_map(|range| matching_parts(range, &patterns))
            .collect()
    }

    /// Returns true if the caller has `role` on all services that the selector can select.
    pub(in crate::agent) fn allows_all(&self, role: Role, selector: &Selector) -> bool {
        self.has_service_grant(role, |pattern| pattern.covers_selector(selector))
    }

    /// Returns true if the caller has `role` on some service that the selector can select.
    pub(in crate::agent) fn allows_some(&self, role: Role, selector: &Selector) -> bool {
        self.has_service_grant(role, |pattern| overlaps(pattern, selector))
    }

    /// Fails unless `is_allowed`, with an error that says what the caller may not do.
    pub(in crate::agent) fn require(&self, is_allowed: bool, role: Role, subject: impl Display) -> Result<()> {
        match self.token_name() {
            _ if is_allowed => Ok(()),
            Some(_) => Err(Error::NoGrant(format!("the token may not {role} {subject}"))),
            None => Err(Error::NoToken),
        }
    }

    pub(in crate::agent) fn require_service(&self, role: Role, namespace: &Namespace, service: &str) -> Result<()> {
        let is_allowed = self.allows_service(role, namespace, service);
        self.require(is_allowed, role, format_args!("{namespace}/{}", truncate(service)))
    }

    pub(in crate::agent) fn require_namespace(&self, role: Role, namespace: &Namespace) -> Result<()> {
        let is_allowed = self.has_service_grant(role, |pattern| pattern.covers_prefix(Some(namespace), ""));
        self.require(is_allowed, role, format_args!("{namespace}/*"))
    }

    /// Checks a write of an instance. It may have waited, so the token may have ended since the request arrived.
    pub(in crate::agent) fn require_write(&self, key: &InstanceKey) -> Result<()> {
        self.require_login()?;
        self.require_service(Role::Write, &key.namespace, key.service.as_str())
    }
}

/// Returns the parts of a range that the patterns match, in ascending order. Each is within one pattern, as a node
/// requires. The range must hold either all or none of the keys with any longer prefix.
fn matching_parts(range: &KeyRange, patterns: &[&Pattern]) -> Vec<KeyRange> {
    if patterns.iter().any(|pattern| pattern.covers_range(range)) {
        return vec![range.clone()];
    }
    let parts = patterns.iter().map(|pattern| match pattern {
        Pattern::Exact(key) => KeyRange::new(key.as_bytes(), b""),
        Pattern::Prefix(prefix) => KeyRange::with_prefix(prefix.as_bytes()),
    });
    let mut parts = Vec::from_iter(parts.filter(|part| range.contains(&part.start)));
    // Two patterns are either nested or disjoint. The outer one comes first.
    parts.sort_by(|a, b| (&a.start, a.is_single_key()).cmp(&(&b.start, b.is_single_key())));
    parts.dedup_by(|inner, outer| outer.contains(&inner.start));
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_hold_each_readable_key_once() {
        let keys = ["a", "a/", "a/b", "a/b/c", "a/bc", "ab", "b"];
        let texts = ["a", "a*", "a/*", "a/b", "a/b*", "a/b/*", "b"];
        for mask in 0..1 << texts.len() {
            let chosen = texts.iter().enumerate().filter(|(index, _)| (mask >> index) & 1 == 1);
            let patterns = Vec::from_iter(chosen.map(|(_, text)| Pattern::parse(text).unwrap()));
            let is_readable = |key: &str| patterns.iter().any(|it| it.matches(key.as_bytes()));
            for prefix in keys.into_iter().chain([""]) {
                let parts = matching_parts(&KeyRange::with_prefix(prefix.as_bytes()), &Vec::from_iter(&patterns));
                let listed = parts
                    .iter()
                    .flat_map(|part| keys.into_iter().filter(|key| part.contains(key.as_bytes())));
                let expected = keys
                    .into_iter()
                    .filter(|key| key.starts_with(prefix) && is_readable(key));
                assert_eq!(
                    Vec::from_iter(listed),
                    Vec::from_iter(expected),
                    "{prefix} {patterns:?}"
                );
                assert!(parts.iter().all(|part| patterns.iter().any(|it| it.covers_range(part))));
            }
        }
    }
}
