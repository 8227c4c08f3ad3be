//! Reads instances through Eureka's REST API. Eureka has no keys, revisions or watches, so the import polls.

mod copies;

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use crc32c::crc32c_append;
use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use memchr::memmem;
use serde_json::Value;
use tokio::time::sleep;

use super::{
    Changes, Identity, Snapshot, Source,
    connection::{Connections, Protocol},
    http_client::HttpClient,
    secret::Login,
    tls::TlsVariables,
};
use crate::{agent::eureka::instance_from_eureka, cli::failure::Failure, model::Namespace};

const PATH_DEFAULT: &str = "eureka";
const RENEWAL_FIELD: &[u8] = br#""lastRenewalTimestamp":"#;
const POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(in crate::cli::import) struct Eureka {
    http: HttpClient,
    apps_path: String,
    namespace: Namespace,
    /// The fingerprint of the last response that was parsed.
    parsed: AtomicU32,
}

impl Eureka {
    pub(in crate::cli::import) const PROTOCOL: Protocol = Protocol {
        name: "Eureka",
        default_port: 8761,
        alpn: b"http/1.1",
        tls_variables: TlsVariables::NONE,
        prefers_tls: || false,
    };

    pub(in crate::cli::import) fn new(
        connections: Connections,
        path: Option<&str>,
        login: Option<Login>,
        namespace: Namespace,
    ) -> Self {
        Self {
            http: HttpClient::new(connections, login, None),
            apps_path: format!("/{}/apps", path.unwrap_or(PATH_DEFAULT)),
            namespace,
            parsed: AtomicU32::default(),
        }
    }

    async fn applications(&self) -> Result<Value, Failure> {
        let response = self.http.get(&self.apps_path).await?;
        self.parsed.store(fingerprint(response.body()), Ordering::Relaxed);
        match serde_json::from_slice::<Value>(response.body()) {
            Ok(mut body) if body["applications"].is_object() => Ok(body["applications"]["application"].take()),
            _ => Err(self.connections().excuse(Failure::Other(format!(
                "the response to {} is not Eureka's: pass its clients' URL, such as http://HOST:8761/eureka",
                self.apps_path
            )))),
        }
    }
}

#[tonic::async_trait]
impl Source for Eureka {
    fn connections(&self) -> &Connections {
        &self.http.connections
    }

    fn has_credentials(&self) -> bool {
        self.http.has_credentials()
    }

    async fn identify(&self) -> Result<Identity, Failure> {
        self.applications().await?;
        Ok(Identity {
            name: format!("Eureka {}", self.apps_path),
            urls: self.http.connections.sorted_urls(),
            etcd_cluster_id: None,
        })
    }

    async fn revision(&self) -> Result<i64, Failure> {
        Ok(0)
    }

    async fn snapshot(&self, _max_bytes: usize) -> Result<Snapshot, Failure> {
        let applications = self.applications().await?;
        let mut snapshot = Snapshot::default();
        for instance in elements(&applications)
            .iter()
            .flat_map(|app| elements(&app["instance"]))
        {
            if let Some((name, id)) = copies::recognize(instance) {
                snapshot.copies.insert(name, id);
                continue;
            }
            match instance_from_eureka(&self.namespace, instance) {
                Ok(record) => snapshot.instances.push(record),
                Err(reason) => {
                    let id = instance.get("instanceId").unwrap_or(&instance["hostName"]);
                    snapshot
                        .invalid_instances
                        .insert(format!("{id} of {}", instance["app"]), reason);
                }
            }
        }
        Ok(snapshot)
    }

    fn has_keys(&self) -> bool {
        false
    }

    async fn watch(&self, _revision: i64) -> Result<BoxStream<'static, Result<Changes, Failure>>, Failure> {
        loop {
            sleep(POLL_INTERVAL).await;
            if fingerprint(self.http.get(&self.apps_path).await?.body()) != self.parsed.load(Ordering::Relaxed) {
                return Ok(stream::empty().boxed());
            }
        }
    }
}

/// Hashes a response without the times of the heartbeats. That is much faster than parsing it.
fn fingerprint(body: &[u8]) -> u32 {
    let (mut sum, mut start) = (0, 0);
    for index in memmem::find_iter(body, RENEWAL_FIELD) {
        sum = crc32c_append(sum, &body[start..index]);
        start = index + RENEWAL_FIELD.len();
        start += body[start..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    }
    crc32c_append(sum, &body[start..])
}

/// Returns the elements of a list. Old servers leave out the brackets around a single element.
fn elements(list: &Value) -> &[Value] {
    match list {
        Value::Array(elements) => elements,
        Value::Null => &[],
        element => std::slice::from_ref(element),
    }
}
