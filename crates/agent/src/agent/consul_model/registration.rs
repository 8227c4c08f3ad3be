//! A service and its checks, as a client or the configuration file registers them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{annotation::CheckStatus, definition::ServiceDefinition};
use crate::health_check::{HealthCheck, Probe};

pub(in crate::agent) const ALIAS_KIND: &str = "alias";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(in crate::agent) enum CheckKind {
    Probe(HealthCheck),
    /// A check that becomes critical unless its status is refreshed within this TTL.
    Ttl(Duration),
    /// A check that follows a service, or else a node. The default node is the check's own.
    Alias {
        node: Option<String>,
        service_id: Option<String>,
    },
}

impl CheckKind {
    /// Returns Consul's name for the kind.
    pub(in crate::agent) fn name(&self) -> &'static str {
        match self {
            Self::Ttl(_) => "ttl",
            Self::Alias { .. } => ALIAS_KIND,
            Self::Probe(check) => match check.probe {
                Probe::Tcp { .. } | Probe::Tls { .. } => "tcp",
                Probe::Http { .. } => "http",
                Probe::Grpc { .. } => "grpc",
                Probe::Exec { .. } | Probe::Script { .. } => "script",
            },
        }
    }

    pub(in crate::agent) fn is_script(&self) -> bool {
        matches!(self, Self::Probe(check) if matches!(check.probe, Probe::Script { .. }))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::agent) struct CheckSpec {
    pub(in crate::agent) id: String,
    pub(in crate::agent) name: String,
    pub(in crate::agent) notes: String,
    pub(in crate::agent) kind: CheckKind,
    /// The initial status, which is reported until the check produces its first result.
    pub(in crate::agent) status: CheckStatus,
    /// The service is deregistered once the check has been critical for this long.
    pub(in crate::agent) deregister_after: Option<Duration>,
    /// A lower limit on the output than the default.
    #[serde(default)]
    pub(in crate::agent) output_max_bytes: Option<usize>,
    /// True if a caller on another host has registered the check, which limits what its probes may reach.
    #[serde(default)]
    pub(in crate::agent) is_remote: bool,
    /// True if the check has no `FailuresBeforeCritical`.
    #[serde(default)]
    pub(in crate::agent) has_default_fall: bool,
}

impl CheckSpec {
    pub(in crate::agent) fn new(id: String, kind: CheckKind) -> Self {
        Self {
            name: id.clone(),
            id,
            notes: String::new(),
            kind,
            status: CheckStatus::default(),
            deregister_after: None,
            output_max_bytes: None,
            is_remote: false,
            has_default_fall: false,
        }
    }
}

/// A service and the checks to add to it.
#[derive(Clone, Debug)]
pub(in crate::agent) struct Registration {
    pub(in crate::agent) definition: ServiceDefinition,
    pub(in crate::agent) checks: Vec<CheckSpec>,
    pub(in crate::agent) has_default_address: bool,
}

/// The contents of `--consul-config-dir`.
#[derive(Default)]
pub(in crate::agent) struct ServiceFiles {
    pub(in crate::agent) services: Vec<Registration>,
    pub(in crate::agent) node_checks: Vec<CheckSpec>,
}

/// The contents of `--consul-data-dir`. Checks and reasons for maintenance come with the id of their service, if any.
#[derive(Default)]
pub(in crate::agent) struct Inheritance {
    pub(in crate::agent) services: Vec<Registration>,
    pub(in crate::agent) checks: Vec<(Option<String>, CheckSpec)>,
    pub(in crate::agent) maintenance: Vec<(Option<String>, String)>,
}
