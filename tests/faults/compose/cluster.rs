//! Sends requests to the nodes of a compose project, and samples their status.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use roster_core::wire::v1::{self, GetStateHashRequest, cluster_client::ClusterClient, selector::Scope};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::{Channel, Endpoint};

use super::docker::{Project, node_name};
use crate::{
    history::Event,
    recorder::Recorder,
    traffic::{Target, node_sample, node_status},
};

/// The interval between status samples of a node.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// The timeout of a status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The nodes' state hashes are compared at the highest applied index plus this margin. The margin is small, so that all
/// nodes reach that index quickly.
const HASH_INDEX_MARGIN: i64 = 5;
const HASH_TIMEOUT: Duration = Duration::from_secs(5);
const HASH_ATTEMPTS: u32 = 10;

/// The nodes of a compose project.
pub(super) struct Cluster {
    pub(super) project: Project,
    nodes: usize,
    /// The number of times each node was started.
    starts: Vec<Arc<AtomicU32>>,
}

impl Cluster {
    pub(super) fn new(project: Project, nodes: usize) -> Self {
        Self {
            project,
            nodes,
            starts: (0..nodes).map(|_| Arc::default()).collect(),
        }
    }

    pub(super) fn all_nodes(&self) -> Vec<usize> {
        (0..self.nodes).collect()
    }

    /// Increments a node's start count. Call this immediately before or after starting the node.
    pub(super) fn increment_start_count(&self, node: usize) {
        self.starts[node].fetch_add(1, Ordering::SeqCst);
    }

