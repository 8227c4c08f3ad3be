//! Upgrades the cluster's data format once all members support a newer one (see [`FORMAT`](crate::wire::FORMAT)).
//!
//! The leader polls all members, learners included, until its own newest format is in use. It upgrades the format once
//! all members have supported a newer one for the configured delay. Until then, any member can be downgraded.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Clock, proposer::ProposerHandle};
use crate::{
    model::{Member, NodeId, Term},
    peer::Peers,
    raft::Raft,
    registry::{CommandReply, Format},
    watch::Hub,
    wire::request::Write,
};

/// The time for which all members must support a newer format before it is used.
pub const FORMAT_DELAY: Duration = Duration::from_secs(60);
/// The number of times that the members are polled per [`FORMAT_DELAY`].
const CHECKS_PER_DELAY: u32 = 12;
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Upgrades the data format while this node is the leader.
pub(super) struct FormatUpgrade {
    pub(super) node_id: NodeId,
    pub(super) raft: Raft,
    pub(super) hub: Arc<Hub>,
    pub(super) peers: Arc<Peers>,
    pub(super) proposer: ProposerHandle,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) delay: Duration,
}

/// The newest format that all members support, and the time at which that was first observed.
type UpgradeCandidate = Option<(u32, Instant)>;

impl FormatUpgrade {
    /// Runs until `stop` is cancelled or this binary's newest format is in use.
    pub(super) async fn run(self, stop: CancellationToken) {
        let mut candidate = None;
        while self.active_format() < self.raft.newest_format() {
            let check = async {
                tokio::time::sleep(self.delay / CHECKS_PER_DELAY).await;
                self.check(candidate).await
            };
            match stop.run_until_cancelled(check).await {
                Some(next) => candidate = next,
                None => return,
            }
        }
    }

    fn active_format(&self) -> u32 {
        self.hub.view().state.format().number
    }

    /// Polls all members, and upgrades the format if they have supported a newer one long enough.
    async fn check(&self, candidate: UpgradeCandidate) -> UpgradeCandidate {
        let term = self.raft.leadership().borrow().lead?.term;
        let members = self.raft.members();
        let formats = join_all(members.iter().map(|member| self.newest_format_of(member))).await;
        let newest = formats.into_iter().min()?;
        let newest = match self.hub.view().state.settings().format_max {
            0 => newest,
            max => newest.min(max),
        };
        if newest <= self.active_format() {
            return None;
        }
        let (format, since) = match candidate {
            Some((format, since)) => (format.min(newest), since),
            None => (newest, Instant::now()),
        };
        if since.elapsed() < self.delay {
            return Some((format, since));
        }
        self.propose(format, term).await;
        None
    }

    /// Returns the newest format that a member supports, or 0 if it doesn't respond.
    async fn newest_format_of(&self, member: &Member) -> u32 {
        if member.node_id == self.node_id {
            return self.raft.newest_format();
        }
        match self.peers.hello(&member.peer_address).await {
            Ok(hello) if hello.node_id == member.node_id.0 => hello.format,
            Ok(_) | Err(_) => 0,
        }
    }

    async fn propose(&self, number: u32, term: Term) {
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let write = Write::set_format(Format { number, version });
        let propose_by = self.clock.now() + PROPOSE_TIMEOUT;
        match self.proposer.write(write, Some(term), propose_by).await {
            Ok((_, CommandReply { result: Ok(_), .. })) => tracing::info!(format = number, "format upgraded"),
            // The `format_max` setting was lowered concurrently.
            Ok((
                _,
                CommandReply {
                    result: Err(rejection), ..
                },
            )) => tracing::info!(%rejection, "format upgrade rejected"),
            // The next check tries again, here or on the next leader.
            Err(failure) => tracing::warn!(?failure, "format upgrade failed"),
        }
    }
}
