//! Reads from the datacenter that a request names.

use std::{iter, sync::Arc, time::Duration};

use tokio::time::Instant;
use tonic::Status;

use super::{
    paging::is_cheap_to_filter,
    reads::read,
    watches::{Result, api_error},
};
use crate::{
    model::{Revision, Selector, datacenter::Datacenter},
    node::{Freshness, Node, NodeError, Source, SourceError},
    registry::State,
    service::{call::header, limits::Limits, status::read_error},
    wire::{
        ApiError, FieldErrors, Path, Reason,
        request::{Consistency, ReadOptions},
        v1,
    },
};

impl From<SourceError> for ApiError {
    fn from(error: SourceError) -> Self {
        let message = error.to_string();
        match error {
            SourceError::Invalid(reason) => invalid(&reason).into(),
            SourceError::NotLoaded(_) => Self::new(Reason::NotReady, message),
            SourceError::BetterElsewhere(_) => Self::new(Reason::TooStale, message),
            SourceError::TooStale { age, max_age, .. } => Self {
                message,
                ..NodeError::TooStale {
                    age: Some(age),
                    max_age,
                }
                .into()
            },
        }
    }
}

fn invalid(reason: &str) -> FieldErrors {
    FieldErrors::single(&Path::Root.field("datacenter"), reason)
}

/// A datacenter, and the instances by which `any` chooses one.
#[derive(Clone)]
pub(in crate::service) struct Wanted {
    pub(in crate::service) datacenter: Datacenter,
    pub(in crate::service) selector: Arc<Selector>,
}

impl Wanted {
    pub(in crate::service) async fn choose(&self, node: &Node, max_age: Option<Duration>) -> Result<Source> {
        let is_cheap = || {
            let remote = node.datacenters().mirrors().map(|mirror| mirror.hub.view());
            iter::once(node.hub().view())
                .chain(remote)
                .all(|view| is_cheap_to_filter(&view.state, &self.selector))
        };
        let result = if self.datacenter != Datacenter::Any || self.selector.matches.is_empty() || is_cheap() {
            node.choose_source(&self.datacenter, &self.selector, max_age)
        } else {
            let (node, wanted) = (node.clone(), self.clone());
            let choose = move || node.choose_source(&wanted.datacenter, &wanted.selector, max_age);
            Box::pin(Limits::of_process().queues.scan(choose))
                .await
                .map_err(|_| api_error(NodeError::ShuttingDown))?
        };
        result.map_err(|error| Box::new(error.into()))
    }

    /// Chooses for a running watch. With `any`, it doesn't wait for a remote, because its client would keep instances
    /// that are known to be gone. It only fails if the client can get an answer from another node.
    pub(in crate::service) async fn choose_again(&self, node: &Node, max_age: Option<Duration>) -> Result<Source> {
        match self.choose(node, max_age).await {
            Err(error) if self.datacenter == Datacenter::Any && error.reason == Reason::NotReady => Ok(Source::Local),
            result => result,
        }
    }

    /// Returns how long `source` is certain to remain the choice, unless the selected instances change in it, it is
    /// a mirror that gets retired, or it is the local state and exceeds `max_age`.
    pub(in crate::service) fn stable_for(&self, node: &Node, source: &Source, max_age: Option<Duration>) -> Duration {
        let remotes = &node.datacenters().remotes;
        match (&self.datacenter, source) {
            (Datacenter::Any, Source::Mirror(_)) => Duration::ZERO,
            (Datacenter::Any, Source::Local) if !remotes.is_empty() => {
                let state = &node.hub().view().state;
                let serves = (self.selector.matches.is_empty() || is_cheap_to_filter(state, &self.selector))
                    && state.select(&self.selector, None).any(|record| record.is_serving());
                if serves { Duration::MAX } else { Duration::ZERO }
            }
            (_, Source::Local) => Duration::MAX,
            (_, Source::Mirror(mirror)) => {
                let remote = remotes.iter().find(|remote| remote.config.name == mirror.name);
                remote.map_or(Duration::ZERO, |it| it.max_age(max_age).saturating_sub(mirror.age()))
            }
        }
    }

    /// Returns true if `any` may have chosen `state` only for instances that have changed since `revision`. A filter
    /// that is too costly to evaluate here counts as false.
    pub(in crate::service) fn depends_on_changes_after(&self, state: &State, revision: Revision) -> bool {
        self.datacenter == Datacenter::Any
            && (self.selector.matches.is_empty() || is_cheap_to_filter(state, &self.selector))
            && !state
                .select(&self.selector, None)
                .any(|record| record.is_serving() && record.mod_revision <= revision)
    }

    pub(super) async fn read(
        &self,
        node: &Node,
        options: ReadOptions,
        deadline: Instant,
    ) -> Result<(Source, v1::Header, State), Status> {
        let Consistency::Stale { max_age } = options.consistency else {
            return Err(read_error(invalid(
                "needs the consistency STALE, because no read waits for another datacenter",
            )));
        };
        if self.datacenter == Datacenter::Any && options.min_revision.is_some() {
            return Err(read_error(invalid(
                "any cannot have a minimum revision, because each cluster has its own",
            )));
        }
        let choose = async || self.choose(node, max_age).await.map_err(|error| error.into_status());
        let mut source = choose().await?;
        loop {
            let (header, state) = read_source(node, &source, options, deadline).await?;
            // The last instance may have left between the choice and the read.
            let next = if self.datacenter == Datacenter::Any {
                choose().await?
            } else {
                source.clone()
            };
            if next.name(node) == source.name(node) || Instant::now() >= deadline {
                return Ok((source, header, state));
            }
            source = next;
        }
    }
}

async fn read_source(
    node: &Node,
    source: &Source,
    options: ReadOptions,
    deadline: Instant,
) -> Result<(v1::Header, State), Status> {
    let Source::Mirror(mirror) = source else {
        return read(node, options, deadline).await;
    };
    let (age, state) = (mirror.age(), mirror.hub.view().state.clone());
    if options.min_revision > Some(state.revision()) {
        return Err(read_error(NodeError::Behind));
    }
    Ok((
        source_header(node, source, state.revision(), Freshness::Stale(Some(age))),
        state,
    ))
}

/// Returns a header with the id of the cluster that `revision` belongs to.
pub(in crate::service) fn source_header(
    node: &Node,
    source: &Source,
    revision: Revision,
    freshness: Freshness,
) -> v1::Header {
    let mut header = header(node, revision, freshness);
    if let Source::Mirror(mirror) = source {
        header.cluster_id = mirror.cluster_id.to_string();
    }
    header
}
