//! The limits of the gRPC services. [`Limits`] owns all their budgets, queues and counters, and each
//! [`Connection`](connection::Connection) refers to it.
//!
//! A request passes these checks, in this order. `Api::serve` makes 3 to 5, and [`Limits::admit_write`] makes 6.
//!
//! | step | module | check |
//! |---|---|---|
//! | 1 | `time_slice`, `paced_input` | the token's share of CPU time, and the pace of the socket's input |
//! | 2 | `connection` | the memory of incomplete requests and unread responses |
//! | 3 | `admission` | the number of calls that start before other work has run |
//! | 4 | `stream_limits` | the number of streams; handlers also reserve watches and subscriptions |
//! | 5 | `request_body` | the timeout for the message, and a second admission if it is late |
//! | 6 | `cluster_shares`, `heavy_writes` | for a write: the token's share of the cluster; size and cost |
//! | 7 | `renewal_share`, `queues` | for a renewal or an expensive read: its turn |

pub(super) mod admission;
mod cluster_shares;
pub(super) mod connection;
mod credited_leases;
mod heavy_writes;
pub(super) mod log_throttles;
pub(super) mod paced_input;
mod queues;
mod renewal_share;
pub(super) mod request_body;
pub(super) mod shares;
pub(super) mod stream_limits;
mod time_slice;

use std::{
    fmt,
    sync::{Arc, LazyLock},
};

use tokio::time::{Instant, timeout_at};

use self::{
    admission::{AdmissionControl, PacedQueue},
    cluster_shares::ClusterShares,
    connection::Connections,
    credited_leases::CreditedLeases,
    heavy_writes::HeavyWrites,
    log_throttles::LogThrottles,
    queues::Queues,
    renewal_share::RenewalShares,
    shares::{Holder, Share},
    stream_limits::StreamLimits,
    time_slice::TimeSlices,
};
use crate::{
    model::Token,
    node::NodeError,
    watch::View,
    wire::{ApiError, command::Write},
};

#[derive(Default)]
pub(super) struct Limits {
    time_slices: TimeSlices,
    unauthenticated_input: PacedQueue,
    authenticated_input: PacedQueue,
    pub(super) credited_leases: CreditedLeases,
    connections: Connections,
    pub(super) admission: AdmissionControl,
    pub(super) streams: StreamLimits,
    cluster_shares: ClusterShares,
    heavy_writes: HeavyWrites,
    pub(super) renewals: RenewalShares,
    pub(super) queues: Queues,
    pub(super) logs: LogThrottles,
}

/// The reason why a write wasn't admitted.
pub(super) enum WriteRefused {
    /// The write exceeds a limit of its token.
    ForToken(Box<ApiError>),
    Overloaded(NodeError),
}

impl Limits {
    /// Returns the limits that all nodes in this process share, because they share the same runtime and memory.
    pub(super) fn of_process() -> &'static Self {
        static LIMITS: LazyLock<Box<Limits>> = LazyLock::new(Box::default);
        &LIMITS
    }

    #[cfg(test)]
    fn for_test() -> &'static Self {
        Box::leak(Box::default())
    }

    /// Waits until a write may be sent to the leader. Hold the returned shares until the write has completed.
    pub(super) async fn admit_write(
        &'static self,
        write: &Write,
        token: Option<&Token>,
        holder: Option<Holder>,
        view: Arc<View>,
        deadline: Instant,
    ) -> Result<Vec<Share>, WriteRefused> {
        let command = &write.request.command;
        let keys = heavy_writes::count_keys(&view.state, command);
        let mut shares = Vec::new();
        if let Some(token) = token.filter(|_| holder.is_some()) {
            heavy_writes::check_txn_key_limit(keys).map_err(WriteRefused::ForToken)?;
            let admit = Box::pin(timeout_at(
                deadline,
                self.cluster_shares.admit(token, command, &view.state),
            ));
            let call_kind = "writes waiting for a quota check";
            let result = admit
                .await
                .map_err(|_| WriteRefused::Overloaded(NodeError::Overloaded { call_kind }))?;
            shares = result.map_err(WriteRefused::ForToken)?;
        }
        // Don't keep an old state in memory while the write waits.
        drop(view);
        let heavy = self.heavy_writes.admit(write, keys, holder, deadline).await;
        shares.extend(heavy.map_err(WriteRefused::Overloaded)?);
        Ok(shares)
    }
}

/// Returns the name of each budget of this process, and the amount that calls hold.
pub(crate) fn budget_usage() -> impl Iterator<Item = (&'static str, usize)> {
    let limits = Limits::of_process();
    let streams = limits.streams.usage().into_iter();
    streams
        .chain(limits.heavy_writes.usage())
        .chain([limits.renewals.usage()])
}

/// Returns true if a token has had a backlog since the last call. Its tasks wait outside the runtime's queues.
pub fn take_slice_backlog() -> bool {
    Limits::of_process().time_slices.take_backlog()
}

impl fmt::Debug for Limits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Limits").finish_non_exhaustive()
    }
}
