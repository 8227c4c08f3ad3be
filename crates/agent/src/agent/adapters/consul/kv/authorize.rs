//! Checks the requests that the agent makes with its own token: those for sessions and locks, and anonymous ones.
//!
//! A node checks all others, which carry the caller's token.

use std::collections::BTreeSet;

use super::{
    call::Call,
    entry::ranges,
    operation::{Operation, Verb},
    session::{Session, session_key},
};
use crate::{
    agent::{consul_model::service_name, error::Result},
    model::Role,
    wire::text::truncate,
};

impl Call<'_> {
    pub(super) async fn authorize_operations(&self, operations: &[Operation]) -> Result<()> {
        if self.access.is_unrestricted(Role::Write) {
            return Ok(());
        }
        // The result of `get-tree` is filtered instead.
        for Operation { verb, key, .. } in operations.iter().filter(|it| it.verb != Verb::GetTree) {
            let role = if verb.is_write() { Role::Write } else { Role::Read };
            let is_covered = |range| self.access.has_key_grant(role, |pattern| pattern.covers_range(&range));
            let is_allowed = ranges(key, verb.takes_prefix()).into_iter().all(is_covered);
            self.access
                .require(is_allowed, role, format_args!("the key {:?}", truncate(key)))?;
        }
        let locks = operations
            .iter()
            .filter(|it| it.verb == Verb::Lock && !it.session.is_empty());
        let ids = BTreeSet::from_iter(locks.map(|lock| &lock.session));
        for id in ids {
            self.find_own_session(id).await?;
        }
        Ok(())
    }

    pub(super) fn require_write_on_some_key(&self) -> Result<()> {
        let is_allowed = self.access.has_key_grant(Role::Write, |_| true);
        self.access
            .require(is_allowed, Role::Write, "any key, which a session needs")
    }

    /// A session shows the state of its checks, so the caller must be able to read their services.
    pub(super) fn authorize_checks(&self, session: &Session) -> Result<()> {
        self.context.local.read_host(&session.node, |host| {
            let Some(host) = host.filter(|_| session.local_checks().next().is_some()) else {
                return Ok(());
            };
            let checks = host
                .all_checks()
                .filter(|(_, check)| session.local_checks().any(|id| id == check.spec.id));
            checks.filter_map(|(service, _)| service).try_for_each(|service| {
                let name = service_name(&service.definition.name);
                self.access
                    .require_service(Role::Read, &self.context.config.namespace, &name)
            })
        })
    }

    /// Returns true for the token that has created the session, for one with a grant on the session's own key, and for
    /// a successor: a token that may write all keys that the session holds, if it holds any.
    pub(super) async fn allows_session(&self, role: Role, session: &Session) -> Result<bool> {
        let own_key = session_key(&session.id).start;
        let is_creator = match session.token.as_deref() {
            // Its program may have got a token since, and anybody could use the session without one.
            None => !self.context.config.policy.is_closed(),
            creator => creator == self.access.token_name(),
        };
        if is_creator || self.access.allows_key(role, &own_key) {
            return Ok(true);
        }
        if self.require_write_on_some_key().is_err() {
            return Ok(false);
        }
        let mut held = match self.session_store.keys_of_lease(session.lease).await {
            Err(error) if error.is_not_allowed() => return Ok(false),
            result => result?,
        };
        held.retain(|key| *key != own_key);
        Ok(!held.is_empty() && held.iter().all(|key| self.access.allows_key(Role::Write, key)))
    }
}
