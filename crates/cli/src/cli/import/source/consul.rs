//! Reads keys and services through Consul's HTTP API.
//!
//! Consul has no history. Blocking queries only tell that something has changed, and a new snapshot tells what.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use futures_util::{
    StreamExt as _, TryStreamExt as _,
    future::select_all,
    stream::{self, BoxStream},
};
use http::{HeaderMap, HeaderValue};
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::Value;
use tokio::time::sleep;

use super::{
    Change, Changes, Content, Identity, Snapshot, Source,
    connection::{Connections, Protocol},
    http_client::HttpClient,
};
use crate::{agent::instance_from_consul, cli::failure::Failure, wire::etcd::KeyAttributes};

const TOKEN_HEADER: &str = "x-consul-token";
const SERVICES_PATH: &str = "/v1/catalog/services?consistent";
const CHECKS_PATH: &str = "/v1/health/state/any?consistent";
/// The shortest pause between two snapshots, which limits the load on Consul.
const PAUSE: Duration = Duration::from_millis(500);
/// The longest wait for a change. Some changes, such as that of a node's address, wake none of the queries.
const WAIT: &str = "10s";
const CONCURRENT_READS: usize = 8;

pub(in crate::cli::import) struct Consul {
    http: HttpClient,
    keys_path: String,
    /// The namespace of the instances, or `None` to skip the services.
    namespace: Option<String>,
    /// The paths to watch, each with its index from before the last snapshot.
    indexes: Mutex<Vec<(String, i64)>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Pair {
    key: String,
    value: Option<String>,
    flags: u64,
    lock_index: u64,
    modify_index: i64,
    session: Option<String>,
}

impl Consul {
    pub(in crate::cli::import) const PROTOCOL: Protocol = Protocol {
        name: "Consul",
        default_port: 8500,
        alpn: b"http/1.1",
    };

    pub(in crate::cli::import) fn new(
        connections: Connections,
        token: Option<&str>,
        prefix: &[u8],
        namespace: Option<String>,
    ) -> Result<Self, Failure> {
        let mut headers = HeaderMap::new();
        if let Some(token) = token {
            let token = HeaderValue::from_str(token.trim()).ok().filter(|it| !it.is_empty());
            let token =
                token.ok_or_else(|| Failure::Usage("invalid Consul token: expected one line of text".into()))?;
            headers.insert(TOKEN_HEADER, token);
        }
        Ok(Self {
            http: HttpClient::new(connections, headers),
            keys_path: format!("/v1/kv/{}?consistent", percent_encode(prefix, NON_ALPHANUMERIC)),
            namespace,
            indexes: Mutex::default(),
        })
    }

    /// Returns a response and its index. Fails if ACLs hide a part of it, which would look deleted.
    async fn get<T: DeserializeOwned + Default>(&self, path: &str) -> Result<(T, i64), Failure> {
        let response = self.http.get(path).await?;
        let header = |name| response.headers().get(name)?.to_str().ok();
        if header("x-consul-results-filtered-by-acls") == Some("true") {
            return Err(Failure::Other(format!(
                "Consul's ACLs restrict {path}: pass --source-token-file with a token that may read the keys, and \
                 all sessions, services and nodes"
            )));
        }
        let index = header("x-consul-index").and_then(|text| text.parse().ok());
        let body = match index {
            Some(_) if response.body().is_empty() => Ok(None),
            _ => serde_json::from_slice::<Option<T>>(response.body()),
        };
        let body = body.map_err(|error| Failure::Other(format!("the response to {path} is not Consul's: {error}")))?;
        Ok((body.unwrap_or_default(), index.unwrap_or(0)))
    }

    async fn read_indexes(&self) -> Result<Vec<(String, i64)>, Failure> {
        // The separator shortens the response. The index still covers all keys under the prefix.
        let mut indexes = vec![(format!("{}&keys&separator=/", self.keys_path), 0)];
        if self.namespace.is_some() {
            indexes.extend([(SERVICES_PATH.into(), 0), (CHECKS_PATH.into(), 0)]);
        }
        for (path, index) in &mut indexes {
            (IgnoredAny, *index) = self.get(path).await?;
        }
        Ok(indexes)
    }

