//! Reads keys and services through Consul's HTTP API.
//!
//! Consul has no history. Blocking queries only tell that the keys or the services have changed, and a new snapshot
//! of that part tells how.

mod copies;
mod keys;
mod obstacles;

use std::{
    collections::{BTreeMap, BTreeSet},
    future,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use futures_util::{
    StreamExt as _, TryStreamExt as _,
    future::select_all,
    stream::{self, BoxStream},
};
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use tokio::time::sleep;

use super::{
    Changes, Identity, Lease, Part, Snapshot, Source,
    connection::{Connections, Protocol},
    copy_host::COPY_TTL,
    http_client::{HttpClient, token_header},
    secret::{Login, Secret, variable},
    tls::TlsVariables,
};
use crate::{agent::instance_from_consul, cli::failure::Failure, model::annotations::IMPORTED};

const TOKEN_VARIABLE: &str = "CONSUL_HTTP_TOKEN";
const SERVICES_PATH: &str = "/v1/catalog/services?consistent";
const NODES_PATH: &str = "/v1/catalog/nodes?consistent";
const CHECKS_PATH: &str = "/v1/health/state/any?consistent";
/// The shortest pause between two snapshots of a part, which limits the load on Consul.
const PAUSE: Duration = Duration::from_millis(500);
/// The longest wait of one query. Its response is as large when nothing has changed.
const WAIT: &str = "45s";
/// The longest time between two whole snapshots, in case that a change wakes none of the queries.
const SNAPSHOT_INTERVAL: Duration = Duration::from_mins(5);
const AGENT_CHECK: &str = "serfHealth";
const CONCURRENT_READS: usize = 8;

/// The index of each path that is watched.
type Indexes = BTreeMap<String, i64>;

pub(in crate::cli::import) struct Consul {
    http: HttpClient,
    keys_path: String,
    /// The namespace of the instances, or `None` to skip the services.
    namespace: Option<String>,
    /// The indexes from before the last snapshot of each part.
    indexes: Mutex<Indexes>,
    shows_locks: AtomicBool,
    /// The leases that stand for the holders of locks in the last snapshot.
    session_leases: Mutex<BTreeSet<i64>>,
}

impl Consul {
    pub(in crate::cli::import) const PROTOCOL: Protocol = Protocol {
        name: "Consul",
        default_port: 8500,
        alpn: b"http/1.1",
        tls_variables: TlsVariables {
            ca: &["CONSUL_CACERT", "CONSUL_CAPATH"],
            certificate: &["CONSUL_CLIENT_CERT"],
            key: &["CONSUL_CLIENT_KEY"],
            server_name: &["CONSUL_TLS_SERVER_NAME"],
        },
        prefers_tls: || variable("CONSUL_HTTP_SSL").is_some_and(|it| ["1", "t", "true"].contains(&&*it.to_lowercase())),
    };

    pub(in crate::cli::import) fn new(
        connections: Connections,
        token_file: Option<&Path>,
        prefix: &[u8],
        namespace: Option<String>,
    ) -> Result<Self, Failure> {
        let from_variable = variable("CONSUL_HTTP_TOKEN_FILE").filter(|_| variable(TOKEN_VARIABLE).is_none());
        let token = Secret::find(token_file.or(from_variable.as_deref().map(Path::new)), TOKEN_VARIABLE)?;
        token.as_ref().map(token_header).transpose().map_err(Failure::Usage)?;
        // This is for a proxy in front of Consul. Like Consul's commands, accept a name without a password.
        let login = variable("CONSUL_HTTP_AUTH").map(|text| Login::parse(&text));
        Ok(Self {
            http: HttpClient::new(connections, login, token),
            keys_path: format!("/v1/kv/{}?consistent", percent_encode(prefix, NON_ALPHANUMERIC)),
            namespace,
            indexes: Mutex::default(),
            shows_locks: AtomicBool::default(),
            session_leases: Mutex::default(),
        })
    }

    /// Returns a response and its index. Fails if ACLs hide a part of it, which would look deleted.
    async fn get<T: DeserializeOwned + Default>(&self, path: &str) -> Result<(T, i64), Failure> {
        let response = self.http.get(path).await?;
        let refusal = |reason| self.connections().excuse(Failure::Other(reason));
        let header = |name| response.headers().get(name)?.to_str().ok();
        if header("x-consul-results-filtered-by-acls") == Some("true") {
            return Err(refusal(format!(
                "Consul's ACLs restrict {path}: pass --source-token-file with a token that may read the keys, and \
                 all sessions, services and nodes"
            )));
        }
        let index = header("x-consul-index").and_then(|text| text.parse().ok());
        let body = match index {
            Some(_) if response.body().is_empty() => Ok(None),
            _ => serde_json::from_slice::<Option<T>>(response.body()),
        };
        let body = body.map_err(|error| refusal(format!("the response to {path} is not Consul's: {error}")))?;
        Ok((body.unwrap_or_default(), index.unwrap_or(0)))
    }

    fn watched_paths(&self, part: Part) -> Vec<String> {
        match part {
            // The separator shortens the response. The index still covers all keys under the prefix.
            Part::Keys => vec![format!("{}&keys&separator=/", self.keys_path)],
            Part::Services if self.namespace.is_none() => Vec::new(),
            Part::Services => vec![SERVICES_PATH.into(), NODES_PATH.into(), CHECKS_PATH.into()],
        }
    }

    async fn read_indexes(&self, parts: &[Part]) -> Result<Indexes, Failure> {
        let mut indexes = Indexes::new();
        for part in parts {
            for path in self.watched_paths(*part) {
                let (_, index) = self.get::<IgnoredAny>(&path).await?;
                indexes.insert(path, index);
            }
        }
        Ok(indexes)
    }

    async fn have_keys_changed(&self) -> Result<bool, Failure> {
        let current = self.read_indexes(&[Part::Keys]).await?;
        let known = self.indexes.lock();
        Ok(current.iter().any(|(path, index)| known.get(path) != Some(index)))
    }

    /// `indexes` must have been read before, so that a change during the snapshot wakes the next query.
    async fn read_parts(&self, parts: &[Part], indexes: Indexes, max_bytes: usize) -> Result<Snapshot, Failure> {
        let mut snapshot = Snapshot {
            revision: highest(&indexes),
            ..Snapshot::default()
        };
        for part in parts {
            match (part, &self.namespace) {
                (Part::Keys, _) => self.read_keys(&mut snapshot, max_bytes).await?,
                (Part::Services, Some(namespace)) => self.read_services(&mut snapshot, namespace).await?,
                (Part::Services, None) => {}
            }
        }
        self.indexes.lock().extend(indexes);
        Ok(snapshot)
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
            entries.iter().for_each(|entry| add_service(snapshot, namespace, entry));
        }
        // Read last, so that the services of a node that leaves meanwhile don't look deregistered.
        let (checks, _): (Vec<Value>, _) = self
            .get(&format!("{CHECKS_PATH}&filter=CheckID%3D%3D{AGENT_CHECK}"))
            .await?;
        let live = checks
            .iter()
            .filter(|check| check["CheckID"] == AGENT_CHECK && check["Status"] == "passing");
        snapshot.live_hosts = live.filter_map(|check| Some(check["Node"].as_str()?.into())).collect();
        Ok(())
    }

    async fn wait_for_change(&self, path: String) -> Result<(), Failure> {
        let index = self.indexes.lock().get(&path).copied().unwrap_or(0);
        loop {
            sleep(PAUSE).await;
            let response = self.http.get(&format!("{path}&index={index}&wait={WAIT}")).await?;
            if response.headers().get("x-consul-index") != Some(&index.into()) {
                return Ok(());
            }
        }
    }
}

