//! `roster resolve`: prints the addresses of a service, for scripts.

use std::collections::HashSet;

use clap::Args;
use rand::{Rng, seq::IndexedRandom as _};
use roster_api::v1;

use super::{
    failure::Failure,
    instance::{port_address, weight},
    select::{OriginArgs, SourceArgs, serving_selector},
    session::Session,
};
use crate::model::{Load, SplitWeights, annotations::SPELLING, limits::WEIGHT_MAX};

/// Prints the addresses of a service, one host:port per line
///
/// Includes only instances that accept traffic, and exits with 1 if there are none. Uses the first port of each
/// instance unless --port is given.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster resolve web
  curl http://$(roster resolve web --port http --one)/
  roster resolve web --dc any
  roster resolve db --stale    # also works without a quorum")]
pub struct ResolveArgs {
    /// Name of the service
    service: String,
    /// Use the port with this name
    #[arg(long, value_name = "NAME")]
    port: Option<String>,
    /// Print only one address, chosen at random according to the shares and weights
    #[arg(long)]
    one: bool,
    #[command(flatten)]
    origin: OriginArgs,
    #[command(flatten)]
    source: SourceArgs,
}

impl ResolveArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let mut response = self.list(session, &self.service).await?;
        let lower_case = self.service.to_ascii_lowercase();
        if lower_case != self.service
            && let Ok(from_eureka) = self.list(session, &lower_case).await
        {
            let has_name = |it: &v1::Instance| it.annotations.get(SPELLING) == Some(&self.service);
            response
                .instances
                .extend(from_eureka.instances.into_iter().filter(has_name));
        }
        let address_of = |instance: &v1::Instance| self.address_of(instance);
        response.instances.retain(|instance| address_of(instance).is_some());
        if response.instances.is_empty() {
            let port = self.port.as_ref().map(|port| format!(" has a port named {port:?}"));
            let (service, port) = (&self.service, port.unwrap_or_default());
            let dc = self
                .source
                .dc
                .as_ref()
                .map(|name| format!(" --dc {name}"))
                .unwrap_or_default();
            return Err(Failure::Other(format!(
                "no serving instance of {service}{port}; `roster list {service}{dc}` shows all instances"
            )));
        }
        if self.one {
            response.instances = vec![choose_by_weight(&response.instances, &mut rand::rng()).clone()];
        }
        let render = || {
            // The workers of one server share its address.
            let (addresses, mut seen) = (response.instances.iter().filter_map(address_of), HashSet::new());
            addresses.filter(|address| seen.insert(address.clone())).collect()
        };
        session.output.print_instances(&response, render)
    }

    async fn list(&self, session: &Session, service: &str) -> Result<v1::ListResponse, Failure> {
        let selector = v1::Selector {
            matches: self.origin.matches(),
            ..serving_selector(session, service)
        };
        let request = v1::ListRequest {
            selector: Some(self.source.apply(selector)),
            read: Some(self.source.read().options()?),
            ..Default::default()
        };
        Ok(session.client.list_all(request).await?)
    }

    /// Returns the address of the requested port, or `None` if the instance has no such port.
    fn address_of(&self, instance: &v1::Instance) -> Option<String> {
        let port = match &self.port {
            Some(name) => instance.ports.iter().find(|port| port.name == *name),
            None => instance.ports.first(),
        };
        match port {
            Some(port) => Some(port_address(instance, port)),
            // An instance without ports resolves to its bare address.
            None => (self.port.is_none() && !instance.address.is_empty()).then(|| instance.address.clone()),
        }
    }
}

/// Chooses an instance with a probability proportional to its weight. `instances` must not be empty.
fn choose_by_weight<'a>(instances: &'a [v1::Instance], rng: &mut impl Rng) -> &'a v1::Instance {
    fn load(instance: &v1::Instance) -> Load<'_> {
        Load {
            version: &instance.version,
            share: instance.share(),
            weight: weight(instance),
        }
    }
    let split = SplitWeights::new(instances.iter().map(load));
    let choice = instances.choose_weighted(rng, |instance| {
        u64::from(
            split
                .as_ref()
                .map_or(weight(instance), |split| split.weight(load(instance), WEIGHT_MAX)),
        )
    });
    choice.unwrap_or(&instances[0])
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;

    fn args(port: Option<&str>) -> ResolveArgs {
        ResolveArgs {
            service: "web".into(),
            port: port.map(str::to_owned),
            one: false,
            origin: OriginArgs::default(),
            source: SourceArgs::default(),
        }
    }

    fn instance(address: &str, weight: u32) -> v1::Instance {
        v1::Instance {
            address: address.into(),
            weight: Some(weight),
            ports: vec![
                v1::Port {
                    name: "http".into(),
                    number: 80,
                    ..Default::default()
                },
                v1::Port {
                    name: "grpc".into(),
                    number: 90,
                    address: "10.9.9.9".into(),
                    ..Default::default()
                },
            ],
            ..Default::default()
        }
    }

    #[test]
    fn resolve_uses_first_or_named_port() {
        assert_eq!(
            args(None).address_of(&instance("10.0.0.1", 1)).as_deref(),
            Some("10.0.0.1:80")
        );
        assert_eq!(
            args(Some("grpc")).address_of(&instance("::1", 1)).as_deref(),
            Some("10.9.9.9:90")
        );
        assert_eq!(
            args(Some("http")).address_of(&instance("::1", 1)).as_deref(),
            Some("[::1]:80")
        );
        assert_eq!(args(Some("dns")).address_of(&instance("::1", 1)), None);
    }

    #[test]
    fn instance_without_ports_resolves_to_bare_address() {
        let portless = v1::Instance {
            ports: Vec::new(),
            ..instance("db.example.com", 1)
        };
        assert_eq!(args(None).address_of(&portless).as_deref(), Some("db.example.com"));
        assert_eq!(args(Some("http")).address_of(&portless), None);
    }

    #[test]
    fn choice_is_proportional_to_weight() {
        let instances = [instance("a", 1), instance("b", 0), instance("c", 3)];
        let mut rng = StdRng::seed_from_u64(7);
        let mut counts = [0_u32; 3];
        for _ in 0..4_000 {
            let choice = choose_by_weight(&instances, &mut rng);
            counts[instances.iter().position(|instance| instance == choice).unwrap()] += 1;
        }
        assert_eq!(counts[1], 0);
        assert!((900..1_100).contains(&counts[0]), "{counts:?}");
    }
}
