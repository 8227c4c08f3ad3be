//! The fields that steer traffic: version, tags and weight. A Service may set them, and an operator sets the others.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt as _;
use roster_api::{limits::WEIGHT_MAX, v1};

/// The metadata that lists the fields that come from Kubernetes.
pub(super) const FIELDS_KEY: &str = "k8s-fields";
const FIELDS: [&str; 3] = ["version", "tags", "weight"];
/// A Service's own label of this kind may be ahead of its Pods, but its selector is true of each.
const VERSION_LABELS: [&str; 2] = ["app.kubernetes.io/version", "version"];

/// Returns an instance that only has the fields that the Service sets.
pub(super) fn read(service: &Service, problems: &mut BTreeSet<String>) -> v1::Instance {
    let setting = |field: &str| {
        let key = format!("roster/{field}");
        let value = service.annotations().get(&key).or(service.labels().get(&key));
        value.map(|value| value.trim())
    };
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let version = setting("version").or_else(|| {
        VERSION_LABELS
            .iter()
            .find_map(|key| Some(selector?.get(*key)?.as_str()))
    });
    let tags = setting("tags").map(|list| list.split(',').map(str::trim).filter(|tag| !tag.is_empty()));
    let weight = setting("weight").and_then(|text| {
        let weight = text.parse().ok().filter(|weight| *weight <= WEIGHT_MAX);
        let problem = || format!("invalid roster/weight {text:?}: expected 0 to {WEIGHT_MAX}");
        problems.extend(weight.is_none().then(problem));
        weight
    });
    let are_set = [version.is_some(), tags.is_some(), weight.is_some()];
    let mut instance = v1::Instance {
        version: version.unwrap_or_default().into(),
        tags: tags.into_iter().flatten().map(String::from).collect(),
        weight,
        ..Default::default()
    };
    list_fields(&mut instance, are_set);
    instance
}

fn list_fields(instance: &mut v1::Instance, are_set: [bool; 3]) {
    let names = Vec::from_iter(
        FIELDS
            .into_iter()
            .zip(are_set)
            .filter(|(_, is_set)| *is_set)
            .map(|(name, _)| name),
    );
    if !names.is_empty() {
        instance.metadata.insert(FIELDS_KEY.into(), names.join(","));
    }
}

fn synced(instance: &v1::Instance) -> [bool; 3] {
    let list = instance.metadata.get(FIELDS_KEY).map_or("", String::as_str);
    FIELDS.map(|field| list.split(',').any(|name| name == field))
}

fn copy(from: &v1::Instance, to: &mut v1::Instance, [version, tags, weight]: [bool; 3]) {
    if version {
        to.version.clone_from(&from.version);
    }
    if tags {
        to.tags.clone_from(&from.tags);
    }
    if weight {
        to.weight = from.owner_weight.or(from.weight);
    }
}

/// Adds the fields that a Pod's further Service sets. If both set one, the Service with the narrower selector wins.
pub(super) fn complete(instance: &mut v1::Instance, further: &v1::Instance, is_narrower: bool) {
    let (own, theirs) = (synced(instance), synced(further));
    copy(
        further,
        instance,
        [0, 1, 2].map(|index| theirs[index] && (is_narrower || !own[index])),
    );
    list_fields(instance, [0, 1, 2].map(|index| theirs[index] || own[index]));
}

/// Keeps the fields of `actual` that Kubernetes neither sets nor has set.
pub(super) fn keep_operators(desired: &mut v1::Instance, actual: &v1::Instance) {
    let (now, before) = (synced(desired), synced(actual));
    copy(actual, desired, [0, 1, 2].map(|index| !now[index] && !before[index]));
}

/// Returns true if `actual` has the fields that Kubernetes sets.
pub(super) fn agrees(desired: &v1::Instance, actual: &v1::Instance) -> bool {
    let [version, tags, weight] = synced(desired);
    (!version || desired.version == actual.version)
        && (!tags || desired.tags == actual.tags)
        && (!weight || [actual.weight, actual.owner_weight.or(actual.weight)].contains(&desired.weight))
}
