//! Parses the checks that the agent runs.

use std::{collections::BTreeMap, time::Duration};

use roster_client::host_port;
use serde_json::Value as Json;

use super::object::{Object, Result};
use crate::{
    agent::{
        consul_model::{CheckKind, CheckSpec, OUTPUT_MAX_BYTES},
        local::CheckStatus,
    },
    health_check::{HealthCheck, Probe, ProbeSpec, ProbeTls, validate_server_name},
    throttle::Throttle,
    wire::text::parse_digits,
};

/// Consul's minimum for `DeregisterCriticalServiceAfter`. Clients that set a lower value expect the agent to raise it
/// to this minimum.
const DEREGISTER_AFTER_MIN: Duration = Duration::from_secs(60);
/// Consul's minimum interval between probes.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
const SCRIPT_MAX_BYTES: usize = 16 << 10;

/// Parses a standalone check registration. Returns the id of the associated service, if any, and the check.
pub(in crate::agent::adapters::consul) fn parse_check(
    body: &[u8],
    address: &str,
) -> Result<(Option<String>, CheckSpec)> {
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
pub(in crate::agent::adapters::consul) fn parse_check_update(body: &[u8]) -> Result<(CheckStatus, String)> {
    let mut object = Object::parse(body)?;
    let status = object.take("status")?.ok_or("Status: is required")?;
    Ok((status, object.take("output")?.unwrap_or_default()))
}

pub(super) fn parse_check_spec(mut object: Object, id: String, name: String, address: &str) -> Result<CheckSpec> {
    let has_default_fall = !object.contains("failuresbeforecritical");
    let kind = take_kind(&mut object, address)?;
    let deregister_after = object.take_duration("deregistercriticalserviceafter")?;
    let spec = CheckSpec {
        id,
        name,
        notes: object.take_text("notes")?.unwrap_or_default(),
        kind,
        status: object.take("status")?.unwrap_or_default(),
        deregister_after: deregister_after.map(|duration| duration.max(DEREGISTER_AFTER_MIN)),
        output_max_bytes: object.take("outputmaxsize")?.filter(|bytes| *bytes < OUTPUT_MAX_BYTES),
        is_remote: false,
        has_default_fall,
    };
    object.finish().map(|()| spec)
}

fn take_kind(object: &mut Object, address: &str) -> Result<CheckKind> {
    for field in ["DockerContainerID", "Script", "UDP", "H2PING", "OSService"] {
        if object.contains(&field.to_ascii_lowercase()) {
            return Err(format!(
                "{field}: unsupported kind of check: use HTTP, TCP, GRPC, TTL, AliasService or Args"
            ));
        }
    }
    let interval = object.take_duration("interval")?;
    let timeout = object.take_duration("timeout")?.unwrap_or(TIMEOUT_DEFAULT);
    let fall = object.take("failuresbeforecritical")?;
    let rise = object.take("successbeforepassing")?;
    let warn_after = object.take("failuresbeforewarning")?;
    let node = object.take_text("aliasnode")?;
    let service_id = object.take_text("aliasservice")?;
    let is_alias = node.is_some() || service_id.is_some();
    match (take_probe(object, address)?, interval, object.take_duration("ttl")?) {
        (None, None, None) if is_alias => Ok(CheckKind::Alias { node, service_id }),
        _ if is_alias => Err("an alias check can have neither a TTL nor an Interval".into()),
        (None, None, Some(ttl)) => Ok(CheckKind::Ttl(ttl)),
        (Some(probe), Some(interval), None) => {
            let check = HealthCheck::new(probe, interval.max(INTERVAL_MIN), timeout);
            Ok(CheckKind::Probe(HealthCheck {
                fall: fall.unwrap_or(check.fall),
                rise: rise.unwrap_or(check.rise),
                warn_after,
                ..check
            }))
        }
        _ => Err("expected either TTL, or Interval together with HTTP, TCP or GRPC".into()),
    }
}

fn take_probe(object: &mut Object, address: &str) -> Result<Option<Probe>> {
    let mut probes = Vec::new();
    if let Some(url) = object.take_text("http")? {
        probes.push(take_http_probe(object, &url, address)?);
    }
    if let Some(target) = object.take_text("tcp")? {
        let address = parse_socket_address("TCP", &target, address)?;
        probes.push(match take_tls(object, "tcpusetls")? {
            Some(tls) => Probe::Tls { address, tls },
            None => Probe::Tcp { address },
        });
    }
    if let Some(target) = object.take_text("grpc")? {
        let (target, service) = target.split_once('/').unwrap_or((&target, ""));
        probes.push(Probe::Grpc {
            address: parse_socket_address("GRPC", target, address)?,
            service: service.into(),
            tls: take_tls(object, "grpcusetls")?,
        });
    }
    // As in Consul, these mean nothing for other kinds of checks.
    static LOG: Throttle = Throttle::new(Duration::from_secs(10));
    if let Some(field) = ["header", "shell"]
        .into_iter()
        .find(|field| object.contains(field) && LOG.allow())
    {
        tracing::warn!(target: "roster::agent::consul", field, "ignoring a field that this kind of check doesn't use");
    }
    object.discard(&["method", "header", "shell", "tlsskipverify"]);
    if object.contains("grpcusetls") {
        return Err("GRPCUseTLS: needs GRPC".into());
    }
    if object.contains("tcpusetls") {
        return Err("TCPUseTLS: needs TCP".into());
    }
    let command: Vec<String> = object.take("args")?.or(object.take("scriptargs")?).unwrap_or_default();
    if command.join(" ").len() > SCRIPT_MAX_BYTES {
        return Err(format!("Args: exceeds {SCRIPT_MAX_BYTES} bytes"));
    }
    if let Some((program, arguments)) = command.split_first() {
        probes.push(Probe::Script {
            program: program.clone(),
            arguments: arguments.into(),
        });
    }
    if probes.len() > 1 {
        return Err("only one of HTTP, TCP, GRPC and Args is allowed".into());
    }
    Ok(probes.pop())
}

fn take_tls(object: &mut Object, flag: &str) -> Result<Option<ProbeTls>> {
    if !object.take_flag(flag)? {
        return Ok(None);
    }
    let server_name = object.take_text("tlsservername")?;
    server_name.as_deref().map_or(Ok(()), validate_server_name)?;
    let skip_verify = object.take_flag("tlsskipverify")?;
    Ok(Some(ProbeTls {
        skip_verify,
        server_name,
    }))
}

fn take_http_probe(object: &mut Object, url: &str, address: &str) -> Result<Probe> {
    const INVALID_URL: &str = "HTTP: expected http[s]://[USER:PASSWORD@]HOST[:PORT]/PATH";
    let mut spec: ProbeSpec = url.parse().map_err(|_| INVALID_URL)?;
    let options = spec.http_options().ok_or(INVALID_URL)?;
    if let Some(json) = object.take::<Json>("header")? {
        // serde's message would quote the value, which may be a secret.
        let headers: BTreeMap<String, Vec<String>> =
            serde_json::from_value(json).map_err(|_| "Header: expected a list of strings for each name")?;
        for (name, values) in headers {
            for value in values {
                options.headers.push((name.clone(), value));
                // Stop at the limit, because each value has a copy of the name.
                options.validate()?;
            }
        }
    }
    options.method = object.take_text("method")?.map(|method| method.to_ascii_uppercase());
    options.body = object.take("body")?.unwrap_or_default();
    options.disable_redirects = object.take_flag("disableredirects")?;
    options.tls_skip_verify = object.take_flag("tlsskipverify")?;
    options.tls_server_name = object.take_text("tlsservername")?;
    options.validate()?;
    Ok(spec.resolve(address, &[]).ok_or(INVALID_URL)?)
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
