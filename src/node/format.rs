//! Raises the cluster's format once all members support a newer one (see [`FORMAT`](crate::wire::FORMAT)).
//!
//! The leader polls all members, learners included, until its own newest format is in use. It raises the format once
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
/// The number of times that the members are asked during this delay.
const CHECKS_PER_DELAY: u32 = 12;
/// The time limit for the proposal.
const PROPOSE_MAX: Duration = Duration::from_secs(1);

/// Raises the format while this node leads.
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
type Supported = Option<(u32, Instant)>;

impl FormatUpgrade {
    /// Runs until `stop` is cancelled or this binary's newest format is in use.
    pub(super) async fn run(self, stop: CancellationToken) {
        let mut supported = None;
        while self.in_use() < self.raft.newest_format() {
            let check = async {
                tokio::time::sleep(self.delay / CHECKS_PER_DELAY).await;
                self.check(supported).await
            };
            match stop.run_until_cancelled(check).await {
                Some(checked) => supported = checked,
                None => return,
            }
        }
    }

    fn in_use(&self) -> u32 {
        self.hub.view().state.format().number
    }

    /// Asks all members, and raises the format if they have supported a newer one long enough.
    async fn check(&self, supported: Supported) -> Supported {
        let term = self.raft.leadership().borrow().lead?.term;
        let members = self.raft.members();
        let formats = join_all(members.iter().map(|member| self.supported_by(member))).await;
        let newest = formats.into_iter().min()?;
        let newest = match self.hub.view().state.settings().format_max {
            0 => newest,
            max => newest.min(max),
        };
        if newest <= self.in_use() {
            return None;
        }
        let (format, since) = match supported {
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
    async fn supported_by(&self, member: &Member) -> u32 {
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
        let propose_by = self.clock.now() + PROPOSE_MAX;
        match self.proposer.write(write, Some(term), propose_by).await {
            Ok((_, CommandReply { result: Ok(_), .. })) => tracing::info!(format = number, "raised the format"),
            // The setting format_max has changed meanwhile.
            Ok((
                _,
                CommandReply {
                    result: Err(rejection), ..
                },
            )) => tracing::info!(%rejection, "did not raise the format"),
            // The next check tries again, here or on the next leader.
            Err(failure) => tracing::warn!(?failure, "could not raise the format"),
        }
    }
}
