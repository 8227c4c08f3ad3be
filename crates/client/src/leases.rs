//! The calls of the `Leases` service, except for the stream of renewals.

use std::time::Duration;

use roster_api::v1::{self, leases_client::LeasesClient, renew_result::Outcome};
use tokio::time::Instant;

use crate::{error::Error, handle::Client, retry::CallKind};

/// The longest pause before leases that couldn't be confirmed are renewed again.
const PAUSE_MAX: Duration = Duration::from_millis(400);

impl Client {
    /// Grants a lease.
    ///
    /// # Errors
    /// See [`Client::register`].
    pub async fn grant_lease(&self, request: v1::GrantLeaseRequest) -> Result<v1::GrantLeaseResponse, Error> {
        let timed = self.write(request, |channel, request| async move {
            LeasesClient::new(channel).grant_lease(request).await
        });
        timed.await.map(|timed| timed.response)
    }

    /// Revokes a lease and removes its instances. If there is no such lease, the response says so.
    ///
    /// # Errors
    /// See [`Client::register`].
    pub async fn revoke_lease(&self, lease_id: i64) -> Result<v1::RevokeLeaseResponse, Error> {
        let request = v1::RevokeLeaseRequest {
            lease_id,
            ..Default::default()
        };
        let timed = self.write(request, |channel, request| async move {
            LeasesClient::new(channel).revoke_lease(request).await
        });
        timed.await.map(|timed| timed.response)
    }

    /// Reads a lease and one page of the keys of its instances.
    ///
    /// # Errors
    /// See [`Client::list`]. Returns `LEASE_NOT_FOUND` if there is no such lease.
    pub async fn lease(&self, request: v1::GetLeaseRequest) -> Result<v1::GetLeaseResponse, Error> {
        self.call(CallKind::Read, request, |channel, request| async move {
            LeasesClient::new(channel).get_lease(request).await
        })
        .await
    }

    /// Reads a lease and the keys of all its instances. See [`Client::list_all`].
    ///
    /// # Errors
    /// See [`Client::lease`] and [`Client::list_all`].
    pub async fn whole_lease(&self, request: v1::GetLeaseRequest) -> Result<v1::GetLeaseResponse, Error> {
        self.all_pages(request, Self::lease).await
    }

    /// Reads one page of the leases.
    ///
    /// # Errors
    /// See [`Client::list`].
    pub async fn list_leases(&self, request: v1::ListLeasesRequest) -> Result<v1::ListLeasesResponse, Error> {
        self.call(CallKind::Read, request, |channel, request| async move {
            LeasesClient::new(channel).list_leases(request).await
        })
        .await
    }

    /// Reads all leases. See [`Client::list_all`].
    ///
    /// # Errors
    /// See [`Client::list_all`].
    pub async fn list_all_leases(&self, request: v1::ListLeasesRequest) -> Result<v1::ListLeasesResponse, Error> {
        self.all_pages(request, Self::list_leases).await
    }

    /// Renews leases once. If any renewal is unconfirmed, retries all of them at the next node, until `timeout` or
    /// `unavailable_timeout` elapses. The response may then still contain `UNCONFIRMED` results.
    ///
    /// # Errors
    /// See [`Client::list`]. A lease that doesn't exist is a result in the response, not an error.
    pub async fn renew(&self, lease_ids: Vec<i64>) -> Result<v1::RenewResponse, Error> {
        let began = Instant::now();
        let mut pauses = self.pauses(PAUSE_MAX);
        let mut asked = 0_usize;
        loop {
            let request = v1::RenewRequest {
                seq: i64::try_from(asked).unwrap_or(i64::MAX),
                lease_ids: lease_ids.clone(),
            };
            let node = self.nodes().current();
            let response = self
                .call(CallKind::Write, request, |channel, request| async move {
                    LeasesClient::new(channel).renew(request).await
                })
                .await?;
            let unconfirmed = response
                .results
                .iter()
                .any(|result| result.outcome() == Outcome::Unconfirmed);
            let time_limit = self.options().timeout.min(self.options().unavailable_timeout);
            if !unconfirmed || began.elapsed() >= time_limit {
                return Ok(response);
            }
            self.nodes().move_on_from(node);
            asked += 1;
            if asked.is_multiple_of(self.nodes().count()) {
                tokio::time::sleep(pauses.next().unwrap_or(PAUSE_MAX)).await;
            }
        }
    }
}
