//! The queues of calls that wait for the proposer. They are limited in length and size.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use crate::{
    model::{LeaseId, LogIndex, NodeId, Revision, Term},
    registry::{CommandReply, RenewalOutcome, Request},
    wire::request::Write,
};

/// The maximum number of waiting commands. Further callers must try again later.
pub(super) const WRITES_MAX: usize = 16_384;
/// The maximum encoded size of the waiting commands.
const WRITES_MAX_BYTES: usize = 32 << 20;
/// The maximum number of waiting calls that renew leases.
pub(super) const RENEWALS_MAX: usize = 4_096;

/// The number of renewals that make a batch worth sending without waiting for others.
const RENEWAL_BATCH_SIZE: usize = 256;

/// Returns whether these lists contain enough renewals for a batch. Stops at the first list that makes them enough.
pub(super) fn fill_a_batch<'a>(lists: impl IntoIterator<Item = &'a [LeaseId]>) -> bool {
    let mut renewals = 0;
    lists.into_iter().any(|ids| {
        renewals += ids.len();
        renewals >= RENEWAL_BATCH_SIZE
    })
}

/// The reason why the proposer has no result for a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// Not applied: this node doesn't lead, or not in the requested term. Contains the leader, if it is known.
    NotLeader(Option<NodeId>),
    /// Not applied: there was no quorum before the deadline.
    NoQuorum,
    /// Not applied: too many calls are waiting.
    Overloaded,
    /// Not applied: the node is shutting down.
    ShuttingDown,
    /// Not applied: no quorum of the voters has free disk space.
    DiskFull,
    /// The call may still be applied.
    Unknown,
}

/// A waiting write, and the channel for its reply.
pub(super) struct WaitingWrite {
    pub(super) request: Request,
    pub(super) term: Option<Term>,
    /// The deadline on the node's [`Clock`](super::Clock), which includes suspended time.
    pub(super) propose_by: Duration,
    /// The request as the log will contain it.
    pub(super) encoded: Bytes,
    pub(super) since: Instant,
    pub(super) reply: oneshot::Sender<Result<(LogIndex, CommandReply), Failure>>,
    _reserved: ReservedBytes,
}

/// The renewals of one caller, in ascending order and without duplicates.
pub(super) struct Renewals {
    pub(super) ids: Vec<LeaseId>,
    pub(super) term: Option<Term>,
    /// The deadline, as in [`WaitingWrite`].
    pub(super) propose_by: Duration,
    pub(super) since: Instant,
    pub(super) reply: oneshot::Sender<Result<(Vec<RenewalOutcome>, Revision), Failure>>,
}

/// A handle to the proposer.
#[derive(Clone)]
pub(super) struct ProposerHandle {
    writes: mpsc::Sender<WaitingWrite>,
    renewals: mpsc::Sender<Renewals>,
    clock_running: Arc<AtomicBool>,
    turns: Arc<AtomicU64>,
    waiting_bytes: Arc<AtomicUsize>,
}

/// The receiving side of the [`ProposerHandle`].
pub(super) struct Queues {
    pub(super) new_writes: mpsc::Receiver<WaitingWrite>,
    pub(super) new_renewals: mpsc::Receiver<Renewals>,
    pub(super) clock_running: Arc<AtomicBool>,
    /// The number of iterations of the proposer's loop.
    pub(super) turns: Arc<AtomicU64>,
}

/// A share of the byte limit for waiting commands. Dropping it returns the bytes.
struct ReservedBytes(Arc<AtomicUsize>, usize);

impl ReservedBytes {
    fn take(waiting: &Arc<AtomicUsize>, bytes: usize) -> Result<Self, Failure> {
        let share = Self(waiting.clone(), bytes);
        let before = waiting.fetch_add(bytes, Ordering::Relaxed);
        // A single command always fits, however large it is.
        if before > 0 && before + bytes > WRITES_MAX_BYTES {
            Err(Failure::Overloaded)
        } else {
            Ok(share)
        }
    }
}

