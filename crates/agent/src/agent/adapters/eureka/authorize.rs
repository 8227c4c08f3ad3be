//! The token of a Eureka client, and the grants that its requests need.

use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use http::request::Parts;

use super::{
    instance_info::{InstanceInfo, SECURE_VIP, VIP},
    record,
};
use crate::{
    agent::{
        backend::Access,
        config::Config,
        consul_model::service_name,
        error::Result,
        shared::{context::Context, http_server::authorization},
    },
    model::Role,
    throttle::Throttle,
    wire::text::truncate,
};

/// Returns the password of basic authentication, or else a bearer token.
pub(super) fn password(head: &Parts) -> Option<String> {
    let Some(encoded) = authorization(head, "basic") else {
        return authorization(head, "bearer").map(String::from);
    };
    let credentials = BASE64_STANDARD.decode(encoded).unwrap_or_default();
    let credentials = String::from_utf8_lossy(&credentials);
    Some(credentials.split_once(':').unwrap_or_default().1.into())
}

/// Checks the part of a URL after `/eureka`. Other reads leave out the instances that the caller may not read.
pub(super) fn check_request(context: &Context, access: &Access, role: Role, path: &[&str]) -> Result<()> {
    let namespace = &context.config.namespace;
    let app = match (role, path) {
        // All clients share these responses and their hash code.
        (Role::Read, ["apps"] | ["apps", "delta"]) => return access.require_namespace(role, namespace),
        (_, ["apps", app, ..]) => app.to_uppercase().to_ascii_lowercase(),
        _ => return Ok(()),
    };
    let service = service_name(&app);
    let result = access.require_service(role, namespace, &service);
    if result.is_err() && role == Role::Read {
        // Another protocol may have registered the service with capitals.
        let snapshot = context.backend.snapshot()?;
        let mut spellings = snapshot.services_ignoring_case(namespace.as_str(), &service);
        if spellings.any(|key| access.allows_service(role, &key.0, key.1.as_str())) {
            return Ok(());
        }
    }
    result
}

/// Tells the operator about a VIP that readers won't see. Another agent may allow it, so the registration succeeds.
pub(super) fn log_hidden_vip(config: &Config, info: &InstanceInfo) {
    static LOG: Throttle = Throttle::with_burst(Duration::from_secs(10), 20);
    let key = record::key(&config.namespace, &info.name);
    let lists = [VIP, SECURE_VIP].into_iter().filter_map(|field| info.texts.get(field));
    let mut vips = lists.flat_map(|list| list.split(',')).filter(|vip| !vip.is_empty());
    if let Some(vip) = vips.find(|vip| !config.policy.allows_vip(vip, &key))
        && LOG.allow()
    {
        tracing::warn!(
            target: "roster::agent::eureka",
            %key,
            vip = ?truncate(vip),
            "not serving a VIP that differs from its service's name: allow it with --eureka-vip VIP=PATTERN"
        );
    }
}
