//! Keeps Services that only share their name from feeding one Roster service.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt as _;

use super::objects::NAME_ANNOTATION;

/// The Kubernetes namespaces that feed each Roster service without an annotation. It outlasts a moment without Pods.
#[derive(Default)]
pub(super) struct Owners(BTreeMap<String, Claims>);

#[derive(Default)]
struct Claims {
    owners: BTreeSet<String>,
    /// The namespaces that have lost to another. They don't take over while its Service is being recreated.
    refused: BTreeSet<String>,
}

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
        let namesakes = sources.iter().filter(|(service, _)| service.name_any() == name);
        let namesakes = BTreeSet::from_iter(namesakes.filter_map(|(service, _)| service.namespace()));
        let known = self.0.remove(name).unwrap_or_default();
        let mut refused = &known.refused & &claimants;
        let mut owners = &claimants - &refused;
        if namesakes.len() > 1 {
            let feeders = &namesakes & &(&known.owners | &registered());
            if !feeders.is_empty() {
                refused.extend(&claimants - &feeders);
            }
            if !feeders.is_empty() || claimants.len() > 1 {
                owners = &owners & &feeders;
            }
        }
        sources.retain(|(service, _)| implicit(service).is_none_or(|namespace| owners.contains(&namespace)));
        let problem = |namespace: &String| {
            let state = if owners.contains(namespace) {
                "is merged"
            } else {
                "isn't registered"
            };
            format!(
                "Service {namespace}/{name}: it {state}, because another namespace uses that name; choose \
                 a name with the annotation {NAME_ANNOTATION}, or a namespace with --from-namespace"
            )
        };
        let affected = claimants.iter().filter(|it| owners.len() > 1 || !owners.contains(*it));
        let problems = affected.map(problem).collect();
        if !refused.is_empty() {
            owners.extend(known.owners);
        }
        if !owners.is_empty() || !refused.is_empty() {
            self.0.insert(name.into(), Claims { owners, refused });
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
            from_value(json!({"metadata": {"name": "web", "namespace": text, "annotations": annotations}})).unwrap()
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

    #[test]
    fn refused_namespace_does_not_take_over() {
        let owners = &mut Owners::default();
        assert_eq!(admit(owners, &["prod", "staging"], &["prod"]).0, ["prod"]);
        assert_eq!(admit(owners, &["staging"], &[]), (vec![], 1));
        assert_eq!(admit(owners, &["prod", "staging"], &[]).0, ["prod"]);
        let restarted = &mut Owners::default();
        assert_eq!(admit(restarted, &["prod!", "staging"], &["prod!"]).0, ["prod!"]);
    }

    #[test]
    fn conflict_without_an_owner_ends_with_either_service() {
        let owners = &mut Owners::default();
        assert_eq!(admit(owners, &["prod", "staging"], &[]), (vec![], 2));
        assert_eq!(admit(owners, &["prod"], &[]), (vec!["prod".into()], 0));
    }
}