impl Drop for ReservedBytes {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl ProposerHandle {
    /// Returns a handle, and the queues that receive its calls.
    pub(super) fn new() -> (Self, Queues) {
        let (writes, new_writes) = mpsc::channel(WRITES_MAX);
        let (renewals, new_renewals) = mpsc::channel(RENEWALS_MAX);
        let handle = Self {
            writes,
            renewals,
            clock_running: Arc::default(),
            turns: Arc::default(),
            waiting_bytes: Arc::default(),
        };
        let queues = Queues {
            new_writes,
            new_renewals,
            clock_running: Arc::clone(&handle.clock_running),
            turns: Arc::clone(&handle.turns),
        };
        (handle, queues)
    }

    /// Proposes a request if this node leads `term`, or any term for `None`, and can propose it before `propose_by`.
    /// Returns the reply once the request is applied. `encoded` must be the same request.
    pub(super) async fn write(
        &self,
        Write { request, encoded }: Write,
        term: Option<Term>,
        propose_by: Duration,
    ) -> Result<(LogIndex, CommandReply), Failure> {
        let (reply, answer) = oneshot::channel();
        let share = ReservedBytes::take(&self.waiting_bytes, encoded.len())?;
        let write = WaitingWrite {
            request,
            term,
            propose_by,
            encoded,
            since: Instant::now(),
            reply,
            _reserved: share,
        };
        send(&self.writes, write)?;
        // The proposer answers every call that it has received, unless it was dropped. In that case, the write may have
        // been proposed.
        answer.await.unwrap_or(Err(Failure::Unknown))
    }

    /// Renews leases under the same conditions. `ids` must be in ascending order, and the results have the same order.
    pub(super) async fn renew(
        &self,
        ids: Vec<LeaseId>,
        term: Option<Term>,
        propose_by: Duration,
    ) -> Result<(Vec<RenewalOutcome>, Revision), Failure> {
        let (reply, answer) = oneshot::channel();
        send(
            &self.renewals,
            Renewals {
                ids,
                term,
                propose_by,
                since: Instant::now(),
                reply,
            },
        )?;
        answer.await.unwrap_or(Err(Failure::Unknown))
    }

    /// Returns whether this node leads and its lease clock is running.
    pub(super) fn clock_running(&self) -> bool {
        self.clock_running.load(Ordering::Relaxed)
    }

    /// Returns how often the proposer's loop has run.
    pub(super) fn turns(&self) -> u64 {
        self.turns.load(Ordering::Relaxed)
    }
}

fn send<T>(queue: &mpsc::Sender<T>, item: T) -> Result<(), Failure> {
    queue.try_send(item).map_err(|error| match error {
        mpsc::error::TrySendError::Full(_) => Failure::Overloaded,
        mpsc::error::TrySendError::Closed(_) => Failure::ShuttingDown,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewals_of_several_calls_fill_a_batch() {
        let list = |count: u64| (1..=count).map(LeaseId).collect::<Vec<_>>();
        let (one, most, all) = (
            list(1),
            list(RENEWAL_BATCH_SIZE as u64 - 1),
            list(RENEWAL_BATCH_SIZE as u64),
        );
        let are = |lists: &[&Vec<LeaseId>]| fill_a_batch(lists.iter().map(|ids| ids.as_slice()));
        assert!(!are(&[]));
        assert!(!are(&[&most]));
        assert!(are(&[&all]));
        assert!(are(&[&most, &one]));
        assert!(are(&vec![&one; RENEWAL_BATCH_SIZE]));
        assert!(!are(&vec![&one; RENEWAL_BATCH_SIZE - 1]));
    }

    #[test]
    fn byte_limit_admits_one_large_command() {
        let waiting = Arc::new(AtomicUsize::new(0));
        let large = ReservedBytes::take(&waiting, WRITES_MAX_BYTES + 1)
            .map_err(drop)
            .unwrap();
        assert_eq!(ReservedBytes::take(&waiting, 1).map(drop), Err(Failure::Overloaded));
        drop(large);
        assert_eq!(waiting.load(Ordering::Relaxed), 0);
        assert!(ReservedBytes::take(&waiting, 1).is_ok());
    }
}
