//! `roster kv export`: saves the keys with a prefix.

use std::{ffi::OsString, os::unix::ffi::OsStrExt as _};

use clap::Args;
use roster_api::limits::TXN_OPERATIONS_MAX;
use roster_client::{Client, Error};
use tonic::Code;

use super::{export_file::Record, get::read_pages};
use crate::{
    cli::{failure::Failure, session::Session},
    key_client::{
        KeyClient,
        requests::{compare_mod_revision, range_request},
    },
    model::KeyRange,
    wire::etcd::{KeyValue, TxnRequest},
};

/// Prints the keys with a prefix as JSON, for `roster kv import`
///
/// The keys are read at a single revision, and printed in the format of `consul kv export`. Earlier versions, keys that
/// end with a lease, and the instances under a mount are left out.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster kv export config/ > config.json
  roster kv export '' > all.json")]
pub struct ExportArgs {
    /// The prefix of the keys
    prefix: OsString,
}

impl ExportArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let request = range_request(&KeyRange::with_prefix(self.prefix.as_bytes()));
        let mut listing = read_pages(&session.client, request, usize::MAX).await?;
        let total = listing.kvs.len();
        listing.kvs.retain(is_permanent);
        let records = stored_records(&session.client, &listing.kvs).await?;

        let output = &mut session.output;
        let json = if output.is_json() {
            serde_json::to_string(&records)
        } else {
            serde_json::to_string_pretty(&records)
        };
        output.print_line(&json?)?;
        output.flush()?;
        output.print_note(&format!(
            "exported keys: {} (revision {})",
            records.len(),
            listing.revision
        ));
        if let omitted @ 1.. = total - records.len() {
            output.print_note(&format!(
                "keys left out because they have a lease or are instances: {omitted}"
            ));
        }
        Ok(())
    }
}

/// A key that a session of Consul's API has locked has a lease, but usually outlives it.
fn is_permanent(kv: &KeyValue) -> bool {
    let holder = kv.attributes.as_ref().and_then(|it| it.holder.as_ref());
    kv.lease == 0 || holder.is_some_and(|it| it.keeps_key)
}

/// Returns the records of the keys outside the mounts, in order.
///
/// Nodes don't publish their mounts. But a comparison of a range is unimplemented in a mount, and a transaction with
/// both kinds of keys is invalid, so halving one finds the boundary.
async fn stored_records(client: &Client, kvs: &[KeyValue]) -> Result<Vec<Record>, Error> {
    let mut records = Vec::new();
    let mut parts = Vec::from_iter(kvs.rchunks(TXN_OPERATIONS_MAX));
    while let Some(part) = parts.pop() {
        let mut compare = Vec::from_iter(part.iter().map(|kv| compare_mod_revision(&kv.key, 0)));
        compare[0].range_end = [&part[0].key[..], &[0]].concat();
        let probe = TxnRequest {
            compare,
            ..Default::default()
        };
        match KeyClient::new(client).txn_idempotent(probe).await {
            Ok(_) => records.extend(part.iter().cloned().map(Record::from)),
            Err(error) if error.code() == Code::Unimplemented => {}
            Err(error) if error.code() == Code::InvalidArgument && part.len() > 1 => {
                let (first, second) = part.split_at(part.len() / 2);
                parts.extend([second, first]);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(records)
}
