//! The Services and EndpointSlices that the API server has reported.

use std::collections::BTreeMap;

use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use kube::{ResourceExt as _, api::ObjectMeta};

/// The annotation of a Service that chooses its name in Roster.
pub(super) const NAME_ANNOTATION: &str = "roster/service";
/// The label with which a slice names its Service.
const SERVICE_LABEL: &str = "kubernetes.io/service-name";

/// The namespace and the name of a Kubernetes object.
pub(super) type Name = (String, String);

pub(super) enum Object {
    Service(Box<Service>),
    Slice(Box<EndpointSlice>),
}

#[derive(Default)]
pub(super) struct Objects {
    /// The Services, by their name in Roster.
    services: BTreeMap<String, BTreeMap<Name, Service>>,
    roster_names: BTreeMap<Name, String>,
    /// The slices, by their Service.
    slices: BTreeMap<Name, BTreeMap<String, EndpointSlice>>,
    slice_owners: BTreeMap<Name, Name>,
}

fn name_of(metadata: &ObjectMeta) -> Name {
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    (text(&metadata.namespace), text(&metadata.name))
}

impl Objects {
    /// Adds or replaces an object. Returns the Roster services that this affects.
    pub(super) fn put(&mut self, object: Object) -> Vec<String> {
        let mut affected = Vec::from_iter(self.remove(&object));
        match object {
            Object::Service(mut service) => {
                service.metadata.managed_fields = None;
                let name = name_of(&service.metadata);
                let roster_name = service.annotations().get(NAME_ANNOTATION).unwrap_or(&name.1).clone();
                self.roster_names.insert(name.clone(), roster_name.clone());
                let services = self.services.entry(roster_name.clone()).or_default();
                services.insert(name, *service);
                affected.push(roster_name);
            }
            Object::Slice(mut slice) => {
                slice.metadata.managed_fields = None;
                let name = name_of(&slice.metadata);
                let service = slice.labels().get(SERVICE_LABEL).cloned().unwrap_or_default();
                let owner = (name.0.clone(), service);
                affected.extend(self.roster_names.get(&owner).cloned());
                self.slice_owners.insert(name.clone(), owner.clone());
                self.slices.entry(owner).or_default().insert(name.1, *slice);
            }
        }
        affected
    }

    /// Removes an object. Returns the Roster service that this affects.
    pub(super) fn remove(&mut self, object: &Object) -> Option<String> {
        match object {
            Object::Service(service) => {
                let name = name_of(&service.metadata);
                let roster_name = self.roster_names.remove(&name)?;
                remove_from_group(&mut self.services, &roster_name, &name);
                Some(roster_name)
            }
            Object::Slice(slice) => {
                let name = name_of(&slice.metadata);
                let owner = self.slice_owners.remove(&name)?;
                remove_from_group(&mut self.slices, &owner, &name.1);
                self.roster_names.get(&owner).cloned()
            }
        }
    }

    pub(super) fn roster_services(&self) -> impl Iterator<Item = &String> {
        self.services.keys()
    }

    /// Returns the Services that feed a Roster service, each with its slices.
    pub(super) fn sources(&self, roster_name: &str) -> Vec<(&Service, Vec<&EndpointSlice>)> {
        let slices = |name: &Name| self.slices.get(name).into_iter().flat_map(BTreeMap::values).collect();
        let services = self.services.get(roster_name).into_iter().flatten();
        services.map(|(name, service)| (service, slices(name))).collect()
    }
}

fn remove_from_group<G: Ord, K: Ord, V>(groups: &mut BTreeMap<G, BTreeMap<K, V>>, group: &G, key: &K) {
    let Some(members) = groups.get_mut(group) else { return };
    members.remove(key);
    if members.is_empty() {
        groups.remove(group);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn service(roster_name: &str) -> Object {
        let metadata = json!({"namespace": "shop", "name": "web", "annotations": {NAME_ANNOTATION: roster_name}});
        Object::Service(from_value(json!({ "metadata": metadata })).unwrap())
    }

    fn slice(namespace: &str) -> Object {
        let metadata = json!({"namespace": namespace, "name": "web-1", "labels": {SERVICE_LABEL: "web"}});
        Object::Slice(from_value(json!({"metadata": metadata, "addressType": "IPv4", "endpoints": []})).unwrap())
    }

    #[test]
    fn renamed_service_keeps_its_slices() {
        let mut objects = Objects::default();
        assert_eq!(objects.put(slice("shop")), [""; 0]);
        assert_eq!(objects.put(service("old")), ["old"]);
        assert_eq!(objects.put(slice("other")), [""; 0]);
        assert_eq!(objects.put(service("new")), ["old", "new"]);
        assert_eq!(Vec::from_iter(objects.roster_services()), ["new"]);
        assert_eq!(objects.sources("new")[0].1.len(), 1);
        assert_eq!(objects.remove(&slice("shop")).unwrap(), "new");
        assert!(objects.sources("new")[0].1.is_empty());
    }
}
