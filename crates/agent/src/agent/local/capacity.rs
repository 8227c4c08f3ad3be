//! The limits on an agent's services and checks.
//!
//! A registration starts its checks and waits for their first results before it adds them to the host. It reserves
//! capacity up front, so that concurrent registrations can't exceed the limits in the meantime.

use parking_lot::Mutex;

use super::Host;
use crate::agent::error::{Error, Result};

/// The maximum number of local services. The agent renews all of their leases in a single request.
const SERVICES_MAX: usize = 5_000;
const CHECKS_MAX: usize = 10_000;

/// Counts the services and checks for which in-progress registrations have reserved capacity.
#[derive(Default)]
pub(super) struct Capacity(Mutex<(usize, usize)>);

/// Reserved capacity. Drop it once the services and checks have been added to their host.
pub(super) struct Reservation<'a> {
    capacity: &'a Capacity,
    services: usize,
    checks: usize,
}

impl Capacity {
    pub(super) fn reserve<'h>(
        &self,
        hosts: impl Iterator<Item = &'h Host> + Clone,
        services: usize,
        checks: usize,
    ) -> Result<Reservation<'_>> {
        let used_services: usize = hosts.clone().map(|host| host.services.len()).sum();
        let used_checks = hosts.flat_map(Host::all_checks).count();
        let (reserved_services, reserved_checks) = &mut *self.0.lock();
        if used_services + *reserved_services + services > SERVICES_MAX
            || used_checks + *reserved_checks + checks > CHECKS_MAX
        {
            return Err(Error::Invalid(format!(
                "an agent holds at most {SERVICES_MAX} services and {CHECKS_MAX} checks: use more agents"
            )));
        }
        *reserved_services += services;
        *reserved_checks += checks;
        Ok(Reservation {
            capacity: self,
            services,
            checks,
        })
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let (services, checks) = &mut *self.capacity.0.lock();
        *services -= self.services;
        *checks -= self.checks;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_registrations_count_towards_the_limits() {
        let capacity = Capacity::default();
        let reserve = |services, checks| capacity.reserve(std::iter::empty(), services, checks);
        let all = reserve(SERVICES_MAX, CHECKS_MAX).unwrap();
        assert!(reserve(1, 0).is_err() && reserve(0, 1).is_err());
        drop(all);
        assert!(reserve(SERVICES_MAX, CHECKS_MAX).is_ok());
    }
}
