//! Makes the read from which a discovery or a watched key starts: a current one or, without a quorum, a stale one.

use std::{pin::pin, time::Duration};

use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

use crate::{Client, ClockInstant, Error, ErrorKind};

/// The time that other nodes get to offer a newer stale result than the first.
const NEWER_RESULT_WAIT: Duration = Duration::from_millis(200);

/// The result of a read.
pub(crate) trait Reading: Send + 'static {
    /// Returns the time at which the result is known to have been current.
    fn current_at(&self) -> Option<ClockInstant>;

    fn is_empty(&self) -> bool;

    fn is_younger_than(&self, age: Duration) -> bool {
        self.current_at().is_some_and(|at| at.elapsed() < age)
    }
}

/// The reason why there is no current result, and the best substitute.
pub(crate) struct NotCurrent<T> {
    pub(crate) error: Error,
    pub(crate) stale: Option<T>,
}

/// Awaits `current`. If that fails, or takes half of the client's timeout, calls `read_stale` with a client for each node.
/// A cluster that is only busy is spared those calls.
pub(crate) async fn read_first<T: Reading, F: Future<Output = Option<T>> + Send + 'static>(
    client: &Client,
    current: impl Future<Output = Result<T, Error>>,
    read_stale: impl Fn(Client) -> F,
) -> Result<T, NotCurrent<T>> {
    let (started_at, timeout) = (Instant::now(), client.options.timeout);
    let mut stale =
        pin!(async move { read_best_stale(client, read_stale, timeout.saturating_sub(started_at.elapsed())).await });
    let mut has_no_stale = false;
    let stale_later = async {
        sleep(timeout / 2).await;
        if client.nodes.has_just_worked() {
            return None;
        }
        let result = stale.as_mut().await;
        has_no_stale = result.is_none();
        result
    };
    let error = tokio::select! {
        biased;
        result = current => match result {
            Ok(result) => return Ok(result),
            Err(error) => error,
        },
        Some(result) = stale_later => {
            let error = client.nodes.current().error(ErrorKind::Timeout(timeout / 2));
            return Err(NotCurrent { error, stale: Some(result) });
        }
    };
    let is_timeout = matches!(error.kind, ErrorKind::Timeout(_));
    let is_busy = error.is_overloaded() || (is_timeout && client.nodes.has_just_worked());
    let stale = if has_no_stale || error.is_permanent() || is_busy {
        None
    } else {
        stale.await
    };
    Err(NotCurrent { error, stale })
}

/// Asks all nodes at once, because most of them may hang.
async fn read_best_stale<T: Reading, F: Future<Output = Option<T>> + Send + 'static>(
    client: &Client,
    read: impl Fn(Client) -> F,
    timeout: Duration,
) -> Option<T> {
    let mut calls = JoinSet::new();
    for node in client.with_timeout(timeout).for_each_node() {
        let call = read(node);
        // A node that has never reached a quorum may have no data at all.
        calls.spawn(async move { call.await.filter(|it| it.current_at().is_some() || !it.is_empty()) });
    }
    let mut best = loop {
        if let Ok(Some(result)) = calls.join_next().await? {
            break result;
        }
    };
    let deadline = Instant::now() + NEWER_RESULT_WAIT.min(timeout / 4);
    while let Ok(Some(joined)) = timeout_at(deadline, calls.join_next()).await {
        if let Ok(Some(result)) = joined
            && result.current_at() > best.current_at()
        {
            best = result;
        }
    }
    Some(best)
}
