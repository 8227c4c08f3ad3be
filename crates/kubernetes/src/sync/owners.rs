//! Keeps Services that only share their name from feeding one Roster service.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt as _;

use super::objects::NAME_ANNOTATION;

/// The Kubernetes namespaces that feed each Roster service without an annotation. It outlasts a moment without Pods.
#[derive(Default)]
pub(super) struct Owners(BTreeMap<String, BTreeSet<String>>);

impl Owners {
    /// Removes the sources that may not feed `name`, and returns a problem for each. If several namespaces have a
    /// Service of that name, only those that have fed it so far go on. `registered` returns those with instances.
    pub(super) fn admit<T>(
        &mut self,
        name: &str,
        sources: &mut Vec<(&Service, T)>,
        registered: impl FnOnce() -> BTreeSet<String>,
    ) -> Vec<String> {
        let implicit = |service: &Service| {
            service
                .namespace()
                .filter(|_| !service.annotations().contains_key(NAME_ANNOTATION))
        };
        let claimants = BTreeSet::from_iter(sources.iter().filter_map(|(service, _)| implicit(service)));
        let known = self.0.remove(name).unwrap_or_default();
        let owners = if claimants.len() > 1 {
            &claimants & &(&known | &registered())
        } else {
            claimants.clone()
        };
        sources.retain(|(service, _)| implicit(service).is_none_or(|namespace| owners.contains(&namespace)));
        let problem = |namespace: &String| {
            let state = if owners.contains(namespace) {
                "is merged"
            } else {
                "isn't registered"
            };
            format!(
                "Service {namespace}/{name}: it {state}, because another namespace has a Service of that name; choose \
                 a name with the annotation {NAME_ANNOTATION}, or a namespace with --from-namespace"
            )
        };
        let affected = claimants.iter().filter(|it| owners.len() > 1 || !owners.contains(*it));
        let problems = affected.map(problem).collect();
        if !owners.is_empty() {
            self.0.insert(name.into(), owners);
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    /// A namespace that ends in `!` has the annotation.
    fn admit(owners: &mut Owners, namespaces: &[&str], registered: &[&str]) -> (Vec<String>, usize) {
        let service = |text: &&str| {
            let annotations = text.ends_with('!').then(|| json!({NAME_ANNOTATION: "web"}));
            from_value(json!({"metadata": {"namespace": text, "annotations": annotations}})).unwrap()
        };
        let services: Vec<Service> = namespaces.iter().map(service).collect();
        let mut sources = services.iter().map(|service| (service, ())).collect();
        let problems = owners.admit("web", &mut sources, || {
            registered.iter().map(ToString::to_string).collect()
        });
        (
            sources.iter().filter_map(|(it, ())| it.namespace()).collect(),
            problems.len(),
        )
    }

    #[test]
    fn only_an_annotation_joins_another_namespace() {
        let owners = &mut Owners::default();
        assert_eq!(admit(owners, &["prod", "staging"], &[]), (vec![], 2));
        assert_eq!(admit(owners, &["prod", "staging"], &["prod"]), (vec!["prod".into()], 1));
        assert_eq!(admit(owners, &["prod", "staging"], &[]), (vec!["prod".into()], 1));
        assert_eq!(admit(owners, &["prod", "canary!"], &[]).0, ["prod", "canary!"]);
    }
}
