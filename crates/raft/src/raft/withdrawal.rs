//! Takes this node out of its cluster once its log is proven wrong (docs/design/members.md).
//!
//! Raft stops, so the data stays as it is. The process keeps running, so that it can report the cause. The quarantine
//! is stored in the data directory, and applies again after a restart.

use std::{sync::Arc, time::Duration};

use super::{Raft, shared::SharedState};
use crate::{
    blocking,
    storage::{Quarantine, QuarantineCause},
};

const SAVE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Raft {
    /// Returns the cause of this node's quarantine, if it is quarantined. A quarantine never ends while Raft exists.
    pub fn quarantine(&self) -> Option<QuarantineCause> {
        self.shared.standing.cause()
    }

    pub async fn wait_for_quarantine(&self) -> QuarantineCause {
        self.shared.standing.wait_for_quarantine(None).await.cause
    }

    /// Waits until this node's data is of no use to the cluster: it has lost entries, and a leader that has its
    /// committed entries has a quorum without it. Never returns for a node that has diverged, because no other node may
    /// have its writes.
    pub async fn wait_until_replaceable(&self) {
        self.wait_for_quarantine().await;
        // Until then, the leader's quorum may rest on what this node acknowledged before.
        tokio::time::sleep(self.shared.options.timings.liveness_timeout()).await;
        self.shared.standing.replaceable.notified().await;
        if self.quarantine() == Some(QuarantineCause::Diverged) {
            std::future::pending::<()>().await;
        }
    }
}

impl SharedState {
    /// Quarantines this node. It takes no part in Raft once this returns.
    pub(super) fn withdraw(&self, quarantine: Quarantine) {
        self.standing.set_quarantine(quarantine);
        self.stopping.cancel();
    }
}

/// Waits until this node is quarantined. Then stops openraft, and stores the quarantine unless it `is_stored`. If a
/// loss later turns out to be a divergence, stores that too.
pub(super) async fn stop_when_quarantined(raft: Arc<SharedState>, is_stored: bool) {
    let quarantine = raft.standing.wait_for_quarantine(None).await;
    log_quarantine(&quarantine);
    let save = async {
        if !is_stored {
            save_eventually(&raft, &quarantine).await;
        }
    };
    tokio::join!(raft.stop_core(), save);
    let divergence = raft.standing.wait_for_quarantine(Some(quarantine.cause)).await;
    log_quarantine(&divergence);
    save_eventually(&raft, &divergence).await;
}

fn log_quarantine(Quarantine { cause, evidence }: &Quarantine) {
    match cause {
        QuarantineCause::LostEntries => tracing::error!(
            target: "roster::raft::quarantine",
            evidence,
            "this data directory lacks log entries that this node has acknowledged: the node is quarantined, and \
             neither votes nor serves until it is repaired"
        ),
        QuarantineCause::Diverged => tracing::error!(
            target: "roster::raft::quarantine",
            evidence,
            "the leader lacks log entries that this node has committed: the node is quarantined, and neither votes \
             nor serves; keep its data directory, which may have the only copy of some writes"
        ),
    }
}

async fn save_eventually(raft: &SharedState, quarantine: &Quarantine) {
    let mut is_retry = false;
    loop {
        let (data_dir, quarantine) = (raft.snapshots.data_dir().clone(), quarantine.clone());
        let Ok(Err(error)) = blocking::run(move || data_dir.save_quarantine(&quarantine)).await else {
            return;
        };
        if !std::mem::replace(&mut is_retry, true) {
            tracing::error!(
                target: "roster::raft::quarantine",
                %error,
                "cannot store the quarantine: do not restart this node before its disk accepts writes"
            );
        }
        tokio::time::sleep(SAVE_RETRY_INTERVAL).await;
    }
}
