//! Chooses the state for a query with `?dc=REMOTE` or `?dc=any`, and blocks until its result changes.
//!
//! The revisions of two clusters aren't comparable. The upper bits of an index for `any` therefore hold the rank of its
//! datacenter, and a query only blocks while that stays the same.

use std::{sync::Arc, time::Duration};

use futures_util::future::select_all;
use tokio::time::{Instant, timeout_at};

use super::{
    params::Params,
    query::{Query, Scope},
    render::Renderer,
    scheduling::Cost,
    token::Access,
};
use crate::{
    agent::{
        backend::{Candidates, Place, Source, Topic},
        error::{Error, Result},
        shared::context::Context,
    },
    model::datacenter::Usability,
};

/// Indexes stay below 2^53, so that JavaScript represents them exactly.
const REVISION_BITS: u32 = 48;
/// A query may have chosen its datacenter in a state that was too brief to be announced.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The time for which an index that is ahead of the view is taken to be from another agent. After that, it is taken to
/// be from before a restore.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct RemoteRead<'a> {
    pub(super) context: &'a Arc<Context>,
    pub(super) query: &'a Arc<Query>,
    pub(super) params: &'a Params,
    pub(super) access: &'a Access,
}

/// Everything that the choice of a datacenter depends on. It is much cheaper to compare than to choose again.
#[derive(PartialEq)]
struct Inputs {
    usabilities: Vec<Usability>,
    /// The cluster id and the index of each candidate.
    versions: Vec<(String, u64)>,
}

impl RemoteRead<'_> {
    /// Returns the state from which to serve the query, and the result's index.
    pub(super) async fn wait_for_index(&self) -> Result<(Source, u64)> {
        let is_any = self.validate()?;
        let (seen, limit) = self.params.blocking()?.unwrap_or_default();
        // The names of the datacenters aren't known before the agent has loaded its own.
        self.context.backend.snapshot()?;
        let started_at = Instant::now();
        let mut last_choice = None;
        let mut first_cluster = None;
        loop {
            // Subscribe first, so that no later change is missed.
            let mut local = self.query.subscribe(self.context.backend.feeds());
            local.subscribe(Topic::datacenters());
            let mut readers = vec![local];
            readers.extend(
                self.context
                    .backend
                    .topology()
                    .remote_feeds()
                    .map(|feeds| self.query.subscribe(feeds)),
            );
            let source = self.choose(&mut last_choice).await?;
            let snapshot = &source.snapshot;
            let rank = is_any.then_some(source.rank);
            let index = ranked(rank, self.query.index(self.context, snapshot));
            let first_cluster = first_cluster.get_or_insert_with(|| snapshot.cluster_id.clone());
            let has_moved =
                rank.is_some_and(|rank| seen >> REVISION_BITS != rank) || *first_cluster != snapshot.cluster_id;
            let is_ahead = seen > ranked(rank, snapshot.revision.0 + 1);
            let deadline = started_at + if is_ahead { limit.min(CATCH_UP_TIMEOUT) } else { limit };
            if has_moved || index > seen || Instant::now() >= deadline {
                return Ok((source, index));
            }
            let changed = select_all(readers.iter_mut().map(|reader| Box::pin(reader.receive())));
            drop(timeout_at(deadline.min(Instant::now() + RECHECK_INTERVAL), changed).await);
        }
    }

    /// Returns true if the query is for `any`.
    fn validate(&self) -> Result<bool> {
        let topology = self.context.backend.topology();
        let is_any = matches!(topology.find(self.params.first("dc"))?, Place::Any);
        if self.params.flag("consistent")? {
            let reason = "consistent only works in the local datacenter, because no read waits for another one";
            return Err(Error::Invalid(reason.into()));
        }
        if is_any && matches!(self.query.scope, Scope::All | Scope::Node(_)) {
            return Err(Error::Invalid("invalid dc: any needs a single service".into()));
        }
        Ok(is_any)
    }

    fn candidates(&self) -> Result<Candidates> {
        let topology = self.context.backend.topology();
        let place = topology.find(self.params.first("dc"))?;
        let local = self.context.backend.snapshot().ok();
        topology.candidates(&place, local, None, |import| {
            self.query.is_imported(self.context, import)
        })
    }

    /// `last` holds the inputs of the previous choice, and the rank that it led to.
    async fn choose(&self, last: &mut Option<(Inputs, u64)>) -> Result<Source> {
        let candidates = self.candidates()?;
        let version = |it: &Source| {
            (
                it.snapshot.cluster_id.clone(),
                self.query.index(self.context, &it.snapshot),
            )
        };
        let inputs = Inputs {
            usabilities: candidates.usabilities(),
            versions: candidates.sources().map(version).collect(),
        };
        if inputs.usabilities.is_empty() {
            return candidates.choose(|_| true);
        }
        if let Some((last_inputs, rank)) = last
            && *last_inputs == inputs
            && let Some(source) = candidates.sources().find(|source| source.rank == *rank)
        {
            return Ok(source.clone());
        }
        let cost = candidates
            .sources()
            .map(|it| Cost::of(self.context, self.query, &it.snapshot))
            .fold(Cost::Inline, Cost::max);
        let (context, query, access) = (Arc::clone(self.context), Arc::clone(self.query), self.access.clone());
        let serves = move |source: &Source| {
            let renderer = Renderer {
                context: &context,
                query: &query,
                access: &access,
                source,
            };
            renderer.has_serving_instance()
        };
        let source = cost.run(move || candidates.choose(serves)).await?;
        *last = Some((inputs, source.rank));
        Ok(source)
    }
}

/// Puts the rank in place of the upper bits, which the revisions of a restored cluster also use.
fn ranked(rank: Option<u64>, index: u64) -> u64 {
    rank.map_or(index, |rank| (rank << REVISION_BITS) + index % (1 << REVISION_BITS))
}
