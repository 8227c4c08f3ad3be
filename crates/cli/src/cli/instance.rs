//! Builds instance records from command-line options, and formats them for display.

use std::time::{Duration, SystemTime};

use clap::Args;
use roster_api::{
    input::address::is_wildcard,
    limits::WEIGHT_DEFAULT,
    time::duration_to_proto,
    v1::{self, register_request::Hold},
};
use roster_client::host_port;

use super::{
    failure::Failure,
    lookalikes,
    session::Session,
    table::{Table, age_or_dash, duration_or_dash, or_dash},
    values::{parse_address, parse_duration, parse_instance_key, parse_metadata_entry, parse_port, parse_status},
};
use crate::{
    health_check::REASON_KEY,
    model::InstanceId,
    wire::command::{Write, WriteRequest},
};

/// The options that describe an instance, for `register` and `run`.
#[derive(Args, Clone, Debug)]
pub(super) struct InstanceArgs {
    /// Service that the instance provides, or SERVICE/ID
    #[arg(value_name = "SERVICE[/ID]")]
    service: String,
    /// Id of the instance within the service [default: ADDRESS:PORT, or a generated id if there is no port]
    #[arg(long)]
    id: Option<String>,
    /// IP address or host name of the instance [default: this host's address, which also replaces 0.0.0.0]
    #[arg(long, value_parser = parse_address)]
    address: Option<String>,
    /// Port, such as 8080, http=8080 or dns=53/udp; may be repeated
    #[arg(long = "port", value_name = "[NAME=]NUMBER[/PROTO]", value_parser = parse_port)]
    pub(super) ports: Vec<v1::Port>,
    /// Weight for load balancing, 0 to 65535; 0 = no traffic [default: 100]
    #[arg(long, value_name = "N")]
    weight: Option<u32>,
    /// Zone in which the instance runs
    #[arg(long)]
    zone: Option<String>,
    /// Region in which the instance runs
    #[arg(long)]
    region: Option<String>,
    /// Version of the instance (any text)
    #[arg(long)]
    version: Option<String>,
    /// Tag by which clients can select the instance; may be repeated
    #[arg(long = "tag", value_name = "TAG")]
    tags: Vec<String>,
    /// Metadata for clients; may be repeated
    #[arg(long = "meta", value_name = "KEY=VALUE", value_parser = parse_metadata_entry)]
    pub(super) metadata: Vec<(String, String)>,
    /// Accept a --tag or --meta that looks like a list, such as a,b, as one value, and a SERVICE/ID such as prod/web
    #[arg(long)]
    literal: bool,
    /// Status: STARTING, UP, DRAINING or DOWN [default: UP]
    #[arg(long, value_parser = parse_status)]
    pub(super) status: Option<v1::instance::Status>,
    /// Fencing token: increase it on each restart, so that an old process cannot modify the instance [default: the
    /// Unix time in nanoseconds with `roster run` or --hold, otherwise none]
    #[arg(long, value_name = "N")]
    incarnation: Option<i64>,
    /// Time after which the instance expires unless its lease is renewed, 1s to 24h [default: 15s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(super) ttl: Option<Duration>,
}

impl InstanceArgs {
    fn key(&self, session: &Session) -> Result<v1::InstanceKey, Failure> {
        parse_instance_key(
            session.namespace_beside(&self.service),
            &self.service,
            self.id.as_deref(),
        )
    }

    /// Returns `--address`, unless the address has to be detected.
    pub(super) fn address(&self) -> Option<&str> {
        self.address.as_deref().filter(|address| !is_wildcard(address))
    }

    /// Builds the instance record from the options. Fails if the address can't be detected.
    pub(super) async fn build_record(&self, session: &Session) -> Result<v1::Instance, Failure> {
        if let Some(address) = self.address() {
            return self.record_at(session, address.into());
        }
        let no_route = |error| Failure::Unavailable(format!("{error}; set the address of the instance with --address"));
        session.client.endpoints().source_address().await.map_err(no_route)?;
        self.record_at(session, session.client.local_address().await?.to_string())
    }

    /// Builds the record, and checks it as a node would. Without `--address`, its address is empty, because detecting
    /// it may block on DNS.
    pub(super) fn validated_record(&self, session: &Session) -> Result<v1::Instance, Failure> {
        const ANY_NAME: &str = "localhost";
        let record = self.record_at(session, self.address().unwrap_or(ANY_NAME).into())?;
        let ttl = self.ttl.map(duration_to_proto);
        let request = WriteRequest::Register(v1::RegisterRequest {
            instance: Some(record.clone()),
            hold: Some(Hold::OwnLease(v1::OwnLease { ttl })),
            ..Default::default()
        });
        let any_id = || InstanceId::parse(ANY_NAME).expect("the name is a valid id");
        Write::new(request, any_id).map_err(|errors| Failure::Usage(format!("invalid instance: {errors}")))?;
        let address = self.address().unwrap_or_default().into();
        Ok(v1::Instance { address, ..record })
    }

