//! Reads a ZooKeeper's tree, one node after another. ZooKeeper has no history, so the import polls.

mod acl;
mod client;
mod copies;
mod tree;
mod wire;

use std::{mem, time::Duration};

use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

pub(in crate::cli::import) use self::tree::IMPORTED;
use self::{
    client::Client,
    tree::{DATA_PREFIX, STATS_PREFIX, Tree},
};
use super::{
    Changes, Identity, Snapshot, Source,
    connection::{Connections, Protocol, connection_failure},
    secret::Login,
    tls::TlsVariables,
};
use crate::{cli::failure::Failure, mount::Mounts};

/// The subtree with ZooKeeper's own configuration and quotas.
const OWN_PATH: &str = "/zookeeper";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The pause after a snapshot is this many times as long as the snapshot took, up to `PAUSE_MAX`.
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(2);
const NODES_PER_ROUND_TRIP: usize = 64;

pub(in crate::cli::import) struct Zookeeper {
    pub(in crate::cli::import) connections: Connections,
    pub(in crate::cli::import) login: Option<Login>,
    pub(in crate::cli::import) mounts: Mounts,
    /// The subtrees to copy, together with their ancestors.
    pub(in crate::cli::import) included: Vec<String>,
    pub(in crate::cli::import) excluded: Vec<String>,
    pub(in crate::cli::import) drop_acls: bool,
    pub(in crate::cli::import) state: Mutex<State>,
}

#[derive(Default)]
pub(in crate::cli::import) struct State {
    /// The sessions that aren't in use. Starting one is a transaction, which would look like a change.
    idle: Vec<Client>,
    /// The zxid before the last snapshot.
    zxid: i64,
    pause: Duration,
}

impl Zookeeper {
    pub(in crate::cli::import) const PROTOCOL: Protocol = Protocol {
        name: "ZooKeeper",
        default_port: 2181,
        alpn: b"",
        tls_variables: TlsVariables::NONE,
        prefers_tls: || false,
    };
    /// The prefix of the keys in which Roster stores nodes.
    pub(in crate::cli::import) const KEY_PREFIX: &str = "/zookeeper/";

    fn release(&self, client: Client) {
        self.state.lock().idle.push(client);
    }

    /// Returns a session whose server has caught up with the leader.
    async fn connect(&self) -> Result<Client, Failure> {
        let idle = self.state.lock().idle.pop();
        if let Some(mut client) = idle
            && client.sync().await.is_ok()
        {
            return Ok(client);
        }
        self.connections.call(|server| self.connect_to(server)).await
    }

    async fn connect_to(&self, server: usize) -> Result<Client, Failure> {
        let stream = self
            .connections
            .connector
            .open(self.connections.urls[server].clone())
            .await;
        Client::start(stream.map_err(|error| connection_failure(&error))?, self.login.as_ref()).await
    }

    fn is_selected(&self, path: &str) -> bool {
        self.included
            .iter()
            .any(|root| is_within(path, root) || is_within(root, path))
            && !self.excluded.iter().any(|root| is_within(path, root))
            && !is_within(path, OWN_PATH)
    }
}

#[tonic::async_trait]
impl Source for Zookeeper {
    fn connections(&self) -> &Connections {
        &self.connections
    }

    fn has_credentials(&self) -> bool {
        self.login.is_some() || self.connections.has_certificate
    }

    async fn identify(&self) -> Result<Identity, Failure> {
        let mut client = self.connect().await?;
        let roots = client.read(self.included.clone()).await?;
        client.close().await;
        let found = Vec::from_iter(roots.into_iter().map(|node| node.path));
        if let Some(path) = self.included.iter().find(|path| !found.contains(path)) {
            return Err(Failure::Other(format!("--path: ZooKeeper has no node {path:?}")));
        }
        Ok(Identity {
            // Another selection needs another journal, or else the nodes that it leaves out would look deleted.
            name: format!("ZooKeeper {:?} without {:?}", self.included, self.excluded),
            urls: self.connections.sorted_urls(),
            etcd_cluster_id: None,
        })
    }

    async fn revision(&self) -> Result<i64, Failure> {
        Ok(self.snapshot(usize::MAX).await?.revision)
    }

    async fn snapshot(&self, max_bytes: usize) -> Result<Snapshot, Failure> {
        // Otherwise, spare sessions would expire later, which looks like a change.
        if self.state.lock().idle.len() > 1 {
            self.close().await;
        }
        let mut client = self.connect().await?;
        let started_at = Instant::now();
        let mut tree = Tree::new(max_bytes);
        let mut unread = vec!["/".to_owned()];
        while !unread.is_empty() {
            let paths = unread.split_off(unread.len().saturating_sub(NODES_PER_ROUND_TRIP));
            let nodes = client.read(paths).await;
            for mut node in nodes.map_err(|failure| self.connections.excuse(failure))? {
                node.children.sort();
                let parent = node.path.trim_end_matches('/');
                let children = node.children.iter().map(|name| format!("{parent}/{name}"));
                unread.extend(children.filter(|path| self.is_selected(path)));
                tree.add(node, &self.mounts)?;
            }
        }
        let mut state = self.state.lock();
        (state.zxid, state.pause) = (client.zxid, (started_at.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX));
        state.idle.push(client);
        tree.finish(self.drop_acls)
    }

    fn is_bookkeeping(&self, key: &[u8]) -> bool {
        key.starts_with(STATS_PREFIX.as_bytes())
    }

    fn can_hold(&self, key: &[u8]) -> bool {
        let key = String::from_utf8_lossy(key);
        let path = key.strip_prefix(DATA_PREFIX).or(key.strip_prefix(STATS_PREFIX));
        path.is_some_and(|path| path.starts_with('/') && self.is_selected(path))
    }

    async fn watch(&self, _revision: i64) -> Result<BoxStream<'static, Result<Changes, Failure>>, Failure> {
        let pause = self.state.lock().pause;
        sleep(pause.max(POLL_INTERVAL)).await;
        loop {
            let client = self.connect().await?;
            let has_changed = client.zxid != self.state.lock().zxid;
            self.release(client);
            if has_changed {
                return Ok(stream::empty().boxed());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn close(&self) {
        let idle = mem::take(&mut self.state.lock().idle);
        for client in idle {
            client.close().await;
        }
    }
}

fn is_within(path: &str, root: &str) -> bool {
    let rest = path.strip_prefix(root.trim_end_matches('/'));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}