    async fn read_keys(&self, snapshot: &mut Snapshot, max_bytes: usize) -> Result<(), Failure> {
        let (mut pairs, index): (Vec<Pair>, _) = self.get(&format!("{}&recurse", self.keys_path)).await?;
        snapshot.revision = snapshot.revision.max(index);
        pairs.sort_by(|a, b| a.key.cmp(&b.key));
        pairs.retain(|pair| {
            let reason = if !self.can_hold(pair.key.as_bytes()) {
                "Roster's agent serves no keys that start with a slash"
            } else if pair.key.contains(char::REPLACEMENT_CHARACTER) {
                "the key is not UTF-8, so Consul doesn't return its name"
            } else {
                return true;
            };
            snapshot.invalid_keys.insert(pair.key.clone(), reason);
            false
        });
        let locked = pairs.iter().filter(|pair| pair.session.is_some()).count();
        if locked > 0 {
            // Without its session, nothing would ever delete a key that should end with it.
            let (sessions, _): (Vec<Value>, _) = self.get("/v1/session/list?consistent").await?;
            let deleting = sessions.iter().filter(|session| session["Behavior"] == "delete");
            let deleting = BTreeSet::from_iter(deleting.filter_map(|session| session["ID"].as_str()));
            let total = pairs.len();
            pairs.retain(|pair| !deleting.contains(pair.session.as_deref().unwrap_or_default()));
            let skipped = total - pairs.len();
            snapshot.warnings.push(format!(
                "sessions and held locks don't move; keys copied without their lock: {}; keys left out because they \
                 end with their session: {skipped}",
                locked - skipped
            ));
        }
        pairs
            .into_iter()
            .try_for_each(|pair| snapshot.push(pair.into_change()?, max_bytes))
    }

    async fn read_services(&self, snapshot: &mut Snapshot, namespace: &str) -> Result<(), Failure> {
        let (mut names, _): (BTreeMap<String, IgnoredAny>, _) = self.get(SERVICES_PATH).await?;
        // This service lists Consul's own servers.
        names.remove("consul");
        let read = |name: String| async move {
            let name = percent_encode(name.as_bytes(), NON_ALPHANUMERIC);
            self.get::<Vec<Value>>(&format!("/v1/health/service/{name}?consistent"))
                .await
        };
        let mut services = stream::iter(names.into_keys()).map(read).buffered(CONCURRENT_READS);
        while let Some((entries, index)) = services.try_next().await? {
            snapshot.revision = snapshot.revision.max(index);
            for entry in entries {
                match instance_from_consul(namespace, &entry) {
                    Ok(instance) => snapshot.instances.push(instance),
                    Err(reason) => {
                        let name = format!("{} on {}", entry["Service"]["ID"], entry["Node"]["Node"]);
                        snapshot.invalid_instances.insert(name, reason);
                    }
                }
            }
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Source for Consul {
    async fn identify(&self) -> Result<Identity, Failure> {
        // The list is sorted by distance, so it starts with the server's own datacenter.
        let (datacenters, _): (Vec<String>, _) = self.get("/v1/catalog/datacenters").await?;
        // To a caller without a token, a Consul with ACLs looks empty. This call fails instead.
        if !self.http.headers.contains_key(TOKEN_HEADER) {
            self.http.get("/v1/agent/self").await.map_err(|failure| match failure {
                Failure::Other(reason) => Failure::Other(format!("{reason}; pass --source-token-file")),
                failure => failure,
            })?;
        }
        Ok(Identity {
            name: format!("Consul {:?}", datacenters.first().map_or("", String::as_str)),
            urls: self.http.connections.sorted_urls(),
            etcd_cluster_id: None,
        })
    }

    async fn revision(&self) -> Result<i64, Failure> {
        Ok(highest(&self.read_indexes().await?))
    }

    async fn snapshot(&self, max_bytes: usize) -> Result<Snapshot, Failure> {
        let indexes = self.read_indexes().await?;
        let mut snapshot = Snapshot {
            revision: highest(&indexes),
            ..Snapshot::default()
        };
        self.read_keys(&mut snapshot, max_bytes).await?;
        if let Some(namespace) = &self.namespace {
            self.read_services(&mut snapshot, namespace).await?;
        }
        *self.indexes.lock() = indexes;
        Ok(snapshot)
    }

    fn can_hold(&self, key: &[u8]) -> bool {
        !key.starts_with(b"/")
    }

    async fn watch(&self, _revision: i64) -> Result<BoxStream<'static, Result<Changes, Failure>>, Failure> {
        sleep(PAUSE).await;
        let mut queries = Vec::new();
        for (path, index) in self.indexes.lock().iter() {
            let path = format!("{path}&index={index}&wait={WAIT}");
            queries.push(Box::pin(async move { self.http.get(&path).await }));
        }
        if !queries.is_empty() {
            select_all(queries).await.0?;
        }
        Ok(stream::empty().boxed())
    }
}

impl Pair {
    fn into_change(self) -> Result<Change, Failure> {
        let value = BASE64_STANDARD.decode(self.value.unwrap_or_default());
        let value = value.map_err(|error| Failure::Other(format!("invalid value of {:?}: {error}", self.key)))?;
        let content = Content {
            value: value.into(),
            lease: 0,
            origin: None,
            attributes: Some(KeyAttributes {
                flags: self.flags,
                lock_index: self.lock_index,
                holder: None,
            }),
        };
        Ok(Change {
            key: self.key.into(),
            revision: self.modify_index,
            content: Some(content),
        })
    }
}

fn highest(indexes: &[(String, i64)]) -> i64 {
    indexes.iter().map(|(_, index)| *index).max().unwrap_or(0)
}