    /// Explains an argument of the form `SERVICE/ID`, which is easily mistaken for `NAMESPACE/SERVICE`.
    pub(super) fn slash_hint(&self) -> Option<String> {
        let (service, id) = self.service.split_once('/').filter(|(_, id)| !id.contains('/'))?;
        Some(format!(
            "{service}/{id} is the instance {id:?} of the service {service:?}; for the service {id:?} in the namespace \
             {service:?}, write `{id} --namespace {service}`"
        ))
    }

    fn record_at(&self, session: &Session, address: String) -> Result<v1::Instance, Failure> {
        if !self.literal {
            if let Some(hint) = self
                .slash_hint()
                .filter(|_| lookalikes::starts_with_environment(&self.service))
            {
                return Err(lookalikes::refusal(&self.service, &hint, "that instance"));
            }
            for tag in &self.tags {
                lookalikes::check_tag(tag)?;
            }
            for (key, value) in &self.metadata {
                lookalikes::check_metadata(key, value)?;
            }
        }
        let mut key = self.key(session)?;
        if key.id.is_empty() {
            key.id = self.default_id(&address).unwrap_or_default();
        }
        // Avoid `..Default::default()`, so that the compiler flags any new field. A new field needs a command-line
        // option and a column in `table`.
        Ok(v1::Instance {
            key: Some(key),
            address,
            ports: self.ports.clone(),
            weight: self.weight,
            region: self.region.clone().unwrap_or_default(),
            zone: self.zone.clone().unwrap_or_default(),
            version: self.version.clone().unwrap_or_default(),
            tags: self.tags.clone(),
            metadata: self.metadata.iter().cloned().collect(),
            status: self.status.unwrap_or_default().into(),
            incarnation: self.incarnation.unwrap_or_default(),
            // Only adapters set annotations.
            annotations: Default::default(),
            // The server sets the remaining fields.
            lease_id: 0,
            ttl: None,
            create_revision: 0,
            mod_revision: 0,
            registered_at: None,
            updated_at: None,
            drain: None,
            kept: false,
            share: None,
            owner_weight: None,
        })
    }

    /// Returns an id that is stable across restarts, so that a restarted process replaces its own record.
    fn default_id(&self, address: &str) -> Option<String> {
        let id = format!("{address}:{}", self.ports.first()?.number);
        // Some addresses, such as `::1`, don't form a valid id.
        InstanceId::parse(&id).is_ok().then_some(id)
    }
}

/// Assigns a random id if the instance has none. The id is chosen on the client so that it stays the same when the
/// instance is re-registered.
pub(super) fn ensure_id(instance: &mut v1::Instance) {
    let key = instance.key.get_or_insert_default();
    if key.id.is_empty() {
        key.id = format!("{:016x}", rand::random::<u64>());
    }
}

/// Returns the port's own address if it has one, or else the instance's address.
pub(super) fn port_host<'a>(instance: &'a v1::Instance, port: &'a v1::Port) -> &'a str {
    if port.address.is_empty() {
        &instance.address
    } else {
        &port.address
    }
}

pub(super) fn port_address(instance: &v1::Instance, port: &v1::Port) -> String {
    host_port(port_host(instance, port), port.number)
}

pub(super) fn weight(instance: &v1::Instance) -> u32 {
    instance.weight.unwrap_or(WEIGHT_DEFAULT)
}

/// Formats the address of an instance's first port, followed by `+N` if it has N more ports.
pub fn format_endpoint(instance: &v1::Instance) -> String {
    match instance.ports.as_slice() {
        [] => instance.address.clone(),
        [port] => port_address(instance, port),
        [port, others @ ..] => format!("{} +{}", port_address(instance, port), others.len()),
    }
}

/// Returns the display name of the instance's status. A status that this client doesn't recognize is shown as DOWN.
pub fn status_name(instance: &v1::Instance) -> &'static str {
    match instance.status() {
        v1::instance::Status::Unspecified => v1::instance::Status::Down.as_str_name(),
        status => status.as_str_name(),
    }
}

/// Returns the reason why the instance fails its check, unless it is UP.
pub(super) fn check_failure(instance: &v1::Instance) -> Option<&String> {
    (instance.metadata.get(REASON_KEY)).filter(|_| instance.status() != v1::instance::Status::Up)
}

/// Returns a note if an operator steers the instance, the expiry guard keeps it, or it fails its check.
pub(super) fn note(instance: &v1::Instance) -> String {
    use v1::drain_override::Rule;
    let drain = instance.drain.map(|drain| {
        let cause = match drain.rule() {
            Rule::Unspecified => "drained",
            Rule::Address => "address drained",
            Rule::Zone => "zone drained",
            Rule::Version => "version drained",
            Rule::Split => "no share of the split",
        };
        format!("{cause} (owner: {})", drain.owner_status().as_str_name())
    });
    let share = instance.share.map(|share| format!("its version gets {share} %"));
    let weight = instance
        .owner_weight
        .map(|weight| format!("operator's weight (owner: {weight})"));
    let kept = instance.kept.then(|| "kept by expiry guard".to_owned());
    let check = check_failure(instance).map(|reason| format!("check: {reason}"));
    Vec::from_iter([drain, share, weight, kept, check].into_iter().flatten()).join(", ")
}

