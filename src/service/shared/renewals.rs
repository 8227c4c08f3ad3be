//! Authorizes and limits renewals, and passes them to the node.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::{
    model::{LeaseId, Revision, Role},
    node::RenewalPace,
    registry::RenewalOutcome,
    service::{
        caller::{CallError, Caller},
        limits::{connection::Charge, shares::Holder},
    },
};

/// The estimated memory usage of an in-flight request. Each of its lease ids adds `LEASE_ID_BYTES`.
const REQUEST_BYTES: usize = 1 << 10;
const LEASE_ID_BYTES: usize = 48;
/// The maximum time that a renewal waits for capacity under its token's renewal limit, or for this node to catch up.
/// After this timeout, the renewal is reported as unconfirmed.
const AUTHORIZATION_TIMEOUT: Duration = Duration::from_secs(1);

/// One outcome for each valid lease id in a request, in request order. `None` if no renewal was confirmed.
pub(in crate::service) type RenewalOutcomes = Option<Vec<RenewalOutcome>>;

/// Renews the leases in `ids`. An element that is `None` represents an invalid id and is skipped. If the authorization
/// check finds that a lease doesn't exist, its id is also set to `None`.
pub(in crate::service) async fn renew_valid_ids(
    caller: &Caller,
    ids: &mut [Option<LeaseId>],
    pace: RenewalPace,
) -> Result<(Revision, RenewalOutcomes), CallError> {
    let (node, deadline) = (
        caller.authorize_any(Role::Write)?,
        Instant::now() + AUTHORIZATION_TIMEOUT,
    );
    // Require this node's copy of the access rules to be up to date. Otherwise, a lagging node would let a revoked
    // token renew its leases forever.
    if !caller.has_recent_rules() && !caller.is_cluster_unsecured() {
        let unconfirmed_at = Instant::now() + node.renewal_timeout(ids.iter().flatten());
        Box::pin(node.refresh_age(deadline.min(unconfirmed_at))).await;
        if !caller.has_recent_rules() {
            return Ok((node.revision(), None));
        }
    }
    let share = match caller.token().filter(|_| !caller.has_unrestricted_role(Role::Write)) {
        None => None,
        Some(token) => {
            let share = caller.limits().renewals.acquire(Holder::of(token), ids.len());
            let Ok(share) = Box::pin(tokio::time::timeout_at(deadline, share)).await else {
                return Ok((node.revision(), None));
            };
            Some(Arc::new(share) as _)
        }
    };
    let missing = match caller
        .authorize_leases(Role::Write, ids.iter().flatten(), deadline)
        .await
    {
        Err(CallError::Failed(_)) => return Ok((node.revision(), None)),
        result => result?,
    };
    // The token may have been revoked during these waits.
    caller.check_not_revoked()?;
    let valid = ids.iter_mut().filter_map(|id| {
        id.take_if(|id| missing.contains(id));
        *id
    });
    let valid: Vec<_> = valid.collect();
    if valid.is_empty() {
        return Ok((node.revision(), None));
    }
    let (revision, outcomes) = node.renew_with_permit(valid, share, pace).await?;
    let results = ids.iter().flatten().zip(outcomes.iter().flatten());
    let renewed = results.filter_map(|(id, outcome)| (*outcome != RenewalOutcome::NotFound).then_some(*id));
    let lease_count = caller.limits().credited_leases.record(renewed);
    caller.connection().renewal_credit.earn(lease_count);
    Ok((revision, outcomes))
}

/// Charges the caller's connection for a request that is in flight on a stream.
pub(in crate::service) fn charge_renewal(caller: &Caller, lease_count: usize) -> Charge {
    caller.connection().charge(REQUEST_BYTES + lease_count * LEASE_ID_BYTES)
}
