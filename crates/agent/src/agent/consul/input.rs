//! Parses the JSON request bodies of Consul's API. Like Consul, the parser ignores case and underscores in keys.
//!
//! An unsupported setting is rejected unless its value is empty. Empty values are allowed because many clients send
//! every field of a struct, even the unset ones.

use std::{collections::BTreeMap, time::Duration};

use roster_api::input::{address::normalize_host, text_file};
use roster_client::host_port;
use serde::de::DeserializeOwned;
use serde_json::Value as Json;

use crate::{
    agent::local::{CheckKind, CheckSpec, CheckStatus, Registration, ServiceDefinition},
    health_check::{HealthCheck, Probe, ProbeSpec},
    model::limits::{WEIGHT_DEFAULT, WEIGHT_MAX},
    wire::text::{parse_digits, parse_duration, truncate},
};

/// The factor that converts a Consul weight to a Roster weight. It maps Consul's default weight of 1 to Roster's
/// default weight.
pub(super) const WEIGHT_FACTOR: u32 = WEIGHT_DEFAULT;

const CHECKS_PER_SERVICE_MAX: usize = 32;
const TEXT_MAX_BYTES: usize = 1 << 10;
/// Consul's minimum for `DeregisterCriticalServiceAfter`. Clients that set a lower value expect the agent to raise it
/// to this minimum.
const DEREGISTER_AFTER_MIN: Duration = Duration::from_secs(60);
/// Consul's minimum interval between probes.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const DURATION_MAX: Duration = Duration::from_secs(366 * 24 * 3_600);
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// Consul settings that the agent accepts but ignores, because no client depends on their effect.
const IGNORED_FIELDS: [&str; 5] = [
    "token",
    "enabletagoverride",
    "tlsskipverify",
    "failuresbeforewarning",
    "outputmaxsize",
];

type Result<T> = std::result::Result<T, String>;

/// The non-empty fields of a JSON object, keyed by normalized name (lowercased, with underscores removed).
struct Object(BTreeMap<String, (String, Json)>);

impl Object {
    fn parse(body: &[u8]) -> Result<Self> {
        let json = serde_json::from_slice(&text_file::decode(body));
        Self::new(json.map_err(|error| format!("the body is not valid JSON: {error}"))?)
    }

    fn new(json: Json) -> Result<Self> {
        let Json::Object(members) = json else {
            return Err("expected a JSON object".into());
        };
        let members = members.into_iter().filter(|(_, value)| !is_empty(value));
        Ok(Self(
            members
                .map(|member| (member.0.to_lowercase().replace('_', ""), member))
                .collect(),
        ))
    }

    fn take<T: DeserializeOwned>(&mut self, key: &str) -> Result<Option<T>> {
        let Some((name, value)) = self.0.remove(key) else {
            return Ok(None);
        };
        serde_json::from_value(value).map_err(|error| format!("{name}: {}", truncate(&error.to_string())))
    }

    fn take_text(&mut self, key: &str) -> Result<Option<String>> {
        match self.take::<String>(key)? {
            Some(text) if text.len() > TEXT_MAX_BYTES => Err(format!("{key}: exceeds {TEXT_MAX_BYTES} bytes")),
            text => Ok(text),
        }
    }

    /// Removes the field `key` and parses it as a duration: either a string such as "1m30s" or a number of nanoseconds.
    /// Zero means unset.
    fn take_duration(&mut self, key: &str) -> Result<Option<Duration>> {
        let duration = match self.take(key)? {
            None => return Ok(None),
            Some(Json::String(text)) => parse_duration(&text).ok(),
            Some(other) => other.as_u64().map(Duration::from_nanos),
        };
        let duration = duration.filter(|duration| *duration <= DURATION_MAX);
        let duration = duration.ok_or_else(|| format!("{key}: expected a duration such as \"10s\", up to a year"))?;
        Ok(Some(duration).filter(|duration| !duration.is_zero()))
    }

    fn finish(self) -> Result<()> {
        match self
            .0
            .into_iter()
            .find(|(key, _)| !IGNORED_FIELDS.contains(&key.as_str()))
        {
            Some((_, (name, _))) => Err(format!("{}: unsupported field", truncate(&name))),
            None => Ok(()),
        }
    }
}

fn is_empty(value: &Json) -> bool {
    match value {
        Json::Null | Json::Bool(false) => true,
        Json::Bool(true) => false,
        Json::Number(number) => number.as_u64() == Some(0),
        Json::String(text) => text.is_empty(),
        Json::Array(items) => items.is_empty(),
        Json::Object(members) => members.is_empty(),
    }
}