fn ttl_or_permanent(instance: &v1::Instance) -> String {
    if instance.lease_id == 0 {
        "permanent".into()
    } else {
        duration_or_dash(instance.ttl)
    }
}

/// Formats a key as `namespace/service/id`.
pub fn format_key(key: &v1::InstanceKey) -> String {
    format!("{}/{}", format_service(&key.namespace, &key.service), key.id)
}

pub(super) fn format_service(namespace: &str, service: &str) -> String {
    let namespace = if namespace.is_empty() { "default" } else { namespace };
    format!("{namespace}/{service}")
}

/// Formats a port as `[NAME=]NUMBER[/PROTO]`.
fn format_port(port: &v1::Port) -> String {
    let equals = if port.name.is_empty() { "" } else { "=" };
    let slash = if port.protocol.is_empty() { "" } else { "/" };
    format!("{}{equals}{}{slash}{}", port.name, port.number, port.protocol)
}

fn join_or_dash(items: impl Iterator<Item = String>) -> String {
    or_dash(&items.collect::<Vec<_>>().join(","))
}

/// Builds a table of instances. The AGE and UPDATED columns are relative to `now`.
pub fn table(instances: &[v1::Instance], with_namespace: bool, wide: bool, now: SystemTime) -> Table<'_, v1::Instance> {
    let key = |record: &v1::Instance| record.key.clone().unwrap_or_default();
    let metadata =
        |record: &v1::Instance| join_or_dash(record.metadata.iter().map(|(key, value)| format!("{key}={value}")));
    Table::new(instances)
        .column_if(with_namespace, "NAMESPACE", |record| key(record).namespace)
        .column("SERVICE", |record| key(record).service)
        .column("ID", |record| key(record).id)
        .column("ENDPOINT", format_endpoint)
        .column("STATUS", status_name)
        .column("WEIGHT", weight)
        .column("ZONE", |record| or_dash(&record.zone))
        .column("TTL", ttl_or_permanent)
        .column("AGE", |record| age_or_dash(record.registered_at, now))
        .column_if(wide, "PORTS", |record| {
            join_or_dash(record.ports.iter().map(format_port))
        })
        .column_if(wide, "REGION", |record| or_dash(&record.region))
        .column_if(wide, "VERSION", |record| or_dash(&record.version))
        .column_if(wide, "TAGS", |record| or_dash(&record.tags.join(",")))
        .column_if(wide, "METADATA", metadata)
        .column_if(wide, "LEASE", |record| record.lease_id)
        .column_if(wide, "INCARNATION", |record| record.incarnation)
        .column_if(wide, "REVISION", |record| record.mod_revision)
        .column_if(wide, "UPDATED", |record| age_or_dash(record.updated_at, now))
        .column_if(instances.iter().any(|record| !note(record).is_empty()), "NOTE", note)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instance() -> v1::Instance {
        v1::Instance {
            key: Some(v1::InstanceKey {
                namespace: "default".into(),
                service: "web".into(),
                id: "1".into(),
            }),
            address: "10.0.0.7".into(),
            ports: vec![
                v1::Port {
                    name: "http".into(),
                    number: 8080,
                    protocol: "tcp".into(),
                    address: String::new(),
                },
                v1::Port {
                    number: 9090,
                    address: "::1".into(),
                    ..Default::default()
                },
            ],
            weight: Some(100),
            status: v1::instance::Status::Up.into(),
            lease_id: 7,
            ttl: Some(prost_types::Duration { seconds: 15, nanos: 0 }),
            registered_at: Some(prost_types::Timestamp { seconds: 100, nanos: 0 }),
            mod_revision: 3,
            tags: vec!["a".into(), "b".into()],
            ..Default::default()
        }
    }

    fn unix_time(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    #[test]
    fn wide_table_has_more_columns() {
        let instances = [instance()];
        let lines = table(&instances, false, false, unix_time(190)).lines();
        assert_eq!(
            lines,
            [
                "SERVICE  ID  ENDPOINT          STATUS  WEIGHT  ZONE  TTL  AGE",
                "web      1   10.0.0.7:8080 +1  UP      100     -     15s  1m30s",
            ]
        );
        let wide = table(&instances, true, true, unix_time(190)).lines();
        assert!(wide[0].starts_with("NAMESPACE  SERVICE") && wide[0].ends_with("UPDATED"));
        assert!(
            wide[1].contains("http=8080/tcp,9090") && wide[1].contains("a,b"),
            "{}",
            wide[1]
        );
    }

    #[test]
    fn ipv6_addresses_have_brackets() {
        let instance = instance();
        assert_eq!(port_address(&instance, &instance.ports[1]), "[::1]:9090");
    }

    #[test]
    fn unknown_status_is_shown_as_down() {
        let mut instance = instance();
        instance.status = 99;
        assert_eq!(status_name(&instance), "DOWN");
    }
}
