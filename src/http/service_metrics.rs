//! Gives Prometheus the health of each service. `/metrics` needs no token, and so names no service.

use std::{collections::BTreeMap, fmt::Write as _};

use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use http::header::CONTENT_TYPE;

use super::{call::Call, error::Result, grpc, params};
use crate::{model::limits::PAGE_SIZE_MAX, wire::v1};

const MEDIA_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
/// The name and the help of each gauge.
const GAUGES: [(&str, &str); 3] = [
    ("roster_service_instances", "The instances of the service."),
    ("roster_service_serving_instances", "The instances that get calls."),
    (
        "roster_service_recent_failures",
        "The instances that have failed or expired in the last hour.",
    ),
];
/// The estimated size of a service's samples.
const SERVICE_BYTES: usize = 256;

/// The value of each gauge, by namespace and service.
type Samples = BTreeMap<(String, String), [Option<i32>; 3]>;

pub(super) async fn get(call: Call) -> Result<Response> {
    let mut request = v1::ListServicesRequest {
        namespace: call.query.text(params::NAMESPACE),
        all_namespaces: call.query.flag(params::ALL_NAMESPACES)?,
        read: call.read_options()?,
        page_size: PAGE_SIZE_MAX.try_into().unwrap_or_default(),
        page_token: String::new(),
        only_readable: true,
    };
    let mut lost_request = v1::ListLostServicesRequest {
        namespace: request.namespace.clone(),
        all_namespaces: request.all_namespaces,
        read: request.read,
        page_size: request.page_size,
        page_token: String::new(),
        only_readable: true,
    };
    let (mut samples, mut charges) = (Samples::new(), Vec::new());
    loop {
        let page: v1::ListLostServicesResponse =
            grpc::call(&call.api, "History/ListLostServices", &lost_request).await?;
        charges.push(call.api.connection().charge(page.services.len() * SERVICE_BYTES));
        samples.extend((page.services.into_iter()).map(|it| ((it.namespace, it.service), [Some(0), Some(0), None])));
        lost_request.page_token = page.next_page_token;
        if lost_request.page_token.is_empty() {
            break;
        }
    }
    loop {
        let page: v1::ListServicesResponse = grpc::call(&call.api, call.action.rpc, &request).await?;
        charges.push(call.api.connection().charge(page.services.len() * SERVICE_BYTES));
        for it in page.services {
            let values = [
                Some(it.starting + it.up + it.draining + it.down),
                it.serving,
                Some(it.failures),
            ];
            samples.insert((it.namespace, it.service), values);
        }
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    let text = grpc::convert(samples.len() * SERVICE_BYTES, move || render(&samples)).await?;
    let body = call.api.connection().charge_bytes(Bytes::from(text));
    Ok(([(CONTENT_TYPE, MEDIA_TYPE)], body).into_response())
}

/// Names of namespaces and services have no character that a label would have to escape.
fn render(samples: &Samples) -> String {
    let mut text = String::new();
    for (index, (name, help)) in GAUGES.into_iter().enumerate() {
        writeln!(text, "# HELP {name} {help}\n# TYPE {name} gauge").ok();
        for ((namespace, service), values) in samples {
            if let Some(value) = values[index] {
                writeln!(
                    text,
                    "{name}{{namespace=\"{namespace}\",service=\"{service}\"}} {value}"
                )
                .ok();
            }
        }
    }
    text
}
