//! An agent's state and records for the unit tests of adapters.

use std::{net::SocketAddr, sync::Arc};

use tokio::runtime::Handle;

use super::{context::Context, counts::Counts};
use crate::{
    agent::{
        backend::{Snapshot, fixture::idle_backend},
        config::Settings,
        local::{Dialers, LocalState},
    },
    model::Namespace,
    wire::v1,
};

/// Returns the state of an agent for Consul and Redis with the default mounts. It binds no port.
pub(in crate::agent) fn context() -> Context {
    let address = Some(SocketAddr::from(([127, 0, 0, 1], 0)));
    let settings = Settings {
        name: Some("agent".into()),
        consul: address,
        redis: address,
        ..Settings::default()
    };
    let config = settings.validate(Namespace::default(), "192.0.2.1".into()).unwrap();
    let backend = Arc::new(idle_backend(&config));
    let dialers = Dialers::new(&config, Vec::new(), None);
    let opened = LocalState::open(
        &config,
        Default::default(),
        Default::default(),
        Arc::clone(&backend),
        dialers,
    );
    let (local, _) = opened.unwrap();
    Context {
        config,
        backend,
        local,
        counts: Counts::new(Vec::new()),
        main_runtime: Handle::current(),
        tls: None,
        are_nodes_loaded: Default::default(),
    }
}

/// Returns a permanent instance at port 80.
pub(in crate::agent) fn instance(service: &str, id: &str, address: &str) -> v1::Instance {
    v1::Instance {
        key: Some(v1::InstanceKey {
            namespace: String::new(),
            service: service.into(),
            id: id.into(),
        }),
        address: address.into(),
        ports: vec![v1::Port {
            number: 80,
            ..Default::default()
        }],
        ..Default::default()
    }
}

/// Adds or replaces an instance at the next revision.
pub(in crate::agent) fn put(snapshot: &mut Snapshot, instance: v1::Instance) {
    let revision = snapshot.revision.next();
    let change = v1::Change {
        instance: Some(v1::Instance {
            mod_revision: revision.as_i64(),
            ..instance
        }),
        ..Default::default()
    };
    snapshot.apply(&[change], revision);
}
