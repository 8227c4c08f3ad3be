//! Writes keys without a lease, for the workloads that compare the two systems as key-value stores.

use std::{collections::HashMap, time::Duration};

use clap::ValueEnum;
use etcd_client::{Client, Compare, CompareOp, KeyValue, ResponseHeader, Txn, TxnOp, TxnOpResponse};
use roster_bench::measure::CallError;

use super::error::with_timeout;

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum KeyWrite {
    /// An unconditional put
    Put,
    /// A transaction that puts the key if it hasn't changed since the client's last write
    CompareAndSwap,
}

/// Writes plain keys for one client.
#[derive(Clone)]
pub(super) struct PlainKeyWriter {
    write: KeyWrite,
    /// The last known `mod_revision` of each key that this client writes with compare-and-swap.
    revisions: HashMap<String, i64>,
}

impl PlainKeyWriter {
    pub(super) fn new(write: KeyWrite) -> Self {
        let revisions = HashMap::new();
        Self { write, revisions }
    }

    pub(super) async fn write(
        &mut self,
        client: &mut Client,
        timeout: Duration,
        key: String,
        value: String,
    ) -> Result<(), CallError> {
        match self.write {
            KeyWrite::Put => with_timeout(timeout, client.put(key, value, None)).await.map(drop),
            KeyWrite::CompareAndSwap => self.compare_and_swap(client, timeout, key, value).await,
        }
    }

    async fn compare_and_swap(
        &mut self,
        client: &mut Client,
        timeout: Duration,
        key: String,
        value: String,
    ) -> Result<(), CallError> {
        let revision = self.revisions.entry(key.clone()).or_default();
        let txn = Txn::new()
            .when([Compare::mod_revision(key.as_str(), CompareOp::Equal, *revision)])
            .and_then([TxnOp::put(key.as_str(), value, None)])
            .or_else([TxnOp::get(key, None)]);
        let response = with_timeout(timeout, client.txn(txn)).await?;
        if response.succeeded() {
            *revision = response.header().map_or(0, ResponseHeader::revision);
            return Ok(());
        }
        // Clients don't share keys, so the comparison fails only if an earlier write returned an error but was applied.
        if let Some(TxnOpResponse::Get(current)) = response.op_responses().first() {
            *revision = current.kvs().first().map_or(0, KeyValue::mod_revision);
        }
        Err(CallError::new("CONFLICT", "the key has changed"))
    }
}
