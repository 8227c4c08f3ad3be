//! The agent's own rules of access, which apply where no token does.

use std::sync::LazyLock;

use super::{
    anonymous::{Anonymous, Level},
    consul_model::service_name,
    error::Error,
    import::Import,
};
use crate::model::{InstanceKey, Namespace, Role, ServiceName, ServicePattern};

#[derive(Debug)]
pub(super) struct Policy {
    pub(super) anonymous: Anonymous,
    /// True unless `--anonymous` or `--client-tls` has fixed the role of callers without a token.
    pub(super) follows_cluster: bool,
    /// The services that DNS shows. If it is empty, DNS shows what callers without a token may read.
    dns: Vec<Import>,
    /// Eureka's VIPs, each with services that may claim it.
    vips: Vec<(String, ServicePattern)>,
}

/// The policy of an agent that has none of these settings, in an open cluster.
pub(super) static OPEN: LazyLock<Policy> = LazyLock::new(|| Policy {
    anonymous: Anonymous::new(Level::OPEN),
    follows_cluster: true,
    dns: Vec::new(),
    vips: Vec::new(),
});

impl Policy {
    pub(super) fn parse(anonymous: Option<&str>, dns: &[String], vips: &[String]) -> Result<Self, String> {
        let level = match anonymous.map(|text| text.trim().to_ascii_lowercase()).as_deref() {
            None => Level::Unknown,
            Some("write") => Level::OPEN,
            Some("read") => Level::Known(Some(Role::Read)),
            Some("none") => Level::Known(None),
            Some(other) => return Err(format!("--anonymous: expected write, read or none, not {other:?}")),
        };
        let pattern = |flag: &str, text: &str| {
            ServicePattern::parse(text.trim()).map_err(|error| format!("--{flag}: the pattern {text:?} {error}"))
        };
        let vip = |entry: &String| match entry.split_once('=') {
            Some((vip, services)) if !vip.trim().is_empty() => {
                Ok((vip.trim().into(), pattern("eureka-vip", services)?))
            }
            _ => Err(format!("--eureka-vip: invalid entry {entry:?}: expected VIP=PATTERN")),
        };
        let dns = dns.iter().map(|text| pattern("dns-allow", text).map(Import));
        Ok(Self {
            anonymous: Anonymous::new(level),
            follows_cluster: anonymous.is_none(),
            dns: dns.collect::<Result<_, _>>()?,
            vips: vips.iter().map(vip).collect::<Result<_, _>>()?,
        })
    }

    /// Returns true unless callers without a token may write.
    pub(super) fn is_closed(&self) -> bool {
        self.anonymous.level().is_closed()
    }

    /// Returns true if callers without a token may do nothing now.
    pub(super) fn requires_token(&self) -> bool {
        self.anonymous.level().role().is_none()
    }

    /// Returns true if the settings lock out callers without a token, whatever the cluster gives them.
    pub(super) fn always_requires_token(&self) -> bool {
        !self.follows_cluster && self.requires_token()
    }

    /// Returns true if every protocol's password is a token. Otherwise only Consul's tokens with Roster's prefix count.
    pub(super) fn checks_passwords(&self) -> bool {
        !self.follows_cluster || self.is_closed()
    }

    /// Fails if DNS may show nothing at all.
    pub(super) fn admit_dns(&self) -> Result<(), Error> {
        match self.anonymous.level() {
            level if level.role().is_some() || !self.dns.is_empty() => Ok(()),
            Level::Known(_) => Err(Error::Forbidden(
                "DNS has no tokens, and the cluster requires one: name the services that DNS may show with \
                 --dns-allow PATTERN"
                    .into(),
            )),
            level => Err(Error::without_token(level)),
        }
    }

    pub(super) fn shows_in_dns(&self, namespace: &Namespace, service: &ServiceName) -> bool {
        self.dns.is_empty() || self.dns.iter().any(|it| it.0.covers_service(Some(namespace), service))
    }

    pub(super) fn shows_any_spelling_in_dns(&self, namespace: &str, service: &str) -> bool {
        self.dns.is_empty() || self.dns.iter().any(|it| it.has_ignoring_case(namespace, service))
    }

    pub(super) fn restricts_vips(&self) -> bool {
        self.is_closed() || !self.vips.is_empty()
    }

    /// Returns true if the instance may be served under a VIP. Eureka's clients ignore a VIP's case.
    pub(super) fn allows_vip(&self, vip: &str, key: &InstanceKey) -> bool {
        let allows = |(own, services): &(String, ServicePattern)| {
            own.eq_ignore_ascii_case(vip) && services.covers_service(Some(&key.namespace), &key.service)
        };
        !self.restricts_vips()
            || service_name(&vip.to_ascii_lowercase()).eq_ignore_ascii_case(key.service.as_str())
            || self.vips.iter().any(allows)
    }
}
