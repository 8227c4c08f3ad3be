//! A cluster of one node, without an API: the directed tests and the crash points use it.

use std::{
    error::Error,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use roster::{
    model::{ClusterId, Member, NodeId, NodeName, Term},
    node::{FORMAT_DELAY, MachineClock, Node, NodeParts},
    peer::{Peers, PeersConfig},
    raft::{Committed, Raft, RaftOptions},
    storage::{DataDir, Identity, LogStore, SnapshotStore},
    watch::{Hub, HubLimits},
};
use tokio::runtime::Handle;

use crate::writes::register_entry;

/// The maximum duration of every step, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The number of log records that are kept behind a snapshot. It is small, so that there is something to purge.
const KEPT: u64 = 10;

/// An error that prevents a test from running.
pub(super) type SetupError = Box<dyn Error + Send + Sync>;

/// The parts of node 1.
pub(super) struct SingleNode {
    pub(super) raft: Raft,
    pub(super) hub: Arc<Hub>,
    pub(super) peers: Arc<Peers>,
    pub(super) log: LogStore,
}

/// Returns the node's identity.
pub(super) fn identity() -> Result<Identity, SetupError> {
    Ok(Identity {
        cluster_id: ClusterId::new(0xc0ffee).ok_or("invalid cluster id")?,
        node_id: NodeId(1),
        name: NodeName::parse("n1")?,
    })
}

impl SingleNode {
    /// Starts the node from the contents of a directory.
    pub(super) async fn start(directory: &Path) -> Result<Self, SetupError> {
        let identity = identity()?;
        let data_dir = DataDir::open(directory)?;
        let log = LogStore::open(&data_dir, |error| panic!("the log failed: {error}"))?;
        data_dir.save_identity(&identity)?;
        let snapshots = SnapshotStore::open(&data_dir)?;
        roster::storage::verify_no_gap(&log, &snapshots)?;
        let hub = Hub::new(HubLimits::default());
        let peers = Peers::new(PeersConfig {
            name: identity.name.clone(),
            runtime: Handle::current(),
            connector: Default::default(),
        });
        let mut options = RaftOptions::new(identity, Handle::current());
        options.kept_behind_snapshot = KEPT;
        let raft = Raft::start(options, log.clone(), snapshots, Arc::clone(&hub), Arc::clone(&peers)).await?;
        Ok(Self { raft, hub, peers, log })
    }

    /// Bootstraps a cluster of this node alone, unless it has one, and waits until it leads. Returns its term.
    pub(super) async fn wait_until_leader(&self) -> Result<Term, SetupError> {
        let member = Member {
            node_id: NodeId(1),
            name: NodeName::parse("n1")?,
            peer_address: "127.0.0.1:1".to_owned(),
            client_address: String::new(),
            voter: true,
        };
        match self.raft.initialize(&[member]).await {
            Ok(()) | Err(roster::raft::InitializeError::AlreadyInitialized) => {}
            Err(error) => return Err(error.into()),
        }
        let mut leadership = self.raft.leadership();
        let leads = tokio::time::timeout(TIMEOUT, leadership.wait_for(|now| now.lead.is_some())).await;
        let lead = leads.map_err(|_elapsed| "the node didn't become the leader")??.lead;
        Ok(lead.ok_or("the node isn't the leader")?.term)
    }

    /// Starts the `node` layer. Shut it down before [`SingleNode::stop`].
    pub(super) fn node(&self) -> Result<Node, SetupError> {
        let identity = identity()?;
        Ok(Node::start(NodeParts {
            cluster_id: identity.cluster_id,
            node_id: identity.node_id,
            name: identity.name,
            raft: self.raft.clone(),
            hub: Arc::clone(&self.hub),
            peers: Arc::clone(&self.peers),
            clock: Arc::new(MachineClock),
            quorum_timeout: Duration::from_millis(450),
            format_delay: FORMAT_DELAY,
        }))
    }

    /// Registers a permanent instance.
    pub(super) async fn register(&self, term: Term, number: u64) -> Result<Committed, SetupError> {
        let proposal = self.raft.propose(term, register_entry(number));
        Ok(tokio::time::timeout(TIMEOUT, proposal)
            .await
            .map_err(|_elapsed| "the proposal timed out")??)
    }

    /// Writes a snapshot and waits until the log is purged up to it.
    pub(super) async fn snapshot(&self) -> Result<(), SetupError> {
        let before = self.raft.status().snapshot_index;
        self.raft.trigger_snapshot().await?;
        let begun = Instant::now();
        loop {
            let status = self.raft.status();
            if status.snapshot_index > before
                && status.purged_index.map(|purged| purged.0 + KEPT) >= status.snapshot_index.map(|index| index.0)
            {
                return Ok(());
            }
            if begun.elapsed() > TIMEOUT {
                return Err(format!("no snapshot was written, or the log wasn't purged: {status:?}").into());
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Stops the node and closes its directory.
    pub(super) async fn stop(self) -> Result<(), SetupError> {
        self.raft.shutdown().await;
        let log = self.log.clone();
        drop(self);
        log.flush_and_close()?;
        Ok(())
    }
}

/// Copies a directory as a crash could leave it: with everything that was written to its files, synced or not.
pub(super) fn copy(from: &Path, to: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy(&entry.path(), &target)?;
        } else {
            std::fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
