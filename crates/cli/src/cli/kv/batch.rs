//! Writes many keys in as few transactions as possible, each only if it hasn't changed since it was read.

use roster_api::limits::{TXN_OPERATIONS_MAX, VALUE_MAX_BYTES};
use roster_client::Client;

use crate::{
    cli::{failure::Failure, session::Session},
    key_client::{
        KeyClient,
        requests::{compare_mod_revision, operation},
    },
    wire::etcd::{DeleteRangeRequest, PutRequest, TxnRequest, request_op::Request},
};

/// The size of the keys and values in one transaction. It leaves room for their encoding in a request.
const BATCH_MAX_BYTES: usize = VALUE_MAX_BYTES;

pub(in crate::cli) struct Write {
    key: Vec<u8>,
    /// The revision that the write replaces, or 0 for a new key.
    mod_revision: i64,
    value_bytes: usize,
    request: Request,
}

impl Write {
    pub(in crate::cli) fn put(put: PutRequest, mod_revision: i64) -> Self {
        Self {
            key: put.key.clone(),
            mod_revision,
            value_bytes: put.value.len(),
            request: Request::RequestPut(put),
        }
    }

    pub(in crate::cli) fn delete(key: &[u8], mod_revision: i64) -> Self {
        let delete = DeleteRangeRequest {
            key: key.into(),
            ..Default::default()
        };
        Self {
            key: key.into(),
            mod_revision,
            value_bytes: 0,
            request: Request::RequestDeleteRange(delete),
        }
    }
}

/// Sends each transaction with a comparison that never holds. The node still checks grants, mounts and sizes.
pub(in crate::cli) async fn rehearse(client: &Client, writes: &[Write]) -> Result<(), Failure> {
    for batch in batches(writes) {
        let mut txn = transaction(batch);
        txn.compare[0].mod_revision = i64::MAX;
        KeyClient::new(client).txn_idempotent(txn).await?;
    }
    Ok(())
}

/// `job` names the caller's work in the message about an interruption.
pub(in crate::cli) async fn write_all(session: &mut Session, writes: &[Write], job: &str) -> Result<(), Failure> {
    let (keys, mut written) = (KeyClient::new(&session.client), 0);
    for batch in batches(writes) {
        let progress = format!(
            "the {job} stopped after {written} of {} writes, and can be run again",
            writes.len()
        );
        let result = keys.txn_once(&batch[0].key, transaction(batch)).await;
        if !result.inspect_err(|_| session.output.print_note(&progress))?.succeeded {
            return Err(Failure::Other(format!(
                "somebody else has changed one of the keys; {progress}"
            )));
        }
        written += batch.len();
    }
    Ok(())
}

fn batches(mut writes: &[Write]) -> Vec<&[Write]> {
    let mut batches = Vec::new();
    while !writes.is_empty() {
        let mut bytes = 0;
        let fitting = writes.iter().take(TXN_OPERATIONS_MAX).take_while(|write| {
            // The comparison repeats the key.
            bytes += 2 * write.key.len() + write.value_bytes;
            bytes <= BATCH_MAX_BYTES
        });
        let (batch, rest) = writes.split_at(fitting.count().max(1));
        batches.push(batch);
        writes = rest;
    }
    batches
}

fn transaction(batch: &[Write]) -> TxnRequest {
    let compare = |write: &Write| compare_mod_revision(&write.key, write.mod_revision);
    TxnRequest {
        compare: batch.iter().map(compare).collect(),
        success: batch.iter().map(|write| operation(write.request.clone())).collect(),
        ..Default::default()
    }
}
