//! The token of a Consul client, and what it may do with services.

use http::{header, request::Parts};

use super::params::Params;
use crate::{
    agent::{
        backend::caller_grants::ServiceGrants,
        consul_model::service_name,
        error::{Error, Result},
        shared::context::Context,
    },
    model::{Namespace, Role, ServiceName, ServicePattern, Token},
    wire::text::truncate,
};

/// Returns the request's Roster token. Any other token is ignored, because programs keep sending their Consul tokens.
pub(super) fn presented(head: &Parts, params: &Params) -> Option<String> {
    let header = |name: &str| Some(String::from_utf8_lossy(head.headers.get(name)?.as_bytes()));
    let consul_header = header("x-consul-token");
    let authorization = header(header::AUTHORIZATION.as_str()).unwrap_or_default();
    let bearer = authorization
        .split_once(' ')
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
    let tokens = [
        params.first("token"),
        consul_header.as_deref(),
        bearer.map(|(_, token)| token),
    ];
    let mut tokens = tokens
        .into_iter()
        .flatten()
        .map(|token| token.trim_start_matches('\u{feff}').trim());
    tokens
        .find(|token| token.starts_with(Token::SECRET_PREFIX))
        .map(String::from)
}

/// The permissions of a request. They apply in addition to those of the agent, which writes with its own token.
#[derive(Clone)]
pub(super) struct Access {
    namespace: Namespace,
    /// The caller's secret and its grants, if it has presented a token.
    token: Option<(String, ServiceGrants)>,
}

impl Access {
    pub(super) async fn new(context: &Context, secret: Option<String>) -> Result<Self> {
        let mut token = None;
        if let Some(secret) = secret {
            let grants = Box::pin(context.backend.caller_grants(&secret)).await?;
            token = Some((secret, grants));
        }
        Ok(Self {
            namespace: context.config.namespace.clone(),
            token,
        })
    }

    /// Looks the token up again, because it may have been revoked during a blocking query.
    pub(super) async fn refresh(self, context: &Context) -> Result<Self> {
        Self::new(context, self.token.map(|(secret, _)| secret)).await
    }

    /// Returns the name that a generated secret contains.
    pub(super) fn token_name(&self) -> Option<&str> {
        let (secret, _) = self.token.as_ref()?;
        Some(secret.strip_prefix(Token::SECRET_PREFIX)?.rsplit_once('_')?.0)
    }

    fn has_grant(&self, role: Role, covers: impl Fn(&ServicePattern) -> bool) -> bool {
        let Some((_, grants)) = &self.token else { return true };
        grants
            .iter()
            .any(|(granted, pattern)| *granted >= role && covers(pattern))
    }

    /// Returns true if the caller has `role` on the service with this name in Consul.
    pub(super) fn allows(&self, role: Role, service: &str) -> bool {
        if self.token.is_none() {
            return true;
        }
        let Ok(service) = ServiceName::parse(&service_name(service)) else {
            return false;
        };
        self.has_grant(role, |pattern| pattern.covers_service(Some(&self.namespace), &service))
    }

    pub(super) fn require(&self, role: Role, service: &str) -> Result<()> {
        if self.allows(role, service) {
            Ok(())
        } else {
            Err(self.denial(role, service))
        }
    }

    /// Checks a write that affects all services of a host, including later ones.
    pub(super) fn require_write_on_all(&self) -> Result<()> {
        let is_allowed = self.has_grant(Role::Write, |pattern| pattern.covers_prefix(Some(&self.namespace), ""));
        if is_allowed {
            Ok(())
        } else {
            Err(self.denial(Role::Write, "*"))
        }
    }

    fn denial(&self, role: Role, service: &str) -> Error {
        let (namespace, service) = (&self.namespace, truncate(service));
        Error::Forbidden(format!(
            "Permission denied: the token may not {role} {namespace}/{service}"
        ))
    }
}
