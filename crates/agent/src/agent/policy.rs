//! The agent's own rules of access, which apply where no token does.

use super::{consul_model::service_name, import::Import};
use crate::model::{InstanceKey, Namespace, Role, ServiceName, ServicePattern};

#[derive(Debug)]
pub(super) struct Policy {
    /// The role of a caller without a token.
    pub(super) anonymous: Option<Role>,
    /// True if every protocol's password is a token. Otherwise only Consul's tokens with Roster's prefix count.
    pub(super) checks_passwords: bool,
    /// The services that DNS shows. All, if it is empty.
    dns: Vec<Import>,
    /// Eureka's VIPs, each with services that may claim it.
    vips: Vec<(String, ServicePattern)>,
}

/// The policy of an agent that has none of these settings.
pub(super) static OPEN: Policy = Policy {
    anonymous: Some(Role::Write),
    checks_passwords: false,
    dns: Vec::new(),
    vips: Vec::new(),
};

impl Policy {
    pub(super) fn parse(anonymous: Option<&str>, dns: &[String], vips: &[String]) -> Result<Self, String> {
        let role = match anonymous.map(|text| text.trim().to_ascii_lowercase()).as_deref() {
            None | Some("write") => Some(Role::Write),
            Some("read") => Some(Role::Read),
            Some("none") => None,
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
            anonymous: role,
            checks_passwords: anonymous.is_some(),
            dns: dns.collect::<Result<_, _>>()?,
            vips: vips.iter().map(vip).collect::<Result<_, _>>()?,
        })
    }

    /// Returns true unless callers without a token may write.
    pub(super) fn is_closed(&self) -> bool {
        self.anonymous < Some(Role::Write)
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
