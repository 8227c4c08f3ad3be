//! Checks that a caller's grants cover a call. A call is allowed or rejected as a whole; only the timeline, and the
//! lists and watches that set `only_readable`, are filtered.
//!
//! A caller may use a non-empty lease if the caller's grants cover all instances and keys attached to the lease. The
//! lease's owner (the token that was used to create the lease) may also use it. If the owner chose the lease id,
//! ownership gives access only while the lease is empty, because the owner may have guessed an id that other clients
//! use.

use std::{collections::BTreeSet, fmt::Display, sync::Arc, time::Duration};

use roster_api::time::format_duration;
use tokio::time::Instant;
use tonic::Status;

use super::{Caller, Denied};
use crate::{
    model::{
        Grant, InstanceKey, KeyRange, LeaseId, LeaseMode, LeaseOwner, Namespace, Pattern, Revision, Role, RuleSpec,
        Scope, Selector, ServiceName, ServicePattern, zookeeper,
    },
    node::{Node, NodeError},
    registry::{AccessChange, Command, KeyWrite, Outcome, Rejection, State, TimelineSubject, Txn},
    service::limits::{WriteRefused, shares::Holder},
    wire::{
        Reason,
        command::{Write, WriteRequest},
        internal::GrantOwnedLease,
        request::ReadOptions,
        text::truncate,
        v1,
    },
};

/// The reason that a call failed: either the caller lacks a permission, or the node returned an error.
pub(in crate::service) enum CallError {
    Denied(Denied),
    Failed(NodeError),
}

impl CallError {
    pub(in crate::service) fn into_status(self, convert: impl FnOnce(NodeError) -> Status) -> Status {
        match self {
            Self::Denied(denied) => denied.into(),
            Self::Failed(error) => convert(error),
        }
    }
}

impl From<Denied> for CallError {
    fn from(denied: Denied) -> Self {
        Self::Denied(denied)
    }
}

impl From<NodeError> for CallError {
    fn from(error: NodeError) -> Self {
        Self::Failed(error)
    }
}

// Predicates on the caller's grants.
impl Caller {
    fn has_grant(&self, role: Role, covers: impl Fn(&Grant) -> bool) -> bool {
        let mut grants = self.grants().iter().filter(|grant| grant.role() >= role);
        grants.any(|grant| *grant == Grant::Admin || covers(grant))
    }

    pub(super) fn has_service_grant(&self, role: Role, covers: impl Fn(&ServicePattern) -> bool) -> bool {
        self.has_grant(
            role,
            |grant| matches!(grant, Grant::Services(_, pattern) if covers(pattern)),
        )
    }

    pub(super) fn has_key_grant(&self, role: Role, covers: impl Fn(&Pattern) -> bool) -> bool {
        self.has_grant(
            role,
            |grant| matches!(grant, Grant::Keys(_, pattern) if covers(pattern)),
        )
    }

    fn can_access_service(&self, role: Role, namespace: Option<&Namespace>, service: &ServiceName) -> bool {
        self.has_service_grant(role, |pattern| pattern.covers_service(namespace, service))
    }

    pub(in crate::service) fn may_read(&self, subject: &TimelineSubject) -> bool {
        match subject {
            TimelineSubject::Service((namespace, name)) => self.can_access_service(Role::Read, Some(namespace), name),
            TimelineSubject::Key { key, .. } => self.has_key_grant(Role::Read, |pattern| pattern.matches(key)),
            TimelineSubject::Cluster(_) => self.is_admin(),
        }
    }

    pub(in crate::service) fn is_admin(&self) -> bool {
        self.grants().contains(&Grant::Admin)
    }

    /// Returns true if the caller may read the services with a name, or all, in one namespace or in all.
    pub(in crate::service) fn may_read_services(
        &self,
        namespace: Option<&Namespace>,
        name: Option<&ServiceName>,
    ) -> bool {
        match name {
            Some(name) => self.can_access_service(Role::Read, namespace, name),
            None => self.has_service_grant(Role::Read, |pattern| pattern.covers_prefix(namespace, "")),
        }
    }

