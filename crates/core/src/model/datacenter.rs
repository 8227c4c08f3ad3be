//! The names of datacenters, and the rule by which nodes and agents fail over between them
//! (docs/design/other-registries.md).

use std::{fmt, time::Duration};

use roster_api::datacenter::ANY;

use super::{Pattern, Scope, Selector, ServicePattern, Text};

pub const REMOTES_MAX: usize = 8;
/// Failover prefers a mirror that is younger than this.
pub const CURRENT_MAX_AGE: Duration = Duration::from_secs(10);
const NAME_MAX_BYTES: usize = 63;
/// These labels have other meanings in DNS names.
const RESERVED_NAMES: [&str; 5] = [ANY, "addr", "node", "service", "svc"];

/// A lower-case DNS label.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DatacenterName(Text);

impl DatacenterName {
    /// Parses a name, ignoring its case.
    pub fn parse(text: &str) -> Result<Self, String> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        if !(1..=NAME_MAX_BYTES).contains(&text.len()) || !text.chars().all(is_allowed) {
            return Err(format!("must have 1 to {NAME_MAX_BYTES} letters, digits, '-' or '_'"));
        }
        let name = text.to_ascii_lowercase();
        if RESERVED_NAMES.contains(&name.as_str()) {
            return Err(format!("must not be one of {}", RESERVED_NAMES.join(", ")));
        }
        Ok(Self(name.into()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Default for DatacenterName {
    fn default() -> Self {
        Self("dc1".into())
    }
}

impl fmt::Display for DatacenterName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The datacenter that a read asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Datacenter {
    Named(DatacenterName),
    Any,
}

impl Datacenter {
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.eq_ignore_ascii_case(ANY) {
            return Ok(Self::Any);
        }
        DatacenterName::parse(text).map(Self::Named)
    }

    pub fn as_str(&self) -> &str {
        match self {
            Self::Named(name) => name.as_str(),
            Self::Any => ANY,
        }
    }
}

/// The state of a copy of a remote datacenter. The better states sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Usability {
    Current,
    Stale,
    /// There is no copy yet, but there may be one soon.
    Awaited,
    Unusable,
}

impl Usability {
    /// `age` is `None` without a copy, for which the process has been waiting for `uptime`.
    pub fn of(age: Option<Duration>, max_age: Duration, uptime: Duration) -> Self {
        match age {
            _ if age.unwrap_or(uptime) > max_age => Self::Unusable,
            Some(age) if age < CURRENT_MAX_AGE => Self::Current,
            Some(_) => Self::Stale,
            None => Self::Awaited,
        }
    }

    pub fn is_served(self) -> bool {
        self <= Self::Stale
    }
}

/// The choice of `any` if no local instance serves.
#[derive(Debug, PartialEq, Eq)]
pub enum Failover<T> {
    To(T),
    /// Nothing serves anywhere, so the local result stands.
    Nowhere,
    /// Nothing is known to serve, but this remote hasn't been read yet.
    Awaiting(T),
}

/// Chooses among the remotes that import a service, which must be in their configured order.
pub fn fail_over<T>(remotes: impl IntoIterator<Item = (Usability, T)>, serves: impl Fn(&T) -> bool) -> Failover<T> {
    let candidates = remotes
        .into_iter()
        .filter(|(usability, remote)| !usability.is_served() || serves(remote));
    match candidates.min_by_key(|(usability, _)| *usability) {
        Some((Usability::Current | Usability::Stale, remote)) => Failover::To(remote),
        Some((Usability::Awaited, remote)) => Failover::Awaiting(remote),
        Some((Usability::Unusable, _)) | None => Failover::Nowhere,
    }
}

impl ServicePattern {
    /// Returns the selector for all instances of the matching services.
    pub fn selector(&self) -> Selector {
        let Self::Within(namespace, services) = self else {
            return Selector::new(None, Scope::All);
        };
        let scope = match services {
            Pattern::Exact(name) => Scope::Services(name.parse().into_iter().collect()),
            Pattern::Prefix(prefix) if prefix.is_empty() => Scope::All,
            Pattern::Prefix(prefix) => Scope::Prefix(prefix.clone()),
        };
        Selector::new(Some(namespace.clone()), scope)
    }

    /// Returns true if the pattern matches every service that the selector can select.
    pub fn covers_selector(&self, selector: &Selector) -> bool {
        let namespace = selector.namespace.as_ref();
        match &selector.scope {
            Scope::Services(names) => names.iter().all(|name| self.covers_service(namespace, name)),
            Scope::Prefix(prefix) => self.covers_prefix(namespace, prefix),
            Scope::All => self.covers_prefix(namespace, ""),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Usability::*, *};

    #[test]
    fn failover_prefers_current_copies_and_then_the_configured_order() {
        let choose = |states: &[Usability]| fail_over(states.iter().copied().zip(0..), |index| *index > 0);
        assert_eq!(choose(&[Current, Stale, Current, Current]), Failover::To(2));
        assert_eq!(choose(&[Awaited, Unusable, Stale]), Failover::To(2));
        assert_eq!(choose(&[Current, Awaited]), Failover::Awaiting(1));
        assert_eq!(choose(&[Current, Unusable]), Failover::Nowhere);
    }
}
