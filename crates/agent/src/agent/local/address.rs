//! Moves the agent's node, and the services without an address of their own, when the host's address changes.

use std::{convert::Infallible, future::pending, mem, net::IpAddr, time::Duration};

use roster_client::{ADDRESS_CHECK_INTERVAL, Client};
use tokio::time::sleep;

use super::{Check, LocalService, LocalState, host::start_checks};
use crate::agent::{
    config::Config,
    consul_model::{CheckKind, CheckSpec},
};

const RETRY_DELAY: Duration = Duration::from_millis(250);

impl LocalState {
    /// Replaces a loopback address that the agent has started with because the node on its host didn't answer. Must
    /// finish before the agent writes its records.
    pub(in crate::agent) async fn settle_address(&self, config: &Config, client: &Client) -> Option<IpAddr> {
        let mut address = config.detected_address?;
        if address.is_loopback() {
            self.backend.wait_until_loaded().await;
            address = loop {
                match client.local_address().await {
                    Ok(address) => break address,
                    Err(_) => sleep(RETRY_DELAY).await,
                }
            };
            self.identity.move_to(address.to_string());
        }
        self.move_services(config).await;
        Some(address)
    }

    pub(in crate::agent) async fn follow_address(
        &self,
        config: &Config,
        client: &Client,
        detected: Option<IpAddr>,
    ) -> Infallible {
        let Some(mut address) = detected else {
            return pending().await;
        };
        loop {
            if let Some(new) = client.replacement_for(address).await {
                address = new;
                self.identity.move_to(new.to_string());
            }
            // Connections that were already open can bring an old address at any time.
            self.move_services(config).await;
            sleep(ADDRESS_CHECK_INTERVAL).await;
        }
    }

    async fn move_services(&self, config: &Config) {
        let node = self.identity.node();
        let settings_of = |service: &LocalService| {
            let mut at_node = config.services_at_node.iter().filter(|_| service.is_configured);
            at_node.find(|settings| settings.id() == service.definition.id)
        };
        let is_left_behind = |service: &&mut LocalService| {
            let address = &service.definition.address;
            let follows = if self.identity.has_left(address) {
                service.has_default_address || settings_of(service).is_some()
            } else {
                // On a shared node, the default address may be that of a remote caller.
                service.has_default_address && (!config.shared_node || is_loopback(address))
            };
            follows && *address != node.address
        };
        let has_moved = self.with_host(&node.name, |host| {
            let mut has_moved = false;
            for service in host.services.values_mut().filter(is_left_behind) {
                // Only the settings tell a check of the default address from one that names the same address.
                if let Some(Ok(new)) = settings_of(service).map(|it| it.clone().into_registration(&node.address)) {
                    let checks = start_checks(new.checks, Some(service));
                    service.checks.extend(checks);
                }
                move_service(service, &node.address);
                self.dialers.start_probes(&node.name, service.checks.values());
                has_moved = true;
            }
            has_moved
        });
        if has_moved {
            // `save` logs its own errors. After a failure, a restart only repeats the move.
            let _ = self.save().await;
        }
    }
}

fn is_loopback(address: &str) -> bool {
    address.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

fn move_service(service: &mut LocalService, new: &str) {
    let old = mem::replace(&mut service.definition.address, new.into());
    service.request_rewrite();
    // A probe of loopback still works, and its target may listen nowhere else.
    for check in service.checks.values_mut().filter(|_| !is_loopback(&old)) {
        let mut spec = CheckSpec::clone(&check.spec);
        if let CheckKind::Probe(health_check) = &mut spec.kind {
            health_check.probe.replace_host(&old, new);
            *check = Check::start(spec, Some(check));
        }
    }
}