    pub(in crate::service) fn may_read_keys(&self, range: &KeyRange) -> bool {
        self.has_key_grant(Role::Read, |pattern| pattern.covers_range(range))
    }

    pub(in crate::service) fn has_unrestricted_role(&self, role: Role) -> bool {
        self.has_service_grant(role, |it| *it == ServicePattern::All)
            && self.has_key_grant(role, |it| *it == Pattern::ALL)
    }

    /// Returns the key under which this caller's usage is counted against its share of each limit. Returns `None` if
    /// the caller has write access to all services. Such a caller is exempt, because it could remove all instances
    /// anyway.
    pub(in crate::service) fn holder(&self) -> Option<Holder> {
        let is_limited = !self.has_service_grant(Role::Write, |it| *it == ServicePattern::All);
        is_limited.then(|| self.token().map_or(Holder::ANONYMOUS, Holder::of))
    }

    fn can_access_lease(&self, role: Role, state: &State, id: LeaseId) -> bool {
        let owner = state.lease_owner(id);
        let is_owner = self.token().is_some_and(|token| owner == Some(token.as_lease_owner()));
        if is_owner && !id.is_caller_chosen() {
            return true;
        }
        let is_empty =
            state.first_lease_instance(id, "", "").is_none() && state.keys().first_of_lease(id, &[]).is_none();
        if is_empty {
            return is_owner;
        }
        let grants = self.grants();
        grants.contains(&Grant::Admin)
            || (covers_instances(grants, role, state, id) && covers_keys(grants, role, state, id))
    }
}

/// Returns true if the grants cover all instances of a lease. This check runs on renewals, so it seeks past the whole
/// range that a grant covers instead of visiting each instance.
fn covers_instances(grants: &[Grant], role: Role, state: &State, id: LeaseId) -> bool {
    let mut next = state.first_lease_instance(id, "", "");
    while let Some(key) = next {
        let pattern = grants
            .iter()
            .filter(|grant| grant.role() >= role)
            .find_map(|grant| match grant {
                Grant::Services(_, pattern) if pattern.covers_service(Some(&key.namespace), &key.service) => {
                    Some(pattern)
                }
                _ => None,
            });
        // Seek past the services that the pattern covers. Every character of a valid name sorts after `\0` and before
        // `\x7f`.
        let end = match pattern {
            None => return false,
            Some(ServicePattern::All) => return true,
            Some(ServicePattern::Within(_, Pattern::Exact(name))) => format!("{name}\0"),
            Some(ServicePattern::Within(_, Pattern::Prefix(prefix))) => format!("{prefix}\x7f"),
        };
        next = state.first_lease_instance(id, key.namespace.as_str(), &end);
    }
    true
}

/// Like [`covers_instances`], for the stored keys of a lease.
fn covers_keys(grants: &[Grant], role: Role, state: &State, id: LeaseId) -> bool {
    let mut next = state.keys().first_of_lease(id, &[]);
    while let Some(key) = next {
        let pattern = grants
            .iter()
            .filter(|grant| grant.role() >= role)
            .find_map(|grant| match grant {
                Grant::Keys(_, pattern) if pattern.matches(key) => Some(pattern),
                _ => None,
            });
        let end = match pattern {
            None => return false,
            Some(Pattern::Prefix(prefix)) if prefix.is_empty() => return true,
            Some(Pattern::Prefix(prefix)) => KeyRange::with_prefix(prefix.as_bytes()).end,
            Some(Pattern::Exact(key)) => [key.as_bytes(), &[0]].concat(),
        };
        next = state.keys().first_of_lease(id, &end);
    }
    true
}

impl Caller {
    /// Returns the node if `is_allowed`, and otherwise an error that lists the caller's grants.
    pub(super) fn allow_or_deny<S: Display>(
        &self,
        is_allowed: bool,
        role: Role,
        subject: impl FnOnce() -> S,
    ) -> Result<&Node, Denied> {
        if is_allowed {
            let mut record = self.0.record.lock();
            record.highest_role = record.highest_role.max(Some(role));
            return Ok(&self.0.node);
        }
        let who = self.token().map(|token| format!("token {}", token.name));
        let who = who.unwrap_or_else(|| "a caller without a token".into());
        let grants: Vec<_> = self.grants().iter().map(Grant::to_string).collect();
        let allowed = if grants.is_empty() {
            "none".into()
        } else {
            grants.join(", ")
        };
        let message = format!("{who} may not {role} {}; its grants are: {allowed}", subject());
        Err(self.deny(Reason::NotAllowed, message))
    }

