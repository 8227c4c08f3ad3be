//! The names of xDS resources: `[NAMESPACE/]SERVICE[@DATACENTER][:PORT]`.

use std::sync::Arc;

use crate::{
    model::{Instance, Namespace, Port, Scope, Selector, ServiceKey, ServiceName, datacenter::Datacenter},
    registry::State,
};

/// The name of the preferred port when a target doesn't specify a port.
const DEFAULT_PORT_NAME: &str = "grpc";
const PORT_MAX_BYTES: usize = 64;

/// The service and the port that a resource name refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) service: ServiceKey,
    pub(super) datacenter: Option<Datacenter>,
    /// The name or number of a port.
    pub(super) port: Option<String>,
}

impl Target {
    pub(super) fn parse(name: &str) -> Result<Self, String> {
        let invalid = |reason: String| format!("{reason}; expected [NAMESPACE/]SERVICE[@DATACENTER][:PORT]");
        let (path, port) = match name.split_once(':') {
            Some((_, "")) => return Err(invalid("the port is empty".into())),
            Some((_, port)) if port.len() > PORT_MAX_BYTES || port.contains('/') => {
                return Err(invalid("the port is invalid".into()));
            }
            Some((path, port)) => (path, Some(port.to_owned())),
            None => (name, None),
        };
        let (path, datacenter) = path
            .split_once('@')
            .map_or((path, None), |(path, name)| (path, Some(Datacenter::parse(name))));
        let datacenter = datacenter
            .transpose()
            .map_err(|error| invalid(format!("the datacenter {error}")))?;
        let (namespace, service) = match path.split_once('/') {
            Some((namespace, service)) => (Namespace::parse(namespace), service),
            None => (Ok(Namespace::default()), path),
        };
        let namespace = namespace.map_err(|error| invalid(format!("the namespace {error}")))?;
        let service = ServiceName::parse(service).map_err(|error| invalid(format!("the service {error}")))?;
        let service = (namespace, service);
        Ok(Self {
            service,
            datacenter,
            port,
        })
    }

    /// Returns the shortest resource name that refers to a service's default port, and the corresponding target.
    pub(super) fn of_service(service: ServiceKey) -> (String, Self) {
        let name = match &service {
            (namespace, service) if *namespace == Namespace::default() => service.to_string(),
            (namespace, service) => format!("{namespace}/{service}"),
        };
        (
            name,
            Self {
                service,
                datacenter: None,
                port: None,
            },
        )
    }

    pub(super) fn selector(&self) -> Selector {
        let (namespace, service) = self.service.clone();
        Selector::new(Some(namespace), Scope::Services([service].into()))
    }

    pub(super) fn instances<'a>(&'a self, state: &'a State) -> impl Iterator<Item = &'a Arc<Instance>> {
        state.service_instances(&self.service.0, &self.service.1)
    }

    /// Returns the instance's port for this target, if it has one.
    pub(super) fn port_of<'a>(&self, instance: &'a Instance) -> Option<&'a Port> {
        let ports = &instance.spec.ports;
        let named = |name: &str| ports.iter().find(|port| port.name == name);
        match &self.port {
            None => named(DEFAULT_PORT_NAME).or(ports.first()),
            Some(name) => named(name).or_else(|| ports.iter().find(|port| name.parse() == Ok(port.number))),
        }
    }
}
