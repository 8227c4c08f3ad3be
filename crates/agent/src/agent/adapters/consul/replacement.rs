//! Ends the blocking queries whose index comes from a cluster that has been replaced.
//!
//! An index doesn't name its cluster, and the new cluster may have reached the same revision. So a replacement ends the
//! queries that are waiting. Other clients are between two attempts at that time. For a while, a query therefore only
//! blocks if this agent has since given that index to the same host, in response to the same query, or has already
//! ended such a query. A client may take its index from another query or another agent, and must not spin.

use std::{
    collections::BTreeSet,
    hash::{BuildHasher as _, Hash, RandomState},
    time::Duration,
};

use http::{Response, Uri};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::params::Params;
use crate::agent::{backend::Backend, error::Result, limits::shared_body::SharedBody};

const INDEX_HEADER: &str = "x-consul-index";
/// The time for which indexes are checked. Consul's clients back off for up to 3 minutes.
const CHECK_DURATION: Duration = Duration::from_secs(600);
/// The checks end early once this many indexes have been issued.
const ISSUED_MAX: usize = 250_000;

/// The indexes that the agent has issued since the last replacement.
#[derive(Default)]
pub(in crate::agent) struct IssuedIndexes {
    hasher: RandomState,
    issued: Mutex<Issued>,
}

#[derive(Default)]
struct Issued {
    replaced_at: Option<Instant>,
    /// The hash of each query with its index, or `None` while indexes aren't checked.
    hashes: Option<BTreeSet<u64>>,
}

impl Issued {
    /// Returns `None` unless the checks for the replacement at `replaced_at` are still running.
    fn since(&mut self, replaced_at: Instant) -> Option<&mut BTreeSet<u64>> {
        if Some(replaced_at) > self.replaced_at {
            (self.replaced_at, self.hashes) = (Some(replaced_at), Some(BTreeSet::new()));
        }
        if Some(replaced_at) < self.replaced_at {
            return None;
        }
        self.hashes
            .take_if(|hashes| hashes.len() >= ISSUED_MAX || replaced_at.elapsed() > CHECK_DURATION);
        self.hashes.as_mut()
    }
}

impl IssuedIndexes {
    /// Serves a GET request of a program on `host` with `read`.
    pub(super) async fn serve<F: Future<Output = Result<Response<SharedBody>>>>(
        &self,
        backend: &Backend,
        host: &str,
        uri: &Uri,
        params: Params,
        read: impl Fn(Params) -> F,
    ) -> Result<Response<SharedBody>> {
        let parse = || Params::parse(uri.query().unwrap_or_default()).map(Params::without_blocking);
        let identify = || parse().map(|params| (host, uri.path(), params));
        // `read` reports invalid parameters.
        let known = params.blocking().ok().flatten().map(|(index, _)| index);
        let mut replacements = backend.replacements();
        let mut replaced_at = *replacements.borrow_and_update();
        let is_foreign = match known.zip(replaced_at) {
            Some((index, replaced_at)) => self.is_foreign(replaced_at, &identify()?, index),
            None => false,
        };
        let mut response = None;
        if !is_foreign {
            tokio::select! {
                biased;
                result = read(params) => response = Some(result?),
                Ok(()) = replacements.changed(), if known.is_some() => {}
            }
        }
        let response = match response {
            Some(response) => response,
            None => {
                replaced_at = *replacements.borrow();
                let mut response = read(parse()?).await?;
                if let Some((index, replaced_at)) = known.zip(replaced_at).filter(|_| is_foreign) {
                    self.record(replaced_at, &identify()?, index);
                }
                // Clients ignore a response with the index that they know. A lower one makes them start over.
                if let Some(index) = index_of(&response).filter(|index| Some(*index) == known && *index > 1) {
                    response.headers_mut().insert(INDEX_HEADER, (index - 1).into());
                }
                response
            }
        };
        if let Some(replaced_at) = replaced_at
            && let Some(index) = index_of(&response)
        {
            self.record(replaced_at, &identify()?, index);
        }
        Ok(response)
    }

    fn is_foreign(&self, replaced_at: Instant, query: &impl Hash, index: u64) -> bool {
        let hash = self.hasher.hash_one((query, index));
        let mut issued = self.issued.lock();
        issued.since(replaced_at).is_some_and(|hashes| !hashes.contains(&hash))
    }

    fn record(&self, replaced_at: Instant, query: &impl Hash, index: u64) {
        let hash = self.hasher.hash_one((query, index));
        if let Some(hashes) = self.issued.lock().since(replaced_at) {
            hashes.insert(hash);
        }
    }
}

fn index_of(response: &Response<SharedBody>) -> Option<u64> {
    response.headers().get(INDEX_HEADER)?.to_str().ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_indexes_since_the_last_replacement_are_trusted() {
        let (indexes, first) = (IssuedIndexes::default(), Instant::now());
        indexes.record(first, &"a", 5);
        let checks = [("a", 5), ("a", 4), ("b", 5)].map(|(query, index)| indexes.is_foreign(first, &query, index));
        assert_eq!(checks, [false, true, true]);

        let second = first + Duration::from_secs(1);
        assert!(indexes.is_foreign(second, &"a", 5));
        // The response to a request from before the replacement may be from the old cluster.
        indexes.record(first, &"a", 5);
        assert!(indexes.is_foreign(second, &"a", 5));
    }

    #[tokio::test(start_paused = true)]
    async fn checks_end_after_their_duration() {
        let (indexes, replaced_at) = (IssuedIndexes::default(), Instant::now());
        tokio::time::advance(CHECK_DURATION).await;
        assert!(indexes.is_foreign(replaced_at, &"a", 5));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(!indexes.is_foreign(replaced_at, &"a", 5));
    }

    #[tokio::test]
    async fn checks_end_when_the_set_is_full() {
        let (indexes, replaced_at) = (IssuedIndexes::default(), Instant::now());
        indexes
            .issued
            .lock()
            .since(replaced_at)
            .unwrap()
            .extend((0..).take(ISSUED_MAX));
        assert!(!indexes.is_foreign(replaced_at, &"a", 5));
        assert!(indexes.issued.lock().hashes.is_none());
    }
}
