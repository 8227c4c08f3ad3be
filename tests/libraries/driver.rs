//! The driver of the Rust library. `drivers.py` describes the protocol.

mod driver_requests;

use std::collections::HashMap;

use roster_client::{
    Balancer, BalancerOptions, Client, Discovery, DiscoveryOptions, Pick, Policy, Registration, RegistrationState,
    api::v1::instance::Status,
};
use serde_json::{Value, json};

use self::driver_requests::{Request, Result, serve};

#[tokio::main]
async fn main() -> Result<()> {
    let mut driver = Driver {
        client: Client::from_env()?,
        registrations: HashMap::new(),
        balancers: HashMap::new(),
    };
    serve(async |request| driver.answer(request).await).await
}

struct Driver {
    client: Client,
    registrations: HashMap<String, Registration>,
    /// Each balancer, with the picks that are held.
    balancers: HashMap<String, (Balancer, Vec<Pick>)>,
}

impl Driver {
    async fn answer(&mut self, request: &Request) -> Result<Value> {
        let name = request.text("name").ok_or("no name")?;
        match request.text("op").ok_or("no op")? {
            "register" => {
                let registration = register(&self.client, request).await?;
                let id = registration.key().id.clone();
                self.registrations.insert(name.into(), registration);
                return Ok(json!({ "id": id }));
            }
            "panic" => panic!("the test has asked for it"),
            "fail" => {
                let registration = self.registrations.remove(name).ok_or("no such registration")?;
                registration.fail("no database").await?;
            }
            "update" => update(self.registration(name)?, request),
            "state" => return Ok(describe(self.registration(name)?.state())),
            "drain" => self.registration(name)?.drain().await?,
            "discover" => {
                let balancer = discover(&self.client, request).await?;
                self.balancers.insert(name.into(), (balancer, Vec::new()));
            }
            "view" => return Ok(view(self.balancer(name)?.0.discovery())),
            "origin" => return Ok(json!({ "datacenter": self.balancer(name)?.0.discovery().datacenter() })),
            "pick" => {
                let (balancer, held) = self.balancer(name)?;
                return pick(balancer, held, request);
            }
            "release" => self.balancer(name)?.1.clear(),
            "close" => {
                self.balancers.remove(name);
                if let Some(registration) = self.registrations.remove(name) {
                    registration.close().await?;
                }
            }
            op => return Err(format!("unknown op {op}").into()),
        }
        Ok(json!({}))
    }

    fn registration(&mut self, name: &str) -> Result<&mut Registration> {
        Ok(self.registrations.get_mut(name).ok_or("no such registration")?)
    }

    fn balancer(&mut self, name: &str) -> Result<&mut (Balancer, Vec<Pick>)> {
        Ok(self.balancers.get_mut(name).ok_or("no such discovery")?)
    }
}

async fn register(client: &Client, request: &Request) -> Result<Registration> {
    let service = request.text("service").ok_or("no service")?;
    let port = request.number("port").ok_or("no port")?;
    let mut instance = client.local_instance(service, port).await?;
    if let Some(id) = request.text("id") {
        instance.key.get_or_insert_default().id = id.into();
    }
    if let Some(address) = request.text("address") {
        instance.address = address.into();
    }
    instance.weight = request.number("weight");
    instance.zone = request.text("zone").unwrap_or_default().into();
    let ttl = request.duration("ttl_ms");
    Ok(Registration::start(client.clone(), instance, ttl).await?.0)
}

fn update(registration: &Registration, request: &Request) {
    registration.update(|instance| {
        instance.weight = request.number("weight").or(instance.weight);
        match request.text("status") {
            Some("up") => instance.set_status(Status::Up),
            Some(_) => instance.set_status(Status::Down),
            None => {}
        }
    });
}

fn describe(state: RegistrationState) -> Value {
    let (state, reason) = match state {
        RegistrationState::Registering { .. } => ("registering", None),
        RegistrationState::Registered { .. } => ("registered", None),
        RegistrationState::Lost => ("lost", None),
        RegistrationState::Failed(error) => ("failed", error.reason()),
    };
    json!({ "state": state, "reason": reason.map(|reason| reason.name().to_owned()) })
}

async fn discover(client: &Client, request: &Request) -> Result<Balancer> {
    let client = match request.text("datacenter") {
        Some(name) => client.clone().with_datacenter(name),
        None => client.clone(),
    };
    let mut selector = client.serving_selector(request.text("service").ok_or("no service")?);
    for tag in request.0["tags"].as_array().into_iter().flatten() {
        selector = selector.with_tag(tag.as_str().ok_or("invalid tag")?);
    }
    for (key, value) in request.0["metadata"].as_object().into_iter().flatten() {
        selector = selector.with_metadata(key, value.as_str().ok_or("invalid metadata")?);
    }
    if let Some(version) = request.text("version") {
        selector = selector.with_version(version);
    }
    let options = DiscoveryOptions {
        cache_file: request.text("cache_file").map(Into::into),
        empty_grace: request.duration("empty_grace_ms").unwrap_or_default(),
    };
    let discovery = Discovery::start(client, selector, options).await?;
    let options = BalancerOptions {
        policy: match request.text("policy") {
            None => Policy::default(),
            Some("round_robin") => Policy::RoundRobin,
            Some("weighted") => Policy::Weighted,
            Some("least_load") => Policy::LeastLoad,
            Some(policy) => return Err(format!("unknown policy {policy}").into()),
        },
        zone: request.text("zone").map(Into::into),
        port: request.text("port_name").map(Into::into),
    };
    Ok(Balancer::new(&discovery, options))
}

fn view(discovery: &Discovery) -> Value {
    // The age is read first, so that it also bounds the list.
    let age_ms = discovery.age().map(|age| age.as_secs_f64() * 1_000.0);
    let instances = discovery.instances();
    let ids: Vec<_> = instances.iter().flat_map(|it| &it.key).map(|key| &key.id).collect();
    json!({ "ids": ids, "age_ms": age_ms })
}

fn pick(balancer: &Balancer, held: &mut Vec<Pick>, request: &Request) -> Result<Value> {
    let mut addresses = Vec::new();
    for _ in 0..request.number::<usize>("count").ok_or("no count")? {
        let pick = balancer.pick()?;
        addresses.push(pick.to_string());
        match request.text("then") {
            Some("hold") => held.push(pick),
            Some("refuse") => pick.refused(),
            _ => {}
        }
    }
    Ok(json!({ "addresses": addresses }))
}
