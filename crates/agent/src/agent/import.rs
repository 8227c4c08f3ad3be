//! The services that a view holds. A request for any other service fails, because it would seem to have no instances.

use super::error::{Error, Result};
use crate::model::{InstanceKey, Namespace, Pattern, Scope, Selector, ServicePattern};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Import(pub(super) ServicePattern);

impl Import {
    pub(super) const ALL: Self = Self(ServicePattern::All);

    /// Returns the services that both import. Two patterns are either nested or disjoint.
    pub(super) fn intersection(&self, other: &Self) -> Option<Self> {
        let mut orders = [(self, other), (other, self)].into_iter();
        let (_, inner) = orders.find(|(outer, inner)| outer.0.covers_selector(&inner.0.selector()))?;
        Some(inner.clone())
    }

    /// Returns true if some spelling of the service is imported.
    pub(super) fn has_ignoring_case(&self, namespace: &str, service: &str) -> bool {
        let ServicePattern::Within(own, services) = &self.0 else {
            return true;
        };
        own.as_str().eq_ignore_ascii_case(namespace)
            && match services {
                Pattern::Exact(name) => service.eq_ignore_ascii_case(name),
                Pattern::Prefix(prefix) => service
                    .get(..prefix.len())
                    .is_some_and(|it| it.eq_ignore_ascii_case(prefix)),
            }
    }

    pub(super) fn overlaps_namespace(&self, namespace: &Namespace) -> bool {
        !matches!(&self.0, ServicePattern::Within(own, _) if own != namespace)
    }

    pub(super) fn require(&self, is_imported: bool) -> Result<()> {
        if is_imported {
            return Ok(());
        }
        Err(Error::NotImported(format!(
            "the agent's --import only covers {}; a request that names no namespace uses --namespace",
            self.0
        )))
    }

    pub(super) fn require_instance(&self, key: &InstanceKey) -> Result<()> {
        self.require(self.0.covers_service(Some(&key.namespace), &key.service))
    }

    /// Fails if there are selectors, and none of them can select an imported service.
    pub(super) fn require_overlap(&self, selectors: impl Iterator<Item = Selector>) -> Result<()> {
        let mut selectors = selectors.peekable();
        self.require(*self == Self::ALL || selectors.peek().is_none() || selectors.any(|it| overlaps(&self.0, &it)))
    }
}

/// Returns true if the selector can select a service that the pattern matches.
pub(super) fn overlaps(pattern: &ServicePattern, selector: &Selector) -> bool {
    let ServicePattern::Within(own, Pattern::Exact(text) | Pattern::Prefix(text)) = pattern else {
        return true;
    };
    selector.namespace.as_ref().is_none_or(|namespace| namespace == own)
        && match &selector.scope {
            Scope::Services(names) => names.iter().any(|name| pattern.covers_service(Some(own), name)),
            Scope::Prefix(prefix) => text.starts_with(prefix) || pattern.covers_prefix(Some(own), prefix),
            Scope::All => true,
        }
}
