//! A single-node cluster without the gRPC API. Used by the crash point tests, and by the tests in `directed.rs`, which
//! each target one specific injected bug.

use std::{error::Error, ops::Deref, path::Path, sync::Arc, time::Duration};

use roster::node::{FORMAT_UPGRADE_DELAY, Node, SystemClock};
use roster_api::transport::Connector;
use roster_core::{
    model::{LogIndex, Member, Term},
    wire::log::Proposal,
};
use roster_raft::{
    raft::CommittedEntry,
    storage::{DataDir, Identity, LogStore, SnapshotStore},
};
use tokio::runtime::Handle;

use crate::harness::{
    in_process::{self, RaftNode, Settings},
    poll,
    writes::registration_entry,
};

/// The timeout for each operation. It is generous to allow for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The number of log entries to retain behind a snapshot. The value is small, so that a snapshot causes some entries to
/// be purged.
const RETAINED_ENTRIES: u64 = 10;

/// An error that prevents a test from running.
pub(super) type SetupError = Box<dyn Error + Send + Sync>;

/// The only node of the cluster, and its Raft log.
pub(super) struct SingleNode {
    inner: RaftNode,
    pub(super) log: LogStore,
}

impl Deref for SingleNode {
    type Target = RaftNode;

    fn deref(&self) -> &RaftNode {
        &self.inner
    }
}

fn member() -> Member {
    in_process::member(1, "127.0.0.1:1".to_owned())
}

pub(super) fn identity() -> Identity {
    in_process::identity(&member())
}

impl SingleNode {
    /// Starts the node with `directory` as its data directory, loading any existing state.
    pub(super) async fn start(directory: &Path) -> Result<Self, SetupError> {
        let settings = Settings {
            log_kept_entries: RETAINED_ENTRIES,
            ..Settings::default()
        };
        Self::start_with(directory, settings).await
    }

    /// Starts the node with the low snapshot threshold that [`SingleNode::snapshot`] requires.
    pub(super) async fn start_for_snapshots(directory: &Path) -> Result<Self, SetupError> {
        Self::start_with(directory, Settings::short_log(RETAINED_ENTRIES)).await
    }

    async fn start_with(directory: &Path, settings: Settings) -> Result<Self, SetupError> {
        let identity = identity();
        let data_dir = DataDir::open(directory)?;
        let log = LogStore::open(&data_dir, |error| panic!("log storage error: {error}"))?;
        data_dir.save_identity(&identity)?;
        let snapshots = SnapshotStore::open(&data_dir)?;
        roster_raft::storage::verify_no_gap(&log, &snapshots)?;
        let (connector, runtime) = (Connector::default(), Handle::current());
        let inner = RaftNode::start(identity, settings, log.clone(), snapshots, connector, runtime).await?;
        Ok(Self { inner, log })
    }

    /// Bootstraps a single-node cluster if necessary, waits for the node to become leader, and returns its term.
    pub(super) async fn wait_until_leader(&self) -> Result<Term, SetupError> {
        self.raft.initialize(&[member()]).await?;
        let mut leadership = self.raft.leadership();
        let elected = tokio::time::timeout(TIMEOUT, leadership.wait_for(|now| now.lead.is_some())).await;
        let lead = elected.map_err(|_elapsed| "the node didn't become the leader")??.lead;
        Ok(lead.ok_or("the node isn't the leader")?.term)
    }

    /// Starts a [`Node`] on top of the Raft instance. The caller must shut the `Node` down before calling
    /// [`SingleNode::stop`].
    pub(super) fn spawn_node(&self) -> Node {
        roster_harness::start_node!(self, Arc::new(SystemClock), FORMAT_UPGRADE_DELAY)
    }

    /// Registers a permanent instance.
    pub(super) async fn register(&self, term: Term, number: u64) -> Result<CommittedEntry, SetupError> {
        self.commit(term, registration_entry(number)).await
    }

    async fn commit(&self, term: Term, entry: Proposal) -> Result<CommittedEntry, SetupError> {
        let proposal = self.raft.propose(term, entry);
        Ok(tokio::time::timeout(TIMEOUT, proposal)
            .await
            .map_err(|_elapsed| "the proposal timed out")??)
    }

    /// Makes the node take a snapshot, and waits until it has purged its log.
    pub(super) async fn snapshot(&self, term: Term) -> Result<(), SetupError> {
        let index = self.commit(term, self.snapshot_trigger_entry()).await?.index;
        // The log is purged in batches, so slightly more than `RETAINED_ENTRIES` may remain.
        let min_purged = LogIndex(index.0.saturating_sub(2 * RETAINED_ENTRIES));
        let result = poll(TIMEOUT, Duration::from_millis(2), async || {
            let status = self.raft.status();
            (status.snapshot_index >= Some(index) && status.purged_index >= Some(min_purged)).then_some(())
        })
        .await;
        result.ok_or_else(|| format!("timed out waiting for a snapshot and a purge: {:?}", self.raft.status()).into())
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