/// Parses a service registration. `address` is the default for a service without an address.
pub(super) fn parse_service(body: &[u8], address: &str) -> Result<Registration> {
    let mut object = Object::parse(body)?;
    let name = object.take_text("name")?.ok_or("Name: is required")?;
    let id = object.take_text("id")?.unwrap_or_else(|| name.clone());
    let own_address = object.take_text("address")?;
    let address = normalize_host(own_address.as_deref().unwrap_or(address)).to_owned();
    let mut checks = Vec::from_iter(object.take::<Json>("check")?);
    checks.extend(object.take::<Vec<Json>>("checks")?.unwrap_or_default());
    if checks.len() > CHECKS_PER_SERVICE_MAX {
        return Err(format!("Checks: at most {CHECKS_PER_SERVICE_MAX} are allowed"));
    }
    let mut checks: Vec<Object> = checks.into_iter().map(Object::new).collect::<Result<_>>()?;
    checks.retain(|check| !check.0.is_empty());
    let is_numbered = checks.len() > 1;
    let checks = checks.into_iter().zip(1..).map(|(mut check, number)| {
        let suffix = if is_numbered {
            format!(":{number}")
        } else {
            String::new()
        };
        let check_id = check.take_text("checkid")?.or(check.take_text("id")?);
        let check_name = check
            .take_text("name")?
            .unwrap_or_else(|| format!("Service '{name}' check"));
        parse_check_spec(
            check,
            check_id.unwrap_or_else(|| format!("service:{id}{suffix}")),
            check_name,
            &address,
        )
    });
    let checks = checks
        .collect::<Result<_>>()
        .map_err(|error| format!("Check: {error}"))?;
    let definition = ServiceDefinition {
        port: object.take("port")?.as_ref().map(parse_port).transpose()?,
        weight: object.take("weights")?.map(parse_weight).transpose()?.flatten(),
        tags: object.take("tags")?.unwrap_or_default(),
        metadata: object.take("meta")?.unwrap_or_default(),
        id,
        name,
        address,
    };
    object.finish().map(|()| Registration { definition, checks })
}

fn parse_port(json: &Json) -> Result<u16> {
    let port = parse_digits(json.as_str().unwrap_or(&json.to_string()));
    port.ok_or_else(|| "Port: expected a number from 1 to 65535".into())
}

fn parse_weight(json: Json) -> Result<Option<u32>> {
    let limit = WEIGHT_MAX / WEIGHT_FACTOR;
    match Object::new(json)?.take::<u32>("passing")? {
        Some(passing) if passing > limit => Err(format!("Weights.Passing: must be at most {limit}")),
        passing => Ok(passing.map(|passing| passing * WEIGHT_FACTOR)),
    }
}

/// Parses a standalone check registration. Returns the id of the associated service, if any, and the check.
pub(super) fn parse_check(body: &[u8], address: &str) -> Result<(Option<String>, CheckSpec)> {
    let mut object = Object::parse(body)?;
    let name = object.take_text("name")?.ok_or("Name: is required")?;
    let id = object
        .take_text("id")?
        .or(object.take_text("checkid")?)
        .unwrap_or_else(|| name.clone());
    Ok((
        object.take_text("serviceid")?,
        parse_check_spec(object, id, name, address)?,
    ))
}

/// Parses the new status and the output of a TTL check.
pub(super) fn parse_check_update(body: &[u8]) -> Result<(CheckStatus, String)> {
    let mut object = Object::parse(body)?;
    let status = object.take("status")?.ok_or("Status: is required")?;
    Ok((status, object.take("output")?.unwrap_or_default()))
}

/// Runs all parsers on a body, and returns true if any succeeds. The fuzz targets can't call the parsers directly,
/// because their result types are private to the agent.
#[doc(hidden)]
pub fn fuzz_parsers(body: &[u8]) -> bool {
    parse_service(body, "a").is_ok() | parse_check(body, "a").is_ok() | parse_check_update(body).is_ok()
}