    /// Checks that at least one of the caller's grants includes `role`. Use this for calls that don't refer to a
    /// service or key, or whose individual operations are authorized later.
    pub(in crate::service) fn authorize_any(&self, role: Role) -> Result<&Node, Denied> {
        self.allow_or_deny(self.has_grant(role, |_| true), role, || "anything")
    }

    /// Authorizes an administrative call. `action` describes the call, and is written to the audit log along with the
    /// call's result.
    pub(in crate::service) fn authorize_admin(&self, action: impl Display) -> Result<&Node, Denied> {
        self.authorize_audited(self.has_grant(Role::Admin, |_| true), "the cluster", action)
    }

    /// Like [`Self::authorize_admin`], for the calls that a grant for backups allows, too.
    pub(in crate::service) fn authorize_backup(&self, action: &str) -> Result<&Node, Denied> {
        let is_allowed = self.has_grant(Role::Read, |grant| *grant == Grant::Backups);
        self.authorize_audited(is_allowed, "the cluster or save backups", action)
    }

    fn authorize_audited(&self, is_allowed: bool, subject: &str, action: impl Display) -> Result<&Node, Denied> {
        let node = self.allow_or_deny(is_allowed, Role::Admin, || subject)?;
        self.check_not_revoked()?;
        self.0.record.lock().admin_action = Some(action.to_string());
        Ok(node)
    }

    pub(in crate::service) fn authorize_service(
        &self,
        role: Role,
        namespace: &Namespace,
        service: &ServiceName,
    ) -> Result<&Node, Denied> {
        let is_allowed = self.can_access_service(role, Some(namespace), service);
        self.allow_or_deny(is_allowed, role, || format!("{namespace}/{service}"))
    }

    pub(in crate::service) fn authorize_instance(&self, role: Role, key: &InstanceKey) -> Result<&Node, Denied> {
        self.authorize_service(role, &key.namespace, &key.service)
    }

    /// Authorizes a call on all services of a namespace, or of all namespaces.
    pub(in crate::service) fn authorize_namespace(
        &self,
        role: Role,
        namespace: Option<&Namespace>,
    ) -> Result<&Node, Denied> {
        self.authorize_prefix(role, namespace, "")
    }

    /// Authorizes a call on a service, or without one, on a namespace or on all of them.
    pub(in crate::service) fn authorize_scope(
        &self,
        role: Role,
        namespace: Option<&Namespace>,
        service: Option<&ServiceName>,
    ) -> Result<&Node, Denied> {
        match namespace.zip(service) {
            Some((namespace, service)) => self.authorize_service(role, namespace, service),
            None => self.authorize_namespace(role, namespace),
        }
    }

    fn authorize_prefix(&self, role: Role, namespace: Option<&Namespace>, prefix: &str) -> Result<&Node, Denied> {
        let is_allowed = self.has_service_grant(role, |pattern| pattern.covers_prefix(namespace, prefix));
        self.allow_or_deny(is_allowed, role, || match namespace {
            Some(namespace) => format!("{namespace}/{}*", truncate(prefix)),
            None => "services of all namespaces".into(),
        })
    }

    pub(in crate::service) fn authorize_selector(&self, role: Role, selector: &Selector) -> Result<&Node, Denied> {
        let namespace = selector.namespace.as_ref();
        match &selector.scope {
            Scope::All => self.authorize_prefix(role, namespace, ""),
            Scope::Prefix(prefix) => self.authorize_prefix(role, namespace, prefix),
            Scope::Services(names) => {
                let forbidden = names
                    .iter()
                    .find(|name| !self.can_access_service(role, namespace, name));
                self.allow_or_deny(forbidden.is_none(), role, || {
                    let service = forbidden.map_or("", ServiceName::as_str);
                    format!("{}/{service}", namespace.map_or("*", Namespace::as_str))
                })
            }
        }
    }

