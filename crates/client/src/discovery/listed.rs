//! Reads the list from which a discovery starts: a current one or, without a quorum, a stale one.

use std::{pin::pin, time::Duration};

use roster_api::v1::{self, read_options::Consistency};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

use super::list::Origin;
use crate::{Client, Error, ErrorKind, View, age::current_at};

/// The time that other nodes get to offer a newer stale list than the first.
const NEWER_LIST_WAIT: Duration = Duration::from_millis(200);

/// The result of a list.
pub(super) struct Listed {
    pub(super) view: View,
    pub(super) origin: Origin,
}

/// The reason why there is no current list, and the best substitute.
pub(super) struct NotCurrent {
    pub(super) error: Error,
    pub(super) stale: Option<Listed>,
}

impl Listed {
    pub(super) async fn read(client: &Client, selector: &v1::Selector) -> Result<Self, Error> {
        Self::request(client, v1::ListRequest::latest(selector.clone())).await
    }

    /// Like [`Listed::read`], but also asks for a stale list if that fails, or takes half of the timeout.
    pub(super) async fn read_first(client: &Client, selector: &v1::Selector) -> Result<Self, NotCurrent> {
        let (started_at, timeout) = (Instant::now(), client.options.timeout);
        let mut stale =
            pin!(async { Self::read_stale(client, selector, timeout.saturating_sub(started_at.elapsed())).await });
        let mut has_no_stale = false;
        let stale_later = async {
            sleep(timeout / 2).await;
            let listed = stale.as_mut().await;
            has_no_stale = listed.is_none();
            listed
        };
        let error = tokio::select! {
            biased;
            result = Self::read(client, selector) => match result {
                Ok(listed) => return Ok(listed),
                Err(error) => error,
            },
            Some(listed) = stale_later => {
                let error = client.nodes.current().error(ErrorKind::Timeout(timeout / 2));
                return Err(NotCurrent { error, stale: Some(listed) });
            }
        };
        let stale = if has_no_stale || error.is_permanent() {
            None
        } else {
            stale.await
        };
        Err(NotCurrent { error, stale })
    }

    /// Asks all nodes at once, because most of them may hang.
    async fn read_stale(client: &Client, selector: &v1::Selector, timeout: Duration) -> Option<Self> {
        // Such lists are stale from the start.
        if selector.datacenter().is_some() {
            return None;
        }
        let request = v1::ListRequest {
            read: Some(v1::ReadOptions {
                consistency: Consistency::Stale.into(),
                ..Default::default()
            }),
            ..v1::ListRequest::latest(selector.clone())
        };
        let mut calls = JoinSet::new();
        for node in client.with_timeout(timeout).for_each_node() {
            let request = request.clone();
            calls.spawn(async move { Self::request(&node, request).await.ok().filter(Self::is_informative) });
        }
        let mut best = loop {
            if let Ok(Some(listed)) = calls.join_next().await? {
                break listed;
            }
        };
        let deadline = Instant::now() + NEWER_LIST_WAIT.min(timeout / 4);
        while let Ok(Some(result)) = timeout_at(deadline, calls.join_next()).await {
            if let Ok(Some(listed)) = result
                && listed.origin.current_at > best.origin.current_at
            {
                best = listed;
            }
        }
        Some(best)
    }

    pub(super) fn is_younger_than(&self, age: Duration) -> bool {
        self.origin.current_at.is_some_and(|at| at.elapsed() < age)
    }

    /// A node that has never reached a quorum may have no data at all.
    fn is_informative(&self) -> bool {
        self.origin.current_at.is_some() || !self.view.is_empty()
    }

    async fn request(client: &Client, request: v1::ListRequest) -> Result<Self, Error> {
        let sent_at = client.now();
        let response = client.list_all(request).await?;
        let origin = Origin {
            datacenter: response.datacenter.clone(),
            current_at: current_at(&response, sent_at),
        };
        Ok(Self {
            view: View::from_list(response),
            origin,
        })
    }
}
