//! Narrows a list to the services that its caller may read, if the request allows that (docs/design/access.md).

use std::sync::Arc;

use tonic::Request;

use super::{Caller, Denied};
use crate::{
    model::{Grant, Match, MatchField, MatchOp, Namespace, Role, Scope, Selector, ServiceName, ServicePattern},
    node::Node,
    service::call::ServeLocally,
};

/// The services that a list may show.
#[derive(Clone, Default)]
pub(in crate::service) struct Readable(Option<Arc<[ServicePattern]>>);

impl Readable {
    pub(in crate::service) fn is_restricted(&self) -> bool {
        self.0.is_some()
    }

    pub(in crate::service) fn covers(&self, namespace: &Namespace, service: &ServiceName) -> bool {
        let covers = |pattern: &ServicePattern| pattern.covers_service(Some(namespace), service);
        self.0.as_ref().is_none_or(|patterns| patterns.iter().any(covers))
    }

    pub(in crate::service) fn narrow(&self, selector: &mut Selector) {
        selector.matches.extend(self.0.clone().map(|patterns| Match {
            field: MatchField::ServiceWithin(patterns),
            op: MatchOp::Exists,
        }));
    }

    /// Keeps the request from going to another node, which wouldn't know the caller's grants.
    pub(in crate::service) fn keep_local<T>(&self, request: &mut Request<T>) {
        if self.is_restricted() {
            request.extensions_mut().insert(ServeLocally);
        }
    }
}

impl Caller {
    /// With `only_readable`, a list of all services, or of those with a prefix, needs a grant for any service. If it names
    /// a namespace other than the default one, that grant must be for this namespace.
    pub(in crate::service) fn authorize_list(
        &self,
        selector: &Selector,
        only_readable: bool,
    ) -> Result<(&Node, Readable), Denied> {
        let is_partial = only_readable
            && !matches!(selector.scope, Scope::Services(_))
            && !self.has_service_grant(Role::Read, |pattern| pattern.covers_selector(selector));
        let named = selector.namespace.as_ref().filter(|it| **it != Namespace::default());
        let patterns = self.grants().iter().filter_map(|grant| match grant {
            Grant::Services(_, pattern @ ServicePattern::Within(own, _)) if named.is_none_or(|it| it == own) => {
                Some(pattern.clone())
            }
            _ => None,
        });
        match is_partial.then(|| Arc::from_iter(patterns)).filter(|it| !it.is_empty()) {
            Some(patterns) => Ok((self.authorize_any(Role::Read)?, Readable(Some(patterns)))),
            None => Ok((self.authorize_selector(Role::Read, selector)?, Readable(None))),
        }
    }

    /// Like [`Self::authorize_list`], for all services of a namespace, or of all namespaces.
    pub(in crate::service) fn authorize_services(
        &self,
        namespace: Option<&Namespace>,
        only_readable: bool,
    ) -> Result<(&Node, Readable), Denied> {
        self.authorize_list(&Selector::new(namespace.cloned(), Scope::All), only_readable)
    }
}