    /// Runs Docker commands on a blocking thread, so that they don't stall the test clients.
    pub(super) async fn run_docker<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Project) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let project = self.project.clone();
        tokio::task::spawn_blocking(move || work(&project))
            .await
            .map_err(io::Error::other)?
    }

    /// Returns the addresses at which clients reach the nodes.
    pub(super) fn target(&self) -> Target {
        let uri = |node: usize| {
            let uri = format!("http://127.0.0.1:{}", self.project.port(node));
            uri.parse().expect("an IP address and a port make a valid URI")
        };
        Target {
            nodes: self
                .all_nodes()
                .into_iter()
                .map(|node| (node_name(node), uri(node)))
                .collect(),
            connector: Default::default(),
        }
    }

    /// Returns the status of each node.
    pub(super) async fn statuses(&self) -> Vec<Option<v1::GetNodeStatusResponse>> {
        let target = self.target();
        let requests = self
            .all_nodes()
            .into_iter()
            .map(|node| node_status(&target, node, STATUS_TIMEOUT));
        join_all(requests).await.into_iter().map(Result::ok).collect()
    }

    /// Returns the node that reports itself as leader, preferring the highest term.
    pub(super) async fn leader(&self) -> Option<usize> {
        let statuses = self.statuses().await;
        let leaders = statuses.iter().enumerate().filter_map(|(node, status)| {
            let status = status.as_ref().filter(|status| status.role == "leader")?;
            Some((status.header.as_ref().map_or(0, |header| header.term), node))
        });
        leaders.max().map(|(_, node)| node)
    }

    /// Waits until each of `nodes` serves a linearizable list. On timeout, returns the failing node's name and last
    /// error.
    pub(super) async fn wait_ready(&self, nodes: &[usize], time_limit: Duration) -> Result<(), String> {
        let deadline = Instant::now() + time_limit;
        for &node in nodes {
            while let Err(reason) = self.check_ready(node).await {
                if Instant::now() >= deadline {
                    return Err(format!(
                        "{} was not ready within {time_limit:?}: {reason}",
                        node_name(node)
                    ));
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Returns true if the node votes, and no membership change is in progress.
    pub(super) async fn is_voter(&self, node: usize) -> bool {
        let role = self.statuses().await.swap_remove(node).unwrap_or_default().role;
        let mut client = ClusterClient::new(self.channel(node));
        let members = timeout(
            STATUS_TIMEOUT * 2,
            client.list_members(v1::ListMembersRequest::default()),
        )
        .await;
        ["follower", "leader"].contains(&role.as_str())
            && matches!(members, Ok(Ok(members)) if !members.get_ref().change_in_progress)
    }

    /// Returns an error unless the node serves a linearizable list.
    pub(super) async fn check_ready(&self, node: usize) -> Result<(), String> {
        let selector = v1::Selector {
            scope: Some(Scope::AllServices(true)),
            ..v1::Selector::default()
        };
        let mut request = tonic::Request::new(v1::ListRequest {
            selector: Some(selector),
            page_size: 1,
            ..v1::ListRequest::default()
        });
        request.set_timeout(STATUS_TIMEOUT * 2);
        let mut registry = v1::registry_client::RegistryClient::new(self.channel(node));
        match timeout(STATUS_TIMEOUT * 2, registry.list(request)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(status)) => Err(status.message().to_owned()),
            Err(_elapsed) => Err("no response".to_owned()),
        }
    }

    /// Returns the state hashes of all nodes at one log index, or the last error if every attempt failed.
    pub(super) async fn state_hashes(&self) -> Result<Vec<v1::GetStateHashResponse>, String> {
        let mut last_error = "no node returned its status".to_owned();
        for _ in 0..HASH_ATTEMPTS {
            let max_applied = self.max_applied_index().await;
            let Some(at_index) = max_applied.map(|max_applied| max_applied + HASH_INDEX_MARGIN) else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            let requests = self.all_nodes().into_iter().map(|node| {
                let mut client = ClusterClient::new(self.channel(node));
                async move { timeout(HASH_TIMEOUT, client.get_state_hash(GetStateHashRequest { at_index })).await }
            });
            let mut hashes = Vec::new();
            for response in join_all(requests).await {
                match response {
                    Ok(Ok(response)) => hashes.push(response.into_inner()),
                    Ok(Err(status)) => last_error = status.message().to_owned(),
                    Err(_elapsed) => last_error = format!("no state hash at index {at_index} within {HASH_TIMEOUT:?}"),
                }
            }
            if hashes.len() == self.nodes {
                return Ok(hashes);
            }
        }
        Err(last_error)
    }

    /// Waits for all nodes to catch up to the highest applied index, and returns that index.
    pub(super) async fn wait_for_all_to_catch_up(&self, time_limit: Duration) -> Option<u64> {
        let deadline = Instant::now() + time_limit;
        let max_applied = self.max_applied_index().await?;
        loop {
            let statuses = self.statuses().await;
            let caught_up = |status: &Option<v1::GetNodeStatusResponse>| {
                status
                    .as_ref()
                    .is_some_and(|status| status.applied_index >= max_applied)
            };
            if statuses.iter().all(caught_up) {
                return u64::try_from(max_applied).ok();
            }
            if Instant::now() >= deadline {
                return None;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn max_applied_index(&self) -> Option<i64> {
        let statuses = self.statuses().await;
        statuses.iter().flatten().map(|status| status.applied_index).max()
    }

    /// Periodically records a node's status until the returned handle is dropped.
    pub(super) fn spawn_sampler(&self, node: usize, recorder: Recorder) -> AbortOnDropHandle<()> {
        let (target, starts) = (self.target(), Arc::clone(&self.starts[node]));
        AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                let (sent, start_count) = (recorder.now(), starts.load(Ordering::SeqCst));
                let response = node_status(&target, node, STATUS_TIMEOUT).await;
                // Discard the sample if the node restarted during the request: either process could have responded.
                if let Ok(status) = response
                    && starts.load(Ordering::SeqCst) == start_count
                {
                    let sample = node_sample(
                        &node_name(node),
                        (sent, recorder.now()),
                        status,
                        start_count.saturating_sub(1),
                    );
                    recorder.record(Event::Sample(sample));
                }
                sleep(SAMPLE_INTERVAL).await;
            }
        }))
    }

    fn channel(&self, node: usize) -> Channel {
        let uri = format!("http://127.0.0.1:{}", self.project.port(node));
        let endpoint = Endpoint::from_shared(uri).expect("an IP address and a port make a valid URI");
        endpoint.connect_timeout(STATUS_TIMEOUT).connect_lazy()
    }
}