fn add_service(snapshot: &mut Snapshot, namespace: &str, entry: &Value) {
    if let Some((name, id)) = copies::recognize(entry) {
        snapshot.copies.insert(name, id);
        return;
    }
    let has_agent = entry["Checks"]
        .as_array()
        .into_iter()
        .flatten()
        .any(|check| check["CheckID"] == AGENT_CHECK);
    match instance_from_consul(namespace, entry) {
        Ok(instance) if has_agent => snapshot.instances.push(instance),
        // No program will ever register it.
        Ok(mut instance) => {
            instance.annotations.insert(IMPORTED.into(), String::new());
            snapshot.permanent_instances.push(instance);
        }
        Err(reason) => {
            let name = format!("{} on {}", entry["Service"]["ID"], entry["Node"]["Node"]);
            snapshot.invalid_instances.insert(name, reason);
        }
    }
}

#[tonic::async_trait]
impl Source for Consul {
    fn connections(&self) -> &Connections {
        &self.http.connections
    }

    fn has_credentials(&self) -> bool {
        self.http.has_credentials()
    }

    async fn identify(&self) -> Result<Identity, Failure> {
        // The list is sorted by distance, so it starts with the server's own datacenter.
        let (datacenters, _): (Vec<String>, _) = self.get("/v1/catalog/datacenters").await?;
        // To a caller without a token, a Consul with ACLs looks empty. This call fails instead.
        if self.http.consul_token.is_none() {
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
        Ok(highest(&self.read_indexes(&Part::ALL).await?))
    }

    async fn snapshot(&self, max_bytes: usize) -> Result<Snapshot, Failure> {
        let indexes = self.read_indexes(&Part::ALL).await?;
        self.read_parts(&Part::ALL, indexes, max_bytes).await
    }

    async fn snapshot_of(&self, part: Part, after: i64, max_bytes: usize) -> Result<Option<Snapshot>, Failure> {
        let indexes = self.read_indexes(&[part]).await?;
        // Either both parts have changed, or Consul has gone back, which only a whole snapshot can tell.
        if highest(&indexes) <= after {
            return Ok(None);
        }
        // Operators move a key's writer once the import has passed its revision, so the services must not overtake it.
        if part == Part::Services && self.have_keys_changed().await? {
            return Ok(None);
        }
        let checked = highest(&indexes);
        let mut snapshot = self.read_parts(&[part], indexes, max_bytes).await?;
        if part == Part::Services {
            snapshot.revision = checked;
        }
        Ok(Some(snapshot))
    }

    /// The index of a prefix falls when Consul forgets a deletion. A missing key has the index of the whole store.
    async fn has_reached(&self, revision: i64) -> Result<bool, Failure> {
        let path = self.keys_path.replace('?', ".roster-import-probe?");
        let (IgnoredAny, index) = self.get(&path).await?;
        Ok(index >= revision)
    }

    fn can_hold(&self, key: &[u8]) -> bool {
        !key.starts_with(b"/")
    }

    async fn watch(&self, _revision: i64) -> Result<BoxStream<'static, Result<Changes, Failure>>, Failure> {
        sleep(SNAPSHOT_INTERVAL).await;
        Ok(stream::empty().boxed())
    }

    async fn wait_for_part(&self, part: Part) -> Result<Part, Failure> {
        let paths = self.watched_paths(part);
        if paths.is_empty() {
            return future::pending().await;
        }
        let queries = Vec::from_iter(paths.into_iter().map(|path| Box::pin(self.wait_for_change(path))));
        let (result, ..) = select_all(queries).await;
        result.map(|()| part)
    }

    async fn obstacles(&self, datacenter: &str) -> Result<Vec<String>, Failure> {
        self.find_obstacles(datacenter).await
    }

    fn show_locks(&self, is_shown: bool) {
        self.shows_locks.store(is_shown, Ordering::Relaxed);
    }

    async fn lease(&self, id: i64) -> Result<Option<Lease>, Failure> {
        Ok(self.session_leases.lock().contains(&id).then_some(Lease {
            ttl: COPY_TTL,
            remaining: COPY_TTL,
        }))
    }
}

fn highest(indexes: &Indexes) -> i64 {
    indexes.values().copied().max().unwrap_or(0)
}
