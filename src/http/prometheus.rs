//! Lists instances in the format of Prometheus' HTTP service discovery.

use std::collections::BTreeMap;

use axum::response::Response;
use prost::Message as _;
use roster_client::host_port;
use serde::Serialize;

use super::{
    call::Call,
    error::{Error, Result},
    grpc,
    json::{json_response, to_json_line},
    params,
};
use crate::{model::limits::PAGE_SIZE_MAX, wire::v1};

const DEFAULT_PORT_NAME: &str = "metrics";
const LABEL_PREFIX: &str = "__meta_roster_";
/// The maximum size of a response. Prometheus doesn't support pagination, so the whole list is built in memory.
const RESPONSE_MAX_BYTES: usize = 32 << 20;

const PORT_NAME_MAX_BYTES: usize = 64;

#[derive(Serialize)]
struct TargetGroup {
    targets: [String; 1],
    labels: BTreeMap<String, String>,
}

pub(super) async fn targets(call: Call) -> Result<Response> {
    let mut request = v1::ListRequest {
        selector: call.selector()?,
        read: call.read_options()?,
        page_size: PAGE_SIZE_MAX.try_into().unwrap_or_default(),
        page_token: String::new(),
    };
    let port_name = call.query.parse_one(params::PORT, parse_port_name)?;
    let (mut groups, mut bytes, mut charges) = (Vec::new(), 0, Vec::new());
    loop {
        let encoded = grpc::call_encoded(&call.api, call.action.rpc, request.encode_to_vec().into()).await?;
        let port_name = port_name.clone();
        let conversion = grpc::convert(encoded.len(), move || {
            let page = v1::ListResponse::decode(encoded).expect("the node's own response is valid");
            let groups = page
                .instances
                .into_iter()
                .filter_map(|instance| target_group(instance, port_name.as_deref()));
            (
                groups.map(|group| to_json_line(&group)).collect::<Vec<_>>(),
                page.next_page_token,
            )
        });
        let (page, next_page_token) = conversion.await?;
        let page_bytes = page.iter().map(Vec::len).sum();
        charges.push(call.api.connection().charge(page_bytes));
        bytes += page_bytes;
        if bytes > RESPONSE_MAX_BYTES {
            let description = format!(
                "selects more than {} MiB of targets; use several jobs",
                RESPONSE_MAX_BYTES >> 20
            );
            return Err(Error::invalid("query", description));
        }
        groups.extend(page);
        if next_page_token.is_empty() {
            let json = [b"[", groups.join(&b',').as_slice(), b"]\n"].concat();
            return Ok(json_response(json));
        }
        request.page_token = next_page_token;
    }
}

fn parse_port_name(text: &str) -> Result<String, String> {
    if text.len() > PORT_NAME_MAX_BYTES || text.contains(char::is_control) {
        return Err(format!(
            "must be at most {PORT_NAME_MAX_BYTES} bytes, without control characters"
        ));
    }
    Ok(text.into())
}

/// Returns the scrape target and labels for an instance, or `None` if the instance has no matching port.
fn target_group(instance: v1::Instance, port_name: Option<&str>) -> Option<TargetGroup> {
    let named = |name: &str| instance.ports.iter().find(|port| port.name == name);
    let port = port_name.map_or_else(|| named(DEFAULT_PORT_NAME).or(instance.ports.first()), named)?;
    let host = if port.address.is_empty() {
        &instance.address
    } else {
        &port.address
    };
    let targets = [host_port(host, port.number)];
    let status = instance.status().as_str_name().to_owned();
    let key = instance.key?;
    let fields = [
        ("namespace", key.namespace),
        ("service", key.service),
        ("id", key.id),
        ("status", status),
        ("zone", instance.zone),
        ("region", instance.region),
        ("version", instance.version),
        // With a comma on each side, the pattern `.*,TAG,.*` matches a tag in any position.
        ("tags", format!(",{},", instance.tags.join(","))),
    ];
    let fields = fields
        .into_iter()
        .map(|(name, value)| (format!("{LABEL_PREFIX}{name}"), value));
    Some(TargetGroup {
        targets,
        labels: fields.chain(metadata_labels(&instance.metadata)).collect(),
    })
}

/// Returns the labels for metadata. Label names allow few characters, so several keys can have the same one. The last
/// of those keys gets that label, and each of them also gets a label with its escaped name.
fn metadata_labels(metadata: &BTreeMap<String, String>) -> Vec<(String, String)> {
    let mut entries_by_name: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for (key, value) in metadata {
        let name = key.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        entries_by_name.entry(name).or_default().push((key, value));
    }
    let mut labels = Vec::new();
    for (name, entries) in entries_by_name {
        if let Some(&(_, value)) = entries.last() {
            labels.push((format!("{LABEL_PREFIX}metadata_{name}"), value.clone()));
        }
        if entries.len() > 1 {
            labels.extend(
                entries
                    .into_iter()
                    .map(|(key, value)| (escaped_label(key), value.clone())),
            );
        }
    }
    labels
}

/// Returns a label name that no other key has, with the escapes of Prometheus' `values` scheme.
fn escaped_label(key: &str) -> String {
    let escape = |c: char| match c {
        '_' => "__".to_owned(),
        c if c.is_ascii_alphanumeric() => c.to_string(),
        c => format!("_{:x}_", u32::from(c)),
    };
    format!(
        "{LABEL_PREFIX}escaped_metadata_{}",
        String::from_iter(key.chars().map(escape))
    )
}
