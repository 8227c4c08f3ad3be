//! Moves the agent's node, and the services without an address of their own, when the host's address changes.

use std::{collections::BTreeSet, convert::Infallible, future::pending, mem};

use roster_client::{ADDRESS_CHECK_INTERVAL, Client};
use tokio::time::sleep;

use super::{Check, LocalService, LocalState};
use crate::agent::{
    config::Config,
    consul_model::{CheckKind, CheckSpec},
};

impl LocalState {
    pub(in crate::agent) async fn follow_address(&self, config: &Config, client: &Client) -> Infallible {
        let Some(mut address) = config.detected_address else {
            return pending().await;
        };
        let mut former = BTreeSet::new();
        loop {
            if let Some(new) = client.replacement_for(address).await {
                former.insert(mem::replace(&mut address, new).to_string());
                self.identity.move_to(new.to_string());
            }
            // The saved state and connections that were already open can bring an old address at any time.
            if self.move_services(config, &former) {
                // `save` logs its own errors. After a failure, a restart only repeats the move.
                let _ = self.save().await;
            }
            sleep(ADDRESS_CHECK_INTERVAL).await;
        }
    }

    /// Returns true if any service has moved. `former` has the host's earlier addresses.
    fn move_services(&self, config: &Config, former: &BTreeSet<String>) -> bool {
        let node = self.identity.node();
        let is_left_behind = |service: &&mut LocalService| {
            let (id, address) = (&service.definition.id, &service.definition.address);
            let follows = if former.contains(address) {
                service.has_default_address || config.services_at_node.contains(id)
            } else {
                // On a shared node, the default address may be that of a remote caller.
                service.has_default_address && !config.shared_node
            };
            follows && *address != node.address
        };
        self.with_host(&node.name, |host| {
            let mut has_moved = false;
            for service in host.services.values_mut().filter(is_left_behind) {
                move_service(service, &node.address);
                self.dialers.start_probes(&node.name, service.checks.values());
                has_moved = true;
            }
            has_moved
        })
    }
}

fn move_service(service: &mut LocalService, new: &str) {
    let old = mem::replace(&mut service.definition.address, new.into());
    service.request_rewrite();
    for check in service.checks.values_mut() {
        let mut spec = CheckSpec::clone(&check.spec);
        if let CheckKind::Probe(health_check) = &mut spec.kind {
            health_check.probe.replace_host(&old, new);
            *check = Check::start(spec, Some(check));
        }
    }
}