    /// Authorizes a call that acts on leases, and returns the ids of the leases that don't exist.
    ///
    /// The handler itself must report the missing leases as not found. If it forwarded their ids to the leader, another
    /// client could be granted a lease with one of those ids in the meantime, and the call would act on that client's
    /// lease.
    pub(in crate::service) async fn authorize_leases(
        &self,
        role: Role,
        ids: impl IntoIterator<Item = &LeaseId>,
        deadline: Instant,
    ) -> Result<BTreeSet<LeaseId>, CallError> {
        let node = self.authorize_any(role)?;
        if self.has_unrestricted_role(role) {
            return Ok(BTreeSet::new());
        }
        let (mut ids, state) = (ids.into_iter().copied().collect::<BTreeSet<_>>(), node.state());
        ids.retain(|id| !self.can_access_lease(role, &state, *id));
        if ids.is_empty() {
            return Ok(ids);
        }
        // The local state may be stale: a recent write through another node may have granted the lease, or attached an
        // instance or key to it.
        let (state, _) = Box::pin(node.read(ReadOptions::default(), deadline)).await?;
        for id in &ids {
            self.authorize_lease_in(role, &state, *id)?;
        }
        ids.retain(|id| state.lease(*id).is_none());
        Ok(ids)
    }

    /// Authorizes a call on a lease, using the lease's contents in `state`. Succeeds if the lease doesn't exist in
    /// `state`.
    pub(in crate::service) fn authorize_lease_in(&self, role: Role, state: &State, id: LeaseId) -> Result<(), Denied> {
        let is_allowed =
            self.has_unrestricted_role(role) || state.lease(id).is_none() || self.can_access_lease(role, state, id);
        self.allow_or_deny(is_allowed, role, || format!("lease {id}")).map(drop)
    }

    /// Checks that the caller may read every instance on one page of a lease's instances. The page may come from an
    /// older state, in which the lease belonged to another client.
    pub(in crate::service) fn authorize_lease_page(&self, id: LeaseId, keys: &[v1::InstanceKey]) -> Result<(), Denied> {
        let is_readable = |key: &v1::InstanceKey| match (key.namespace.parse(), key.service.parse()) {
            (Ok(namespace), Ok(service)) => self.can_access_service(Role::Read, Some(&namespace), &service),
            _ => false,
        };
        self.allow_or_deny(keys.iter().all(is_readable), Role::Read, || format!("lease {id}"))
            .map(drop)
    }

    /// Returns the owner to record for a lease that this caller is granted.
    pub(in crate::service) fn lease_owner(&self) -> Option<LeaseOwner> {
        let token = self.token().filter(|_| !self.has_unrestricted_role(Role::Write))?;
        Some(token.as_lease_owner())
    }

    /// Builds the write request that grants a lease to this caller.
    pub(in crate::service) fn lease_grant_request(&self, request: v1::GrantLeaseRequest) -> WriteRequest {
        match self.lease_owner() {
            Some(owner) => WriteRequest::GrantOwnedLease(GrantOwnedLease {
                grant: Some(request),
                owner: owner.0,
            }),
            None => WriteRequest::GrantLease(request),
        }
    }

    /// Authorizes each part of a write, and then passes the write to [`Node::write`].
    pub(in crate::service) async fn write(
        &self,
        write: Write,
        deadline: Instant,
    ) -> Result<(Revision, Outcome), CallError> {
        let (node, command) = (&self.0.node, &write.request.command);
        let leases = self.authorize_command(command)?;
        self.check_format(command, deadline).await?;
        let (token, view) = (self.token(), node.hub().view());
        let guard = match self
            .limits()
            .admit_write(&write, token, self.holder(), view, deadline)
            .await
        {
            Ok(shares) => (!shares.is_empty()).then(|| Arc::new(shares) as _),
            Err(WriteRefused::ForToken(error)) => return Err(self.deny_with(*error).into()),
            Err(WriteRefused::Overloaded(error)) => return Err(error.into()),
        };
        if matches!(command, Command::RevokeLease { lease_id } if lease_id.is_caller_chosen())
            && !self.has_unrestricted_role(Role::Write)
        {
            // Catch up first: the caller's lease may have ended, and another client may have reused its id since.
            Box::pin(node.read(ReadOptions::default(), deadline)).await?;
        }
        let missing = self.authorize_leases(Role::Write, &leases, deadline).await?;
        // A client can hold back the body of a request until after its token has been revoked.
        self.check_not_revoked()?;
        match (missing.first(), command) {
            (None, _) | (_, Command::GrantLease { .. } | Command::GrantOwnedLease { .. }) => {
                Ok(node.write(self.add_author(write)?, guard, deadline).await?)
            }
            (Some(_), Command::RevokeLease { .. }) => {
                let (existed, removed) = (false, 0);
                Ok((node.revision(), Outcome::Revoked { existed, removed }))
            }
            (Some(id), _) => Err(CallError::Failed(NodeError::Rejected {
                rejection: Rejection::LeaseNotFound(*id),
                revision: node.revision(),
            })),
        }
    }

