//! Guesses what a user meant by a name that selects nothing. A guess is a courtesy, so its errors are ignored.

use roster_api::v1::{self, grant::Target, read_options::Consistency};
use roster_client::Client;
use similar::get_close_matches;

use super::session::{Session, WARNING_TIMEOUT};
use crate::{
    key_client::{KeyClient, requests::range_request},
    model::KeyRange,
    wire::etcd::RangeRequest,
};

/// The number of services and of instances that are searched.
const SEARCHED_MAX: i32 = 1_000;
/// The share of its characters that a name must have in common with a suggestion.
const SIMILARITY_MIN: f32 = 0.65;

/// Returns a hint for a name that isn't that of a service with instances.
pub(super) async fn for_service(session: &Session, name: &str) -> Option<String> {
    let (client, namespace) = (session.client.with_timeout(WARNING_TIMEOUT), session.namespace());
    let services = read_services(&client, &namespace).await;
    let is_here = |it: &str| it == namespace || (it == "default" && namespace.is_empty());
    if let Some(same) = services
        .iter()
        .filter(|it| it.service == name)
        .max_by_key(|it| is_here(&it.namespace))
    {
        let hint = format!(
            "{name} has instances in another namespace: add --namespace {}",
            same.namespace
        );
        return (!is_here(&same.namespace)).then_some(hint);
    }
    let local = services.iter().filter(|it| is_here(&it.namespace));
    let instances: i32 = local.map(|it| it.up + it.starting + it.draining + it.down).sum();
    // A list with more pages would pin the node's state.
    if (1..=SEARCHED_MAX).contains(&instances)
        && let Some(key) = find_instance(&client, &namespace, name).await
    {
        return Some(format!(
            "{name} is the id of an instance: name it as SERVICE/ID, {}/{name}",
            key.service
        ));
    }
    if services.iter().any(|it| it.namespace == name) {
        return Some(format!("{name} is a namespace: pass it as --namespace {name}"));
    }
    let names = Vec::from_iter(
        services
            .iter()
            .filter(|it| is_here(&it.namespace))
            .map(|it| it.service.as_str()),
    );
    let with_prefix = names.iter().copied().find(|it| it.starts_with(name));
    let similar = with_prefix.or_else(|| get_close_matches(name, &names, 1, SIMILARITY_MIN).pop())?;
    Some(format!("did you mean the service {similar}?"))
}

/// Returns a hint for a `SERVICE/ID` that doesn't exist.
pub(super) async fn for_instance(session: &Session, key: &v1::InstanceKey) -> Option<String> {
    let (v1::InstanceKey { service, id, .. }, client) = (key, session.client.with_timeout(WARNING_TIMEOUT));
    let services = read_services(&client, &key.namespace).await;
    if services.iter().any(|it| it.namespace == *service && it.service == *id) {
        return Some(format!(
            "{service}/{id} is read as SERVICE/ID; for the service {id}, use `{id} --namespace {service}`"
        ));
    }
    for_service(session, service).await
}

/// Returns a hint if the name of a missing key is the prefix of others.
pub(super) async fn for_key(session: &Session, key: &[u8]) -> Option<String> {
    let request = RangeRequest {
        serializable: true,
        keys_only: true,
        limit: 1,
        ..range_request(&KeyRange::with_prefix(key))
    };
    let client = session.client.with_timeout(WARNING_TIMEOUT);
    let first = KeyClient::new(&client).range(request).await.ok()?.kvs.pop()?;
    let example = super::kv::format::text(&first.key);
    (first.key != key).then(|| format!("it is the prefix of other keys, such as {example}"))
}

pub(super) fn with_hint(finding: &str, hint: Option<String>) -> String {
    hint.map_or_else(|| finding.into(), |hint| format!("{finding}; {hint}"))
}

fn stale() -> Option<v1::ReadOptions> {
    Some(v1::ReadOptions {
        consistency: Consistency::Stale.into(),
        ..Default::default()
    })
}

/// Reads the services of all namespaces if the token allows that, and otherwise those of one.
async fn read_services(client: &Client, namespace: &str) -> Vec<v1::ServiceSummary> {
    // A refused call would be logged as an attempt to exceed the token's grants.
    let grants = client.caller().await.map(|it| it.grants).unwrap_or_default();
    let covers = |pattern: &str| {
        grants
            .iter()
            .any(|it| it.target == Some(Target::Services(pattern.into())))
    };
    let is_admin = grants.iter().any(|grant| grant.role() == v1::grant::Role::Admin);
    let all_namespaces = is_admin || covers("*");
    let whole_namespace = format!("{}/*", if namespace.is_empty() { "default" } else { namespace });
    if !all_namespaces && !covers(&whole_namespace) {
        return Vec::new();
    }
    let request = v1::ListServicesRequest {
        namespace: if all_namespaces {
            String::new()
        } else {
            namespace.into()
        },
        all_namespaces,
        read: stale(),
        page_size: SEARCHED_MAX,
        ..Default::default()
    };
    client.list_services(request).await.unwrap_or_default().services
}

async fn find_instance(client: &Client, namespace: &str, id: &str) -> Option<v1::InstanceKey> {
    let request = v1::ListRequest {
        selector: Some(v1::Selector {
            namespace: namespace.into(),
            scope: Some(v1::selector::Scope::AllServices(true)),
            ..Default::default()
        }),
        read: stale(),
        page_size: SEARCHED_MAX,
        ..Default::default()
    };
    let instances = client.list(request).await.ok()?.instances;
    instances.into_iter().filter_map(|it| it.key).find(|key| key.id == id)
}
