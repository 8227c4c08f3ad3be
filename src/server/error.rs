//! The errors of the server process.

use std::path::PathBuf;

use crate::{config::ConfigError, raft::BackupError, storage::Identity, transport::TlsError};

/// An error that stops a server, or prevents it from starting.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// An operating system call failed, for example while starting a thread or creating a directory.
    #[error("{context}: {error}")]
    System {
        context: String,
        #[source]
        error: std::io::Error,
    },
    #[error(transparent)]
    Data(#[from] crate::storage::OpenError),
    #[error("--data-dir {}: the directory belongs to node {} of cluster {}: check --name and --data-dir",
        path.display(), owner.name, owner.cluster_id)]
    WrongDataDir { path: PathBuf, owner: Identity },
    /// The node can't join its cluster.
    #[error("{0}")]
    Bootstrap(String),
    #[error(
        "cluster {cluster_id} is already running on {node}, but this node has no data. Restore this node's data \
         directory. If the data is lost, start the node with --join, and the cluster repairs it"
    )]
    AlreadyRunning { cluster_id: String, node: String },
    #[error(
        "this node was removed from its cluster; to add it again, start it with --join and an empty data directory"
    )]
    Removed,
    #[error("cannot start the agent: {0}; to use other ports, pass --port 0, or set them in a --config file")]
    Agent(#[from] crate::agent::StartError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("--restore: {0}")]
    Restore(#[from] BackupError),
    #[error(transparent)]
    Raft(#[from] crate::raft::StartError),
    #[error("the node stopped: {0}")]
    Fatal(String),
    #[error("stopped by SIGHUP; a node has nothing to reload, and ignores the signal under nohup")]
    Hangup,
}

impl ServerError {
    pub(super) fn system(context: impl Into<String>) -> impl FnOnce(std::io::Error) -> Self {
        let context = context.into();
        move |error| Self::System { context, error }
    }
}
