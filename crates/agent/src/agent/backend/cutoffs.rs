//! Reads which tokens were revoked with `--deregister`.

use std::collections::{BTreeMap, BTreeSet};

use super::Backend;
use crate::{agent::error::Result, model::limits::TOKENS_MAX, wire::v1};

/// The revision before which registrations count as deregistered, by the name of their token.
pub(in crate::agent) struct Cutoffs(BTreeMap<String, i64>);

impl Cutoffs {
    pub(in crate::agent) fn covers(&self, token: &str, revision: i64) -> bool {
        self.0.get(token).is_some_and(|cutoff| revision < *cutoff)
    }
}

impl Backend {
    pub(in crate::agent) async fn token_cutoffs(&self, names: BTreeSet<String>) -> Result<Cutoffs> {
        let mut cutoffs = BTreeMap::new();
        for names in Vec::from_iter(names).chunks(TOKENS_MAX) {
            let request = v1::GetTokenCutoffsRequest { names: names.into() };
            let response = self.client.token_cutoffs(request).await?;
            cutoffs.extend(names.iter().cloned().zip(response.revisions));
        }
        Ok(Cutoffs(cutoffs))
    }
}
