//! Moves the agent's own services to a new name.
//!
//! The name is part of each record's key. The agent therefore writes new records, which take over an operator's status
//! from the former ones. The former records expire.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Host, LocalService};
use crate::{
    agent::snapshot::Snapshot,
    health_check::REASON_KEY,
    model::{Instance, Namespace, Status},
    wire::v1,
};

/// The number of former records that a service remembers. It has several if the agent is renamed again before a write.
const FORMER_RECORDS_MAX: usize = 16;

/// A record that a service may still have under a former name of the agent.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct FormerRecord {
    host: String,
    incarnation: i64,
}

/// Moves the registrations of the host `from` to the host `to`.
pub(super) fn rename_host(hosts: &mut BTreeMap<String, Host>, from: &str, to: &str) {
    let Some(mut host) = hosts.remove(from) else { return };
    for service in host.services.values_mut() {
        let former = FormerRecord {
            host: from.into(),
            incarnation: service.incarnation,
        };
        service.former_records.insert(0, former);
        service.former_records.truncate(FORMER_RECORDS_MAX);
    }
    // The new name may be the address of a remote caller. Its services own their records, so they take precedence.
    if let Some(remote) = hosts.remove(to) {
        host.services.extend(remote.services);
        host.checks.extend(remote.checks);
        host.maintenance = host.maintenance.or(remote.maintenance);
    }
    hosts.insert(to.into(), host);
}

impl LocalService {
    /// Returns the former record that has changed last, unless all have expired.
    pub(super) fn find_former_record<'a>(&self, snapshot: &'a Snapshot, namespace: &Namespace) -> Option<&'a Instance> {
        let records = self.former_records.iter().filter_map(|former| {
            let record = snapshot.instance(&self.definition.key(namespace, &former.host)?)?;
            // Another agent may have the name now.
            (record.spec.incarnation.as_i64() == former.incarnation).then_some(&**record)
        });
        records.max_by_key(|record| record.mod_revision)
    }
}

/// Returns the status of `former` if it is out of service, and no check is the cause.
pub(super) fn inherited_status(former: &Instance) -> Option<v1::instance::Status> {
    match former.spec.status {
        Status::Draining => Some(v1::instance::Status::Draining),
        Status::Down if former.spec.metadata.get(REASON_KEY).is_none() => Some(v1::instance::Status::Down),
        Status::Down | Status::Starting | Status::Up => None,
    }
}
