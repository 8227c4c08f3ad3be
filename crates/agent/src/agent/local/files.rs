//! Makes the agent's own host follow the services and checks in `--consul-config-dir`.

use std::{collections::BTreeMap, mem};

use futures_util::future::join_all;
use roster_client::new_incarnation;

use super::{Check, Host, LocalService, LocalState};
use crate::agent::{
    consul_model::{CheckKind, CheckSpec, ServiceFiles},
    error::Result,
};

impl LocalState {
    pub(in crate::agent) async fn follow_files(&self, files: ServiceFiles) -> Result<()> {
        let name = self.identity.node().name.clone();
        // Everybody else takes one lock at a time.
        let mut guards = Vec::new();
        for lock in &self.locks {
            guards.push(lock.lock().await);
        }
        let removed = self.with_host(&name, |host| {
            let removed = host.follow_files(files);
            self.dialers
                .start_probes(&name, host.all_checks().map(|(_, check)| check));
            removed
        });
        let saved = self.save().await;
        drop(guards);
        let keys = Vec::from_iter(
            removed
                .iter()
                .map(|it| (it.definition.key(&self.namespace, &name), it.incarnation)),
        );
        let removals = keys
            .iter()
            .map(|(key, incarnation)| self.remove_record(key, *incarnation, super::Removal::By(None)));
        if let Some(error) = join_all(removals).await.into_iter().find_map(Result::err) {
            tracing::warn!(target: "roster::agent::local", %error, "cannot remove a service, so it will expire");
        }
        Ok(saved?)
    }
}

impl Host {
    /// Replaces what earlier files have defined, and returns the services whose records are obsolete. Checks keep their
    /// status. What clients have registered stays, unless the files use its id.
    pub(super) fn follow_files(&mut self, files: ServiceFiles) -> Vec<LocalService> {
        let of_services = files.services.iter().flat_map(|service| &service.checks);
        let check_ids = of_services.chain(&files.node_checks).map(|check| check.id.clone());
        let mut replaced_ids = mem::replace(&mut self.checks_from_files, check_ids.collect());
        replaced_ids.extend(self.checks_from_files.iter().cloned());
        let mut old_checks = BTreeMap::new();
        for checks in self
            .services
            .values_mut()
            .map(|it| &mut it.checks)
            .chain([&mut self.checks])
        {
            old_checks.extend(checks.extract_if(.., |id, _| replaced_ids.contains(id)));
        }
        let start = |spec: CheckSpec| {
            let old = old_checks.get(&spec.id);
            let check = Check::start(spec, old);
            // Unlike a saved status, the file's own must survive the agent's start.
            if old.is_none() && matches!(check.spec.kind, CheckKind::Ttl(_)) {
                check.update(check.spec.status, String::new());
            }
            (check.spec.id.clone(), check)
        };
        self.checks.extend(files.node_checks.into_iter().map(start));

        let is_obsolete = |id: &String, old: &mut LocalService| {
            let new = files.services.iter().find(|new| new.definition.id == *id);
            new.map_or(old.is_from_file, |new| new.definition.name != old.definition.name)
        };
        let obsolete = Vec::from_iter(self.services.extract_if(.., is_obsolete).map(|(_, service)| service));
        for new in files.services {
            let id = new.definition.id.clone();
            let old = self.services.get(&id);
            let mut checks = old.map(|old| old.checks.clone()).unwrap_or_default();
            checks.extend(new.checks.into_iter().map(start));
            let incarnation = old.map_or_else(new_incarnation, |old| old.incarnation);
            let service = LocalService {
                has_default_address: new.has_default_address,
                is_from_file: true,
                is_configured: false,
                ..LocalService::new(new.definition, checks, old, incarnation)
            };
            self.services.insert(id, service);
        }
        obsolete
    }
}
