//! Drops the services of tokens that were revoked with `--deregister` (docs/design/access.md).
//!
//! A missing record can't tell the agent that, because it may also have expired. The agent therefore asks the cluster
//! before it creates a record. It also asks periodically, for the records that the command has missed.

use std::{convert::Infallible, time::Duration};

use tokio::time::sleep;

use super::{LocalState, host::Registrant};
use crate::agent::error::Result;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl LocalState {
    pub(super) async fn apply_cutoffs_periodically(&self) -> Infallible {
        loop {
            // The renewals already warn of a cluster that can't be reached.
            if let Err(error) = self.apply_cutoffs().await {
                tracing::debug!(target: "roster::agent::local::cutoff", %error, "cannot check for revoked tokens");
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn apply_cutoffs(&self) -> Result<()> {
        let services = self.filter_map_services(|_, host, _, service, _| {
            Some((
                service.registrant.clone()?,
                host.to_owned(),
                service.definition.id.clone(),
            ))
        });
        let names = services.iter().map(|(it, ..)| it.token.clone()).collect();
        let cutoffs = self.backend.token_cutoffs(names).await?;
        for (registrant, host, id) in services {
            if cutoffs.covers(&registrant.token, registrant.revision) {
                // Check again under the lock, because another token may have taken the service over.
                let _guard = self.lock(&host, &id).await?;
                self.apply_cutoff_locked(&host, &id).await?;
            }
        }
        Ok(())
    }

    /// Deregisters a service and returns true if its token has been cut off. The caller must hold the service's lock.
    pub(super) async fn apply_cutoff_locked(&self, host: &str, id: &str) -> Result<bool> {
        let registrant = self.read_host(host, |host| host?.services.get(id)?.registrant.clone());
        let Some(Registrant { token, revision }) = registrant else {
            return Ok(false);
        };
        let cutoffs = self.backend.token_cutoffs([token.clone()].into()).await?;
        if !cutoffs.covers(&token, revision) {
            return Ok(false);
        }
        tracing::info!(
            target: "roster::agent::local::cutoff",
            host,
            id,
            token,
            "deregistering a service: its token was revoked with --deregister"
        );
        self.deregister_locked(host, id, super::Removal::By(None)).await?;
        Ok(true)
    }
}
