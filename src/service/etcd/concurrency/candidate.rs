//! Enters a caller into a lock or an election, and withdraws it if it gives up while it waits.
//!
//! A client that times out often calls again with the same lease, and thus the same key. The withdrawal of its first call
//! must not delete a key with which the second has won. Each call therefore writes the key, and a withdrawal only deletes
//! the version that its own call wrote.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::{runtime::Handle, time::timeout};
use tonic::{Request, Response, Status};

use super::{
    generated::CampaignRequest,
    local_client::{LocalClient, delete, pop_key, put, read_oldest},
    queue::Queue,
};
use crate::{
    model::{KeyRange, Revision, Role},
    service::{
        call::{RpcResult, caller_time_left},
        etcd::{EtcdApi, require_leader::run_stream},
        shared::{stream::spawn_stream, stream_body::respond, writes::unexpected_outcome},
    },
    wire::{
        etcd::{Compare, KeyValue, ResponseHeader, compare::CompareTarget},
        etcd_errors,
    },
};

/// The number of times that a withdrawal waits for a leader. After that, the key stays until its lease ends.
const WITHDRAWAL_ATTEMPTS: usize = 4;

/// Adds a candidate, and responds with `to_response` of its key once it is the oldest.
///
/// The wait runs as a stream with one message, so that it ends with the caller's token and doesn't count as a slow call.
pub(super) async fn campaign<T: Message + Default + 'static>(
    api: &EtcdApi,
    request: Request<CampaignRequest>,
    to_response: impl FnOnce(Option<ResponseHeader>, KeyValue) -> T + Send + 'static,
) -> RpcResult<T> {
    let queue = Queue::open(api, &request, &request.get_ref().name, Role::Write)?;
    let client = LocalClient::new(api, &request);
    let time_left = caller_time_left(request.metadata().as_ref()).unwrap_or(Duration::MAX);
    let CampaignRequest { name, lease, value } = request.into_inner();
    let lease = client.lease_or_default(lease).await?;
    let key = [name, format!("/{lease:x}").into_bytes()].concat();
    let read_own = read_oldest(KeyRange::new(&key, &[]));
    let operations = vec![put(key, value, lease), read_own, read_oldest(queue.range.clone())];
    let mut response = client.txn(None, operations).await?;
    let oldest = pop_key(&mut response).ok_or_else(unexpected_outcome)?;
    let mut own = pop_key(&mut response).ok_or_else(unexpected_outcome)?;
    // A waiter must not keep a value in memory that a later call overwrites.
    own.value = Bytes::new();
    if own.create_revision == oldest.create_revision {
        return Ok(Response::new(to_response(response.header, own)));
    }

    let call = queue.call.clone();
    let caller = call.caller.clone();
    let waiter = Waiter(Some(Candidate {
        queue,
        client,
        kv: own.clone(),
    }));
    let responses = spawn_stream(caller.clone(), 1, |tx| async move {
        let wait = async {
            let result = timeout(time_left, waiter.wait()).await;
            let revision = result.map_err(|_| Status::deadline_exceeded("context deadline exceeded"))??;
            tx.send("lock", own.key.len(), to_response(call.header(revision), own))
                .await
        };
        run_stream(&call.node, false, wait).await
    });
    Ok(respond(caller, responses).map(|_| T::default()))
}

struct Candidate {
    queue: Queue,
    client: LocalClient,
    kv: KeyValue,
}

impl Candidate {
    async fn withdraw(self) {
        let is_unchanged = Compare {
            key: self.kv.key.clone(),
            target: CompareTarget::Mod.into(),
            mod_revision: self.kv.mod_revision,
            ..Default::default()
        };
        for _ in 0..WITHDRAWAL_ATTEMPTS {
            let result = self
                .client
                .txn(Some(is_unchanged.clone()), vec![delete(self.kv.key.clone())])
                .await;
            let Err(status) = result else { return };
            tracing::debug!(error = status.message(), "cannot withdraw a candidate");
            if status.message() != etcd_errors::NO_LEADER {
                return;
            }
        }
    }
}

/// A guard that withdraws its candidate if it is dropped before the wait has ended.
struct Waiter(Option<Candidate>);

impl Waiter {
    async fn wait(mut self) -> Result<Revision, Status> {
        let Candidate { queue, kv, .. } = self.0.as_mut().expect("a waiter only waits once");
        let result = queue
            .wait_until_first(&kv.key, Revision::from_i64(kv.create_revision))
            .await;
        self.0 = None;
        result
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        // If the node stops, the candidate keeps its place for the client's call to another node.
        if let Some(candidate) = self.0.take()
            && !candidate.queue.call.node.stopping().is_cancelled()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(candidate.withdraw());
        }
    }
}
