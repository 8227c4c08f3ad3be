//! Tells from the renewals of a lease in Roster where its owner is. The owner of a copied lease has moved if the lease
//! lasts longer than the import's own renewals explain.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use parking_lot::Mutex;
use roster_api::error::Reason;
use roster_client::{Client, Error};
use tokio::time::Instant;

use crate::{
    model::annotations::{EXPIRED, LINGER},
    mount::etcd::lease_from_etcd,
    wire::v1,
};

/// Allows for the difference between the leader's clock and that of the node which answers.
const TOLERANCE: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct Owners(Mutex<State>);

#[derive(Default)]
struct State {
    /// The latest time at which each lease expires, unless somebody else renews it.
    expire_by: BTreeMap<i64, Instant>,
    moved: BTreeSet<i64>,
}

impl Owners {
    /// Sets the deadline that the import has given a lease, or forgets it while that is unknown.
    pub(super) fn expect(&self, id: i64, deadline: Option<Instant>) {
        let expire_by = &mut self.0.lock().expire_by;
        match deadline {
            Some(deadline) => expire_by.insert(id, deadline),
            None => expire_by.remove(&id),
        };
    }

    pub(super) async fn has_moved(&self, client: &Client, id: i64) -> Result<bool, Error> {
        if self.0.lock().moved.contains(&id) {
            return Ok(true);
        }
        let asked_at = Instant::now();
        let remaining = remaining(client, lease_from_etcd(id).unwrap_or_default().as_i64()).await?;
        let mut state = self.0.lock();
        let expected = *state.expire_by.entry(id).or_insert(Instant::now() + remaining);
        let has_moved = remaining > TOLERANCE && asked_at + remaining > expected + TOLERANCE;
        state.moved.extend(has_moved.then_some(id));
        Ok(has_moved)
    }

    pub(super) fn retain(&self, ids: &BTreeSet<i64>) {
        let mut state = self.0.lock();
        state.expire_by.retain(|id, _| ids.contains(id));
        state.moved.retain(|id| ids.contains(id));
    }
}

/// Returns true if a record outlives its lease, and its agent has stopped. Waiting for the expiry would leave a gap.
pub(super) async fn is_abandoned(client: &Client, record: &v1::Instance) -> Result<bool, Error> {
    if !record.annotations.contains_key(LINGER) || record.lease_id == 0 {
        return Ok(record.annotations.contains_key(EXPIRED));
    }
    let ttl = Duration::try_from(record.ttl.unwrap_or_default()).unwrap_or_default();
    Ok(remaining(client, record.lease_id).await? < ttl / 2)
}

/// Returns zero for a lease that has ended.
async fn remaining(client: &Client, lease_id: i64) -> Result<Duration, Error> {
    let request = v1::GetLeaseRequest {
        lease_id,
        page_size: 1,
        ..Default::default()
    };
    let lease = match client.lease(request).await {
        Err(error) if error.reason() == Some(Reason::LeaseNotFound) => None,
        result => result?.lease,
    };
    Ok(lease.and_then(|it| it.remaining?.try_into().ok()).unwrap_or_default())
}
