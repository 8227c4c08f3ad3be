//! Finds what a Consul datacenter uses, and Roster lacks or has to be told.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{AGENT_CHECK, CHECKS_PATH, Consul, NODES_PATH};
use crate::cli::{failure::Failure, import::source::copy_host::MARK};

const NAMES_MAX: usize = 20;
const CHECK_KINDS: [&str; 8] = ["", "alias", "grpc", "http", "maintenance", "script", "tcp", "ttl"];

impl Consul {
    pub(super) async fn find_obstacles(&self, datacenter: &str) -> Result<Vec<String>, Failure> {
        let (names, _): (Vec<String>, _) = self.get("/v1/catalog/datacenters").await?;
        let mut found = Vec::from_iter(names.first().filter(|own| *own != datacenter).map(|own| {
            format!(
                "Consul's datacenter is {own:?}, and Roster's is {datacenter:?}: names and queries with the datacenter \
                 fail, unless Roster's nodes or agents have --datacenter {own}"
            )
        }));
        found.extend(sentence(
            "other datacenters each need a Roster and an import",
            names.iter().skip(1).map(String::as_str),
        ));
        if self.namespace.is_none() {
            return Ok(found);
        }
        if self.http.consul_token.is_some() {
            found.push("Consul hides the prepared queries and intentions that the token may not read".into());
        }
        for (path, field, subject) in [
            (
                "/v1/query",
                "Name",
                "Roster has no prepared queries, so these and their names in DNS will fail",
            ),
            (
                "/v1/connect/intentions",
                "DestinationName",
                "Roster has no service mesh, so no intentions will protect",
            ),
            (
                "/v1/acl/policies",
                "Name",
                "ACLs don't move, so create tokens for these policies",
            ),
        ] {
            match self.get::<Vec<Value>>(path).await {
                Ok((items, _)) => found.extend(sentence(subject, items.iter().filter_map(|it| it[field].as_str()))),
                Err(failure)
                    if ["disabled", "must be enabled"]
                        .iter()
                        .any(|it| failure.to_string().contains(it)) => {}
                Err(failure) => found.push(format!("cannot tell what else will break: {failure}")),
            }
        }
        let (nodes, _): (Vec<Value>, _) = self.get(NODES_PATH).await?;
        let keys = nodes
            .iter()
            .filter_map(|node| node["Meta"].as_object())
            .flat_map(|meta| meta.keys().map(String::as_str));
        let own_keys = keys.filter(|key| !key.starts_with("consul-") && *key != MARK);
        found.extend(sentence("Roster's agents need --node-meta for", own_keys));
        let (checks, _): (Vec<Value>, _) = self.get(CHECKS_PATH).await?;
        let has_kind = |check: &Value, kinds: &[&str]| kinds.contains(&check["Type"].as_str().unwrap_or_default());
        let unknown = checks
            .iter()
            .filter(|it| !has_kind(it, &CHECK_KINDS) && it["CheckID"] != AGENT_CHECK);
        found.extend(sentence(
            "Roster's agents can't run these checks",
            unknown.filter_map(|it| it["CheckID"].as_str()),
        ));
        let scripts = checks.iter().filter(|it| has_kind(it, &["script"]));
        found.extend(sentence(
            "these nodes need --enable-script-checks",
            scripts.filter_map(|it| it["Node"].as_str()),
        ));
        Ok(found)
    }
}

fn sentence<'a>(subject: &str, names: impl Iterator<Item = &'a str>) -> Option<String> {
    let names = BTreeSet::from_iter(names);
    let mut listed = Vec::from_iter(names.iter().take(NAMES_MAX).map(|name| format!("{name:?}")));
    listed.extend((names.len() > NAMES_MAX).then(|| format!("and {} more", names.len() - NAMES_MAX)));
    (!names.is_empty()).then(|| format!("{subject}: {}", listed.join(", ")))
}
