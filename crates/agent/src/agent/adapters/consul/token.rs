//! The token of a Consul client, and what it may do with services.

use http::{Method, request::Parts};
use roster_api::input::text_file::trim_secret;
use serde_json::{Value as Json, json};

use super::params::Params;
use crate::{
    agent::{
        anonymous::Level,
        backend,
        config::Config,
        consul_model::{Entry, service_name},
        error::Result,
        shared::{context::Context, http_server::authorization},
    },
    model::{Namespace, Role, Token},
};

/// The routes for which Consul checks no ACL, and ignores any token.
const PUBLIC_PATHS: [&str; 3] = ["/v1/status/leader", "/v1/status/peers", "/v1/catalog/datacenters"];
/// Spring's health indicator also sends no token here. Consul answers it with the services that anybody may read.
const SERVICES_PATH: &str = "/v1/catalog/services";

/// Returns true if a request is served as that of an anonymous caller, even if such a caller may do nothing.
pub(super) fn is_public(config: &Config, head: &Parts, secret: Option<&str>) -> bool {
    let path = head.uri.path();
    head.method == Method::GET
        && (PUBLIC_PATHS.contains(&path) || (path == SERVICES_PATH && is_shut_out(config, secret)))
}

fn is_shut_out(config: &Config, secret: Option<&str>) -> bool {
    config.policy.anonymous.level() == Level::Known(None) && secret.is_none()
}

/// Returns Consul's answer to the lists that Spring's actuator reads without a token, if such a caller may do nothing.
pub(super) fn empty_list(config: &Config, head: &Parts, params: &Params, secret: Option<&str>) -> Option<Json> {
    match head.uri.path() {
        _ if head.method != Method::GET || params.has("index") || !is_shut_out(config, secret) => None,
        "/v1/agent/services" => Some(json!({})),
        path => (path == "/v1/catalog/nodes" || path.starts_with("/v1/health/checks/")).then(|| json!([])),
    }
}

pub(super) fn is_from_roster(secret: &str) -> bool {
    secret.starts_with(Token::SECRET_PREFIX)
}

/// Returns the request's token. One with Roster's prefix comes first, because programs keep sending their Consul tokens.
pub(super) fn presented<'a>(head: &'a Parts, params: &'a Params) -> Option<&'a str> {
    let header = head.headers.get("x-consul-token");
    let tokens = [
        params.first("token"),
        header.and_then(|value| str::from_utf8(value.as_bytes()).ok()),
        authorization(head, "bearer"),
    ];
    let tokens = tokens.into_iter().flatten().map(trim_secret);
    tokens
        .filter(|token| !token.is_empty())
        .min_by_key(|token| !is_from_roster(token))
}

pub(super) async fn log_in(context: &Context, secret: Option<&str>) -> Result<backend::Access> {
    let (backend, policy) = (&context.backend, &context.config.policy);
    match secret {
        Some(secret) if is_from_roster(secret) => backend.log_in_with_token(policy, secret).await,
        Some(secret) => backend.log_in(policy, secret).await,
        None => Ok(backend::Access::anonymous(policy)),
    }
}

/// The caller's access, in terms of Consul's names for services.
#[derive(Clone)]
pub(super) struct Access {
    pub(super) namespace: Namespace,
    pub(super) caller: backend::Access,
}

impl Access {
    pub(super) fn token_name(&self) -> Option<&str> {
        self.caller.token_name()
    }

    /// Returns true if the caller has `role` on the service with this name in Consul.
    pub(super) fn allows(&self, role: Role, service: &str) -> bool {
        self.caller
            .allows_service(role, &self.namespace, &service_name(service))
    }

    pub(super) fn may_read(&self, entry: Entry<'_>) -> bool {
        self.caller.allows_instance(Role::Read, entry.instance.key())
    }

    pub(super) fn require(&self, role: Role, service: &str) -> Result<()> {
        self.caller
            .require_service(role, &self.namespace, &service_name(service))
    }

    /// Checks a write that affects all services of a host, including later ones.
    pub(super) fn require_write_on_all(&self) -> Result<()> {
        self.caller.require_namespace(Role::Write, &self.namespace)
    }
}
