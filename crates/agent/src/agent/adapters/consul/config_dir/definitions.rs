//! Collects and validates the definitions of all files.

use std::{collections::BTreeSet, mem};

use serde_json::Value as Json;

use super::security::Security;
use crate::agent::{
    adapters::consul::input::{parse_check, parse_service},
    config::Config,
    consul_model::{CheckSpec, Registration, ServiceFiles},
};

#[derive(Clone, Copy)]
pub(super) enum Kind {
    Service,
    Check,
}

pub(super) struct Definitions<'a> {
    config: &'a Config,
    services: Vec<Registration>,
    /// The checks outside of services, each with its `service_id`.
    checks: Vec<(Option<String>, CheckSpec)>,
    check_ids: BTreeSet<String>,
    ignored: BTreeSet<String>,
    pub(super) security: Security,
}

impl<'a> Definitions<'a> {
    pub(super) fn new(config: &'a Config) -> Self {
        Self {
            config,
            services: Vec::new(),
            checks: Vec::new(),
            check_ids: BTreeSet::new(),
            ignored: BTreeSet::new(),
            security: Security::default(),
        }
    }

    /// Returns what a top-level key defines, or notes that it is ignored.
    pub(super) fn classify(&mut self, key: &str) -> Option<Kind> {
        match key.to_ascii_lowercase().as_str() {
            "service" | "services" => Some(Kind::Service),
            "check" | "checks" => Some(Kind::Check),
            _ => {
                self.ignored.insert(key.into());
                None
            }
        }
    }

    pub(super) fn take_ignored(&mut self) -> BTreeSet<String> {
        mem::take(&mut self.ignored)
    }

    pub(super) fn add(&mut self, kind: Kind, definition: &Json) -> Result<(), String> {
        let members = definition.as_object().into_iter().flat_map(|it| it.keys());
        self.ignored
            .extend(members.filter(|key| key.eq_ignore_ascii_case("token")).cloned());
        let mut definition = definition.clone();
        // Unlike the API, files may leave out the name of a check.
        if let (Kind::Check, Json::Object(members)) = (kind, &mut definition)
            && !members.keys().any(|key| key.eq_ignore_ascii_case("name"))
        {
            members.insert("name".into(), members.get("id").cloned().unwrap_or_default());
        }
        let (body, node) = (definition.to_string(), self.config.identity.node());
        match kind {
            Kind::Service => self.add_service(parse_service(body.as_bytes(), &node.address)?),
            Kind::Check => {
                let (service_id, check) = parse_check(body.as_bytes(), &node.address)?;
                self.admit_check(&check)?;
                self.checks.push((service_id, check));
                Ok(())
            }
        }
    }

    fn add_service(&mut self, service: Registration) -> Result<(), String> {
        let (config, definition) = (self.config, &service.definition);
        let mut others = self.services.iter().chain(&config.services);
        if others.any(|other| other.definition.id == definition.id) {
            return Err(format!(
                "the service {:?} is defined twice: give each one an id",
                definition.id
            ));
        }
        definition.validate(&config.namespace, &config.identity.node_of(&config.name))?;
        let key = definition.key(&config.namespace, &config.name);
        config
            .import
            .require_instance(&key)
            .map_err(|error| error.to_string())?;
        service.checks.iter().try_for_each(|check| self.admit_check(check))?;
        self.services.push(service);
        Ok(())
    }

    fn admit_check(&mut self, check: &CheckSpec) -> Result<(), String> {
        if check.kind.is_script() && !self.config.enable_script_checks {
            return Err(format!("the check {:?} needs --enable-script-checks", check.id));
        }
        if !self.check_ids.insert(check.id.clone()) {
            return Err(format!(
                "the check {:?} is defined twice: give each one an id",
                check.id
            ));
        }
        Ok(())
    }

    pub(super) fn finish(self) -> Result<(ServiceFiles, Security), String> {
        let (mut services, mut node_checks) = (self.services, Vec::new());
        for (service_id, check) in self.checks {
            let Some(id) = service_id else {
                node_checks.push(check);
                continue;
            };
            let service = services.iter_mut().find(|service| service.definition.id == id);
            let unknown = || {
                format!(
                    "the check {:?} has the service_id {id:?}, which no file defines",
                    check.id
                )
            };
            service.ok_or_else(unknown)?.checks.push(check);
        }
        Ok((ServiceFiles { services, node_checks }, self.security))
    }
}