fn parse_check_spec(mut object: Object, id: String, name: String, address: &str) -> Result<CheckSpec> {
    let commands = ["args", "scriptargs", "script", "dockercontainerid"];
    if commands.iter().any(|key| object.0.contains_key(*key)) {
        return Err("script and Docker checks are not supported: use HTTP, TCP, GRPC or TTL".into());
    }
    let (interval, timeout) = (object.take_duration("interval")?, object.take_duration("timeout")?);
    let (fall, rise) = (
        object.take("failuresbeforecritical")?,
        object.take("successbeforepassing")?,
    );
    let kind = match (
        parse_probe(&mut object, address)?,
        object.take_duration("ttl")?,
        interval,
    ) {
        (None, Some(ttl), None) => CheckKind::Ttl(ttl),
        (Some(probe), None, Some(interval)) => {
            let mut check = HealthCheck::new(probe, interval.max(INTERVAL_MIN), timeout.unwrap_or(TIMEOUT_DEFAULT));
            (check.fall, check.rise) = (fall.unwrap_or(check.fall), rise.unwrap_or(check.rise));
            CheckKind::Probe(check)
        }
        _ => return Err("expected either TTL, or Interval together with HTTP, TCP or GRPC".into()),
    };
    let deregister_after = object.take_duration("deregistercriticalserviceafter")?;
    let spec = CheckSpec {
        id,
        name,
        notes: object.take_text("notes")?.unwrap_or_default(),
        kind,
        status: object.take("status")?.unwrap_or_default(),
        deregister_after: deregister_after.map(|duration| duration.max(DEREGISTER_AFTER_MIN)),
    };
    object.finish().map(|()| spec)
}

fn parse_probe(object: &mut Object, address: &str) -> Result<Option<Probe>> {
    if object
        .take_text("method")?
        .is_some_and(|method| !method.eq_ignore_ascii_case("GET"))
    {
        return Err("Method: only GET is supported".into());
    }
    Ok(Some(
        match (
            object.take_text("http")?,
            object.take_text("tcp")?,
            object.take_text("grpc")?,
        ) {
            (None, None, None) => return Ok(None),
            (Some(url), None, None) => {
                let spec = url.parse().ok().filter(|spec| matches!(spec, ProbeSpec::Http { .. }));
                let probe = spec.and_then(|spec| spec.resolve(address, &[]));
                probe.ok_or("HTTP: expected http://HOST[:PORT]/PATH; HTTPS is not supported")?
            }
            (None, Some(target), None) => Probe::Tcp {
                address: parse_socket_address("TCP", &target, address)?,
            },
            (None, None, Some(target)) => {
                let (target, service) = target.split_once('/').unwrap_or((&target, ""));
                Probe::Grpc {
                    address: parse_socket_address("GRPC", target, address)?,
                    service: service.into(),
                }
            }
            _ => return Err("only one of HTTP, TCP and GRPC is allowed".into()),
        },
    ))
}

/// Validates `HOST:PORT`. The host defaults to the service's address.
fn parse_socket_address(field: &str, text: &str, address: &str) -> Result<String> {
    match text
        .rsplit_once(':')
        .and_then(|(host, port)| Some((host, parse_digits::<u16>(port)?)))
    {
        Some(("", port)) => Ok(host_port(address, port.into())),
        Some(_) => Ok(text.into()),
        None => Err(format!("{field}: expected HOST:PORT")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_normalized_and_empty_fields_are_ignored() {
        let body = r#"{"name":"web","PORT":80,"Kind":"","Connect":null,"Weights":{"Passing":2},
            "check":{"tcp":":80","Interval":5000000000,"Header":{},"deregister_critical_service_after":"5s"},
            "Checks":[{"TTL":"1.5s"}]}"#;
        let Registration {
            definition: service,
            checks,
        } = parse_service(body.as_bytes(), "10.0.0.7").unwrap();
        assert_eq!((service.id.as_str(), service.address.as_str()), ("web", "10.0.0.7"));
        assert_eq!((service.port, service.weight), (Some(80), Some(200)));
        let [probe, timer] = checks.try_into().unwrap();
        assert_eq!(
            (probe.id.as_str(), probe.deregister_after),
            ("service:web:1", Some(DEREGISTER_AFTER_MIN))
        );
        let tcp = Probe::Tcp {
            address: "10.0.0.7:80".into(),
        };
        assert!(matches!(probe.kind, CheckKind::Probe(check) if check.probe == tcp));
        assert_eq!(timer.kind, CheckKind::Ttl(Duration::from_millis(1_500)));
    }

    #[test]
    fn errors_name_the_field() {
        for (members, error) in [
            (r#""Port":70000"#, "Port"),
            (r#""Tags":"a""#, "Tags"),
            (r#""Connect":{"Native":true}"#, "Connect: unsupported field"),
            (r#""Check":{"Args":["true"],"Interval":"1s"}"#, "script"),
            (r#""Check":{"HTTP":"exec:true","Interval":"1s"}"#, "HTTP"),
            (r#""Check":{"TCP":"a:1"}"#, "Interval"),
            (r#""Check":{"TTL":"999999999y"}"#, "ttl"),
        ] {
            let actual = parse_service(format!(r#"{{"Name":"web",{members}}}"#).as_bytes(), "a").unwrap_err();
            assert!(actual.contains(error), "{actual}");
        }
    }
}