    /// Authorizes a command, except for its use of leases. Returns the ids of those leases, which must be authorized
    /// separately.
    fn authorize_command(&self, command: &Command) -> Result<Vec<LeaseId>, Denied> {
        let write = |key| self.authorize_instance(Role::Write, key).map(drop);
        let shared = |mode: &LeaseMode| match *mode {
            LeaseMode::Shared { lease_id } => Some(lease_id),
            LeaseMode::Dedicated { .. } | LeaseMode::Permanent => None,
        };
        let admin = |action: String| self.authorize_admin(action).map(|_| None);
        let lease = match command {
            Command::Register(register) => write(&register.instance.key).map(|()| shared(&register.lease_mode)),
            Command::BatchRegister(batch) => {
                let result = batch.instances.iter().try_for_each(|spec| write(&spec.key));
                result.map(|()| shared(&batch.lease_mode))
            }
            Command::Update(update) => write(&update.key).map(|()| None),
            Command::Drain(key) | Command::Undrain(key) => write(key).map(|()| None),
            Command::SetRule {
                spec: RuleSpec { target, .. },
                ..
            }
            | Command::ClearRule { target, .. } => self
                .authorize_scope(Role::Write, target.namespace.as_ref(), target.service.as_ref())
                .map(|_| None),
            Command::Dismiss((namespace, service)) => {
                self.authorize_service(Role::Write, namespace, service).map(|_| None)
            }
            Command::Deregister(deregister) => write(&deregister.key).map(|()| None),
            Command::BatchDeregister(batch) => batch.iter().try_for_each(|it| write(&it.key)).map(|()| None),
            Command::GrantLease { lease_id, .. } | Command::GrantOwnedLease { lease_id, .. } => Ok(*lease_id),
            Command::RevokeLease { lease_id } => Ok(Some(*lease_id)),
            Command::Txn(txn) => return self.authorize_txn(txn),
            // The state decides which of these keys the command writes.
            Command::Zookeeper(command) => self
                .authorize_range(Role::Write, &KeyRange::with_prefix(zookeeper::KEYS.as_bytes()))
                .map(|_| command.attached_lease()),
            Command::EraseKeyVersions(key) => self
                .authorize_stored_keys(Role::Write, &KeyRange::new(key, &[]))
                .map(|_| None),
            Command::Compact(_) => self
                .authorize_range(Role::Write, &KeyRange::with_prefix(b""))
                .map(|_| None),
            // The change itself is audited.
            Command::AnnounceMemberChange(_) => self.authorize_any(Role::Admin).map(|_| None),
            Command::SetFormat(format) => admin(format!("set format {}", format.number)),
            Command::ChangeSettings(change) => admin(format!("{change:?}")),
            Command::ChangeAccess(AccessChange::CreateToken(token)) => {
                let grants: Vec<_> = token.grants.iter().map(Grant::to_string).collect();
                let lifetime = token.valid_for_ms.map(Duration::from_millis).map(format_duration);
                let lifetime = lifetime.map(|it| format!("; valid for {it}")).unwrap_or_default();
                admin(format!("create token {}: {}{lifetime}", token.name, grants.join(", ")))
            }
            Command::ChangeAccess(AccessChange::UpdateToken { name, grants, .. }) => {
                let grants: Vec<_> = grants.iter().map(Grant::to_string).collect();
                admin(format!("update token {name}: {}", grants.join(", ")))
            }
            Command::ChangeAccess(AccessChange::RevokeToken(name)) => admin(format!("revoke token {name}")),
            Command::ChangeAccess(AccessChange::CutOffToken(name)) => {
                admin(format!("revoke token {name}, and deregister its services"))
            }
            Command::ChangeAccess(AccessChange::ExpireToken(name)) => admin(format!("expire token {name}")),
            Command::ChangeAccess(AccessChange::SetAnonymousGrants(grants)) => {
                let grants: Vec<_> = grants.iter().map(Grant::to_string).collect();
                admin(format!("set anonymous access: {}", grants.join(", ")))
            }
            Command::ChangeAccess(AccessChange::SetAnonymous(role)) => {
                let role = role.map_or_else(|| "none".into(), |role| role.to_string());
                admin(format!("set anonymous access: {role}"))
            }
        };
        Ok(Vec::from_iter(lease?))
    }

