//! A copy in Consul is an external service on a node of its own, whose metadata marks it. On the real node, it could
//! replace a program's registration, and a Consul agent there would remove it.

use http::Method;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde_json::{Value, json};

use super::{Consul, NODES_PATH};
use crate::{
    agent::instance_to_consul,
    cli::{
        failure::Failure,
        import::source::copy_host::{CopyHost, ImportId, MARK},
    },
    model::Instance,
    mount::Mounts,
};

const META_ENTRIES_MAX: usize = 64;
const META_KEY_MAX_BYTES: usize = 128;
const META_VALUE_MAX_BYTES: usize = 512;

/// Returns the name and the import of a copy, given as an element of a response to `/v1/health/service/NAME`.
pub(super) fn recognize(entry: &Value) -> Option<(String, ImportId)> {
    let id = ImportId::parse(entry["Node"]["Meta"][MARK].as_str()?)?;
    Some((
        format!(
            "{}/{}",
            entry["Node"]["Node"].as_str()?,
            entry["Service"]["ID"].as_str()?
        ),
        id,
    ))
}

/// Removes the entries for which Consul would reject a whole service, and returns their keys.
fn remove_rejected_metadata(service: &mut Value) -> Vec<String> {
    let Some(metadata) = service.get_mut("Meta").and_then(Value::as_object_mut) else {
        return Vec::new();
    };
    let (mut removed, mut kept) = (Vec::new(), 0);
    metadata.retain(|key, value| {
        let is_valid = (1..=META_KEY_MAX_BYTES).contains(&key.len())
            && key.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it))
            && !key.starts_with("consul-")
            && value.as_str().is_some_and(|it| it.len() <= META_VALUE_MAX_BYTES)
            && kept < META_ENTRIES_MAX;
        kept += usize::from(is_valid);
        removed.extend((!is_valid).then(|| key.clone()));
        is_valid
    });
    removed
}

/// Returns a registration with only one of `Port` and `Ports`, if that answers Consul's refusal. Since 1.22, Consul
/// refuses both together. Earlier versions refuse or ignore `Ports`.
fn with_one_port_field(registration: &str, refusal: &Failure) -> Option<String> {
    let refusal = refusal.to_string().to_lowercase();
    let causes = [("unknown field \"ports\"", "Ports"), (" ports", "Port")];
    let (_, field) = causes.into_iter().find(|(words, _)| refusal.contains(words))?;
    let mut body: Value = serde_json::from_str(registration).ok()?;
    let service = body["Service"].as_object_mut()?;
    service.get("Ports")?.get(0)?;
    service.remove(field);
    Some(body.to_string())
}

impl Consul {
    async fn deregister(&self, body: Value) -> Result<(), Failure> {
        self.http
            .write(Method::PUT, "/v1/catalog/deregister", &body.to_string())
            .await
    }

    /// Returns an object with the services of a node, or null.
    async fn services_on(&self, node: &str) -> Result<Value, Failure> {
        let node = percent_encode(node.as_bytes(), NON_ALPHANUMERIC);
        let (body, _): (Value, _) = self.get(&format!("/v1/catalog/node/{node}?consistent")).await?;
        Ok(body["Services"].clone())
    }
}

#[tonic::async_trait]
impl CopyHost for Consul {
    fn render(&self, id: ImportId, instance: &Instance, _node_mounts: &Mounts) -> Vec<(String, String)> {
        let mut entry = instance_to_consul(instance);
        let (mut node, mut service) = (entry["Node"].take(), entry["Service"].take());
        // The ids of other protocols are only unique within their service.
        if instance.spec.annotations.get("consul").is_none() {
            service["ID"] = format!("{}:{}", instance.key().service, instance.key().id).into();
        }
        remove_rejected_metadata(&mut service);
        node["Meta"][MARK] = id.to_string().into();
        let host = node["Node"]
            .as_str()
            .unwrap_or_default()
            .to_lowercase()
            .replace(['/', ':', '.'], "-");
        let (name, service_id) = (
            format!("{host}-roster-{id}"),
            service["ID"].as_str().unwrap_or_default(),
        );
        let body = json!({
            "Node": name, "Address": node["Address"], "TaggedAddresses": node["TaggedAddresses"],
            "NodeMeta": node["Meta"], "Service": service,
            "Check": {
                "CheckID": format!("roster:{service_id}"), "Name": "Status in Roster",
                "ServiceID": service_id, "Status": entry["Status"],
            },
        });
        // This service lists Consul's own servers.
        Vec::from_iter((service["Service"] != "consul").then(|| (format!("{name}/{service_id}"), body.to_string())))
    }

    fn omissions(&self, instance: &Instance) -> Option<String> {
        let removed = remove_rejected_metadata(&mut instance_to_consul(instance)["Service"]);
        (!removed.is_empty()).then(|| format!("the metadata {removed:?}, which Consul rejects"))
    }

    async fn check_permission(&self, id: ImportId) -> Result<(), Failure> {
        self.deregister(json!({ "Node": format!("roster-{id}") })).await
    }

    async fn put_copy(&self, _id: ImportId, _name: &str, content: &str) -> Result<bool, Failure> {
        let register = async |body: &str| self.http.write(Method::PUT, "/v1/catalog/register", body).await;
        if let Err(refusal) = register(content).await {
            register(&with_one_port_field(content, &refusal).ok_or(refusal)?).await?;
        }
        Ok(true)
    }

    async fn remove_copy(&self, _id: ImportId, name: &str) -> Result<(), Failure> {
        let (node, service_id) = name.split_once('/').unwrap_or_default();
        let result = self.deregister(json!({ "Node": node, "ServiceID": service_id })).await;
        // With ACLs, Consul fails for a service that is already gone.
        match self.services_on(node).await?.as_object() {
            Some(services) if services.contains_key(service_id) => result,
            Some(services) if services.is_empty() => self.deregister(json!({ "Node": node })).await,
            _ => Ok(()),
        }
    }

    async fn clean_up(&self, id: ImportId) -> Result<(), Failure> {
        let (nodes, _): (Vec<Value>, _) = self.get(NODES_PATH).await?;
        for node in nodes {
            if node["Meta"][MARK].as_str().and_then(ImportId::parse) == Some(id) {
                self.deregister(json!({ "Node": node["Node"] })).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_metadata_that_consul_rejects_is_removed() {
        let valid = json!({ "a_B-1": "x".repeat(512), "k".repeat(128): "" });
        let invalid =
            json!({ "": "", "a.b": "", "a/b": "", "consul-a": "", "long": "x".repeat(513), "k".repeat(129): "" });
        let entries = [&valid, &invalid].map(|it| it.as_object().unwrap().clone());
        let mut service = json!({ "Meta": Value::from_iter(entries.into_iter().flatten()) });
        assert_eq!(remove_rejected_metadata(&mut service).len(), 6);
        assert_eq!(service["Meta"], valid);

        let mut service = json!({ "Meta": Value::from_iter((100..165).map(|it| (it.to_string(), ""))) });
        assert_eq!(remove_rejected_metadata(&mut service), ["164"]);
    }
}
