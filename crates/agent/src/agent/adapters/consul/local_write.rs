//! Authorizes and applies the writes of a host's own services and checks under `/v1/agent`.

use std::sync::Arc;

use super::{input, params::Params, token::Access};
use crate::{
    agent::{
        consul_model::{CheckKind, CheckSpec},
        error::{Error, Result},
        local::{CheckStatus, ExistingChecks},
        shared::context::Context,
    },
    model::{Instance, Role},
    wire::text::truncate,
};

pub(super) struct LocalWrite<'a> {
    pub(super) context: &'a Context,
    pub(super) access: &'a Access,
    pub(super) host: &'a str,
    /// The default address of the host's services.
    pub(super) address: &'a str,
    pub(super) is_remote: bool,
    pub(super) may_run_scripts: bool,
}

impl LocalWrite<'_> {
    pub(super) async fn register_service(&self, body: &[u8], params: &Params) -> Result<()> {
        let mut registration = input::parse_service(body, self.address).map_err(Error::Invalid)?;
        self.access.require(Role::Write, &registration.definition.name)?;
        self.authorize_service(Some(&registration.definition.id))?;
        registration
            .checks
            .iter()
            .try_for_each(|check| self.authorize_kind(check))?;
        for check in &mut registration.checks {
            check.is_remote = self.is_remote;
        }
        let existing = if params.flag("replace-existing-checks")? {
            ExistingChecks::Replace
        } else {
            ExistingChecks::Keep
        };
        self.context
            .local
            .register(self.host, registration, existing, &self.access.caller)
            .await
    }

    pub(super) async fn deregister_service(&self, id: &str) -> Result<()> {
        self.authorize_service(Some(id))?;
        match self.imported_copy(id)? {
            Some(copy) => self.context.backend.remove(&self.access.caller, &[copy]).await,
            None => self.context.local.deregister(self.host, id, &self.access.caller).await,
        }
    }

    /// Returns the record that `roster import` has made for a service that isn't registered with this agent yet.
    fn imported_copy(&self, id: &str) -> Result<Option<Arc<Instance>>> {
        let is_local = self
            .context
            .local
            .with_host(self.host, |host| host.services.contains_key(id));
        let Some(snapshot) = self.context.backend.snapshot().ok().filter(|_| !is_local) else {
            return Ok(None);
        };
        let mut entries = snapshot.on_node(&self.context.config.namespace, self.host);
        let Some(copy) = entries.find(|entry| entry.is_imported() && entry.id() == id) else {
            return Ok(None);
        };
        self.access.require(Role::Write, copy.name())?;
        Ok(snapshot.instance(copy.instance.key()).cloned())
    }

    /// Sets the maintenance mode of a service, or else of the host.
    pub(super) async fn set_maintenance(&self, id: Option<&str>, params: &Params) -> Result<()> {
        if params.first("enable").is_none() {
            return Err(Error::Invalid("the `enable` parameter is required".into()));
        }
        self.authorize_service(id)?;
        if let Some(id) = id
            && let Some(copy) = self.imported_copy(id)?
        {
            let key = copy.key();
            return Err(Error::Invalid(format!(
                "the service is an imported copy: register it with this agent first, or run `roster drain {key}`"
            )));
        }
        let reason = truncate(params.first("reason").unwrap_or_default());
        let reason = params.flag("enable")?.then(|| reason.into());
        self.context.local.set_maintenance(self.host, id, reason).await
    }

    pub(super) async fn register_check(&self, body: &[u8]) -> Result<()> {
        let (service_id, mut spec) = input::parse_check(body, self.address).map_err(Error::Invalid)?;
        spec.is_remote = self.is_remote;
        self.authorize_service(service_id.as_deref())?;
        self.authorize_check(&spec.id)?;
        self.authorize_kind(&spec)?;
        self.context
            .local
            .add_check(self.host, service_id.as_deref(), spec)
            .await
    }

    pub(super) async fn deregister_check(&self, id: &str) -> Result<()> {
        self.authorize_check(id)?;
        self.context.local.remove_check(self.host, id).await
    }

    pub(super) async fn update_check(&self, id: &str, status: CheckStatus, output: &str) -> Result<()> {
        self.authorize_check(id)?;
        self.context
            .local
            .update_check(self.host, id, status, output.into())
            .await
    }

    /// Checks that the caller may write the service that has this id now, or else the whole host.
    fn authorize_service(&self, id: Option<&str>) -> Result<()> {
        let Some(id) = id else {
            return self.access.require_write_on_all();
        };
        self.context
            .local
            .with_host(self.host, |host| match host.services.get(id) {
                Some(service) => self.access.require(Role::Write, &service.definition.name),
                None => Ok(()),
            })
    }

    fn authorize_check(&self, id: &str) -> Result<()> {
        let Err(denial) = self.access.require_write_on_all() else {
            return Ok(());
        };
        self.context.local.with_host(self.host, |host| {
            match host.all_checks().find(|(_, check)| check.spec.id == id) {
                Some((Some(service), _)) => self.access.require(Role::Write, &service.definition.name),
                Some((None, _)) => Err(denial),
                None => Ok(()),
            }
        })
    }

    fn authorize_kind(&self, check: &CheckSpec) -> Result<()> {
        match &check.kind {
            CheckKind::Alias { node, service_id } if self.context.config.policy.checks_passwords() => {
                let other_node = node.as_deref().filter(|node| !node.eq_ignore_ascii_case(self.host));
                self.authorize_alias(other_node, service_id.as_deref())
            }
            _ => self.authorize_script(check),
        }
    }

    /// Checks that the caller may read the target of an alias. The id of a service that is missing counts as its name.
    fn authorize_alias(&self, other_node: Option<&str>, service_id: Option<&str>) -> Result<()> {
        let (caller, namespace) = (&self.access.caller, &self.access.namespace);
        let Err(denial) = caller.require_namespace(Role::Read, namespace) else {
            return Ok(());
        };
        let Some(node) = other_node else {
            let Some(id) = service_id else { return Ok(()) };
            return self.context.local.with_host(self.host, |host| {
                let name = host.services.get(id).map_or(id, |service| &service.definition.name);
                self.access.require(Role::Read, name)
            });
        };
        let snapshot = self.context.backend.snapshot()?;
        let mut entries = snapshot.on_node(namespace, node);
        match service_id {
            Some(id) => {
                let target = entries.filter(|entry| entry.id() == id).last();
                self.access.require(Role::Read, target.map_or(id, |entry| entry.name()))
            }
            None if entries.any(|entry| self.access.may_read(entry)) => Ok(()),
            None => Err(denial),
        }
    }

    fn authorize_script(&self, check: &CheckSpec) -> Result<()> {
        if !check.kind.is_script() {
            Ok(())
        } else if self.may_run_scripts {
            // A script can read the agent's token.
            self.access.require_write_on_all()
        } else {
            Err(Error::Invalid(
                "Args: script checks need --enable-script-checks, and a caller on the agent's host".into(),
            ))
        }
    }
}
