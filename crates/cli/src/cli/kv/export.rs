//! `roster kv export`: saves the keys with a prefix.

use std::{ffi::OsString, os::unix::ffi::OsStrExt as _};

use clap::Args;
use roster_api::{limits::TXN_OPERATIONS_MAX, v1::list_keys_at_request::At};
use roster_client::{Client, Error};
use tonic::Code;

use super::{
    earlier::{self, parse_point},
    export_file::Record,
    get::read_pages,
};
use crate::{
    cli::{failure::Failure, lookalikes, session::Session},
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
  roster kv export config/ --text > config.json    # for editing
  roster kv export config/ --to 12h > before.json  # as it was 12 hours ago
  roster kv export '' > all.json")]
pub struct ExportArgs {
    /// The prefix of the keys
    prefix: OsString,
    /// Export versioned keys as they were at this point: an age such as 10m, a time with its zone, or a revision
    #[arg(long, value_name = "TIME|REVISION", value_parser = parse_point)]
    to: Option<At>,
    /// Write text values as "text" instead of as base64, for editing; Consul can't import such a file
    #[arg(long)]
    text: bool,
    /// Accept a prefix that ends in *, which is no wildcard
    #[arg(long)]
    literal: bool,
}

impl ExportArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        if !self.literal {
            lookalikes::check_prefix(self.prefix.as_bytes())?;
        }
        let (mut records, revision, omitted) = match self.to {
            Some(at) => {
                let page = earlier::read(&session.client, self.prefix.as_bytes(), at, false).await?;
                (page.keys.into_iter().map(Record::from).collect(), page.revision, 0)
            }
            None => self.read_current(&session.client).await?,
        };
        if self.text {
            records.iter_mut().for_each(Record::make_editable);
        }

        let output = &mut session.output;
        let json = if output.is_json() {
            serde_json::to_string(&records)
        } else {
            serde_json::to_string_pretty(&records)
        };
        output.print_line(&json?)?;
        output.flush()?;
        output.print_note(&format!("exported keys: {} (revision {})", records.len(), revision));
        if omitted > 0 {
            output.print_note(&format!(
                "keys left out because they have a lease or are instances: {omitted}"
            ));
        }
        Ok(())
    }

    /// Returns the records, their revision, and the number of keys that are left out.
    async fn read_current(&self, client: &Client) -> Result<(Vec<Record>, i64, usize), Error> {
        let request = range_request(&KeyRange::with_prefix(self.prefix.as_bytes()));
        let mut listing = read_pages(client, request, usize::MAX).await?;
        let total = listing.kvs.len();
        listing.kvs.retain(is_permanent);
        let records = stored_records(client, &listing.kvs).await?;
        let omitted = total - records.len();
        Ok((records, listing.revision, omitted))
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