    fn authorize_txn(&self, txn: &Txn) -> Result<Vec<LeaseId>, Denied> {
        if txn.min_revision.0 > 0 {
            self.authorize_any(Role::Admin)?;
        }
        let mut leases = Vec::new();
        if self.has_unrestricted_role(Role::Write) {
            return Ok(leases);
        }
        for compare in txn.all_compares() {
            self.authorize_stored_keys(Role::Read, &compare.range)?;
        }
        for write in txn.all_writes() {
            match write {
                KeyWrite::Put(put) => {
                    self.authorize_stored_keys(Role::Write, &KeyRange::new(&put.key, &[]))?;
                    leases.extend(put.lease_id.flatten());
                }
                KeyWrite::Delete(range) => drop(self.authorize_stored_keys(Role::Write, range)?),
                KeyWrite::Nested(_) | KeyWrite::NextRevision => {}
            }
        }
        Ok(leases)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::{
        PutKey,
        fixture::{RegistryHarness, shared_lease, spec},
    };

    #[test]
    fn every_element_of_a_lease_needs_a_grant() {
        let names = ["a", "a-1", "a.b", "ab", "b", "b_1", "c"];
        let patterns = ["a", "a*", "a-*", "ab", "b", "b*", "c", "*"];
        let subset = |items: &[&'static str], mask: usize| -> Vec<_> {
            let chosen = items.iter().enumerate().filter(|(index, _)| mask >> index & 1 == 1);
            chosen.map(|(_, item)| *item).collect()
        };
        for names in (0..1 << names.len()).map(|mask| subset(&names, mask)) {
            let mut harness = RegistryHarness::default();
            let id = harness.grant(9);
            for name in &names {
                harness.register(spec(&format!("{name}/1")), shared_lease(id)).unwrap();
                let put = PutKey {
                    key: name.as_bytes().into(),
                    value: Some("".into()),
                    lease_id: Some(Some(id)),
                    attributes: None,
                    origin: None,
                };
                let success = vec![KeyWrite::Put(put)];
                harness
                    .run(Command::Txn(Txn {
                        success,
                        ..Txn::default()
                    }))
                    .unwrap();
            }
            for texts in (0..1 << patterns.len()).map(|mask| subset(&patterns, mask)) {
                let patterns = Vec::from_iter(texts.iter().map(|text| Pattern::parse(text).unwrap()));
                let expected = names
                    .iter()
                    .all(|name| patterns.iter().any(|it| it.matches(name.as_bytes())));
                let services = texts
                    .iter()
                    .map(|text| Grant::Services(Role::Write, ServicePattern::parse(text).unwrap()));
                let grants =
                    Vec::from_iter(services.chain(patterns.into_iter().map(|it| Grant::Keys(Role::Write, it))));
                let state = harness.registry.state();
                assert_eq!(
                    covers_instances(&grants, Role::Write, state, id),
                    expected,
                    "{names:?} {texts:?}"
                );
                assert_eq!(
                    covers_keys(&grants, Role::Write, state, id),
                    expected,
                    "{names:?} {texts:?}"
                );
            }
        }
    }
}
