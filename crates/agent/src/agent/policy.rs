//! The agent's own rules of access, which apply where no token does.

use crate::model::{InstanceKey, Namespace, Role, ServiceName, ServicePattern};

#[derive(Debug)]
pub(super) struct Policy {
    /// What a caller without a token may do.
    pub(super) anonymous: Option<Role>,
    /// The services that DNS shows.
    pub(super) dns: Vec<ServicePattern>,
    /// Eureka's VIPs, each with services that may claim it.
    vips: Vec<(String, ServicePattern)>,
}

impl Policy {
    pub(super) fn parse(anonymous: &str, dns: &[String], vips: &[String]) -> Result<Self, String> {
        let anonymous = match anonymous.trim().to_ascii_lowercase().as_str() {
            "write" => Some(Role::Write),
            "read" => Some(Role::Read),
            "none" => None,
            _ => return Err(format!("--anonymous: expected write, read or none, not {anonymous:?}")),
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
        let dns = match dns {
            [] => vec![ServicePattern::All],
            _ => dns
                .iter()
                .map(|text| pattern("dns-allow", text))
                .collect::<Result<_, _>>()?,
        };
        let vips = vips.iter().map(vip).collect::<Result<_, _>>()?;
        Ok(Self { anonymous, dns, vips })
    }

    /// Returns true unless callers without a token may write.
    pub(super) fn is_closed(&self) -> bool {
        self.anonymous < Some(Role::Write)
    }

    pub(super) fn shows_in_dns(&self, namespace: &Namespace, service: &ServiceName) -> bool {
        self.dns.iter().any(|it| it.covers_service(Some(namespace), service))
    }

    /// Returns true if the instance may be served under a VIP. Eureka's clients ignore a VIP's case.
    pub(super) fn allows_vip(&self, vip: &str, key: &InstanceKey) -> bool {
        let allows = |(own, services): &(String, ServicePattern)| {
            own.eq_ignore_ascii_case(vip) && services.covers_service(Some(&key.namespace), &key.service)
        };
        (!self.is_closed() && self.vips.is_empty())
            || vip.eq_ignore_ascii_case(key.service.as_str())
            || self.vips.iter().any(allows)
    }
}
