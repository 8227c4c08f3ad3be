//! `roster sync kubernetes`: keeps an instance for each endpoint of the Services that have the label `roster/sync=true`.
//!
//! The sync stores nothing itself, and all its replicas are active (docs/design/other-registries.md).
//!
//! | module | contents |
//! |---|---|
//! | `run` | the main loop |
//! | `kubeconfig` | finds the API server and the credentials |
//! | `source` | lists and watches the API server |
//! | `objects` | the Services and EndpointSlices that `source` has received |
//! | `owners` | keeps Services of different namespaces apart |
//! | `translate`, `traffic` | turn those into instances |
//! | `plan` | compares them with the registry, and decides which writes are safe |
//! | `target` | watches and writes the registry |
//! | `leases` | the leases that hold the instances |
//! | `monitoring` | metrics and the readiness check |

mod kubeconfig;
mod leases;
mod monitoring;
mod objects;
mod owners;
mod plan;
mod run;
mod source;
mod target;
mod traffic;
mod translate;

use std::{path::PathBuf, time::Duration};

pub use self::run::{DryRun, dry_run, run};
use crate::model::Namespace;

#[derive(Clone, Debug)]
pub struct Config {
    /// The name of the Kubernetes cluster, which tells its instances from those of other clusters.
    pub cluster: String,
    /// The Kubernetes namespace to read, or `None` for all.
    pub from_namespace: Option<String>,
    /// The Roster namespace to write.
    pub namespace: Namespace,
    pub ttl: Duration,
    /// By default, the sync finds the API server as kubectl does, or uses its Pod's service account.
    pub kubeconfig: Option<PathBuf>,
    pub context: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read the configuration for Kubernetes: {0}")]
    Kubeconfig(String),
    #[error("cannot read from Kubernetes: {0}")]
    Kubernetes(String),
    #[error(transparent)]
    Roster(#[from] roster_client::Error),
}

/// The service and the id of an instance.
type Key = (String, String);

#[cfg(test)]
impl Config {
    fn for_tests() -> Self {
        Self {
            cluster: "east".into(),
            from_namespace: None,
            namespace: Namespace::default(),
            ttl: Duration::from_secs(60),
            kubeconfig: None,
            context: None,
        }
    }
}
