//! `roster kv import`: loads the file of `roster kv export`.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, IsTerminal as _, Read},
    path::PathBuf,
};

use clap::Args;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use roster_api::limits::TXN_OPERATIONS_MAX;
use roster_client::{Client, Error};
use serde_json::json;
use tonic::Code;

use super::{
    batch,
    export_file::{self, Content, PLAIN_TEXT_ADVICE, as_text},
    format::text,
    write::report,
};
use crate::{
    cli::{failure::Failure, lookalikes, session::Session},
    key_client::{
        KeyClient,
        requests::{operation, range_request},
    },
    wire::etcd::{
        KeyAttributes, KeyValue, PutRequest, RangeRequest, RangeResponse, ResponseOp, TxnRequest, request_op::Request,
        response_op::Response,
    },
};

const CONCURRENT_READS: usize = 8;
/// The size of a file. The base64 of a cluster with the default `max-total-key-bytes` fits.
const FILE_MAX_BYTES: u64 = 512 << 20;
/// A word of up to 16 letters, such as `true` or `prod`, may be valid base64 by accident.
const ACCIDENTAL_MAX_BYTES: usize = 12;

/// Writes the keys from a file of `roster kv export` or `consul kv export`
///
/// Checks the whole file and the token's grants before it writes anything. Only writes the keys that differ, and
/// deletes none. Up to 128 keys and 1.5 MiB change in one revision. If a larger import stops halfway, run it again.
/// A file has at most 512 MiB. In it, "value" is base64, and "text" is plain text.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster kv import config.json --dry-run
  roster kv import config.json
  consul kv export config/ | roster kv import")]
pub struct ImportArgs {
    /// The file; read from standard input if omitted or "-"
    file: Option<PathBuf>,
    /// List the keys that would change, and write nothing
    #[arg(long)]
    dry_run: bool,
    /// Accept binary values that look like plain text in "value", such as one that replaces text
    #[arg(long)]
    literal: bool,
}

struct Write {
    put: PutRequest,
    /// The revision that the put replaces, or 0 for a new key.
    mod_revision: i64,
    /// True if the value is binary, but was probably meant as text.
    is_suspicious: bool,
}

impl ImportArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let (contents, client) = (self.read_file()?, &session.client);
        let total = contents.len();
        let writes = plan_all(client, contents).await?;
        let puts = Vec::from_iter(
            writes
                .iter()
                .map(|it| batch::Write::put(it.put.clone(), it.mod_revision)),
        );
        batch::rehearse(client, &puts).await?;
        if !self.literal {
            check_lookalikes(&writes)?;
        }

        if !self.dry_run {
            batch::write_all(session, &puts, "import").await?;
        } else if !session.output.is_json() {
            session.output.print_lines(writes.iter().map(|write| {
                let verb = if write.mod_revision == 0 { "create" } else { "update" };
                format!("{verb} {}", text(&write.put.key))
            }))?;
        }
        let created = writes.iter().filter(|it| it.mod_revision == 0).count();
        let (updated, unchanged) = (writes.len() - created, total - writes.len());
        let object = json!({
            "created": created.to_string(),
            "updated": updated.to_string(),
            "unchanged": unchanged.to_string(),
            "dryRun": self.dry_run,
        });
        let verb = if self.dry_run { "would import" } else { "imported" };
        let line = format!("{verb} the keys (created: {created}; updated: {updated}; unchanged: {unchanged})");
        report(session, &object, &line);
        Ok(())
    }

    fn read_file(&self) -> Result<BTreeMap<Vec<u8>, Content>, Failure> {
        let (name, bytes) = match &self.file {
            Some(path) if path.as_os_str() != "-" => {
                (path.display().to_string(), File::open(path).and_then(read_whole))
            }
            None if io::stdin().is_terminal() => {
                return Err(Failure::Usage(
                    "missing file: pass it as an argument or on standard input".into(),
                ));
            }
            _ => ("standard input".into(), read_limited(io::stdin(), FILE_MAX_BYTES)),
        };
        let bytes = bytes.map_err(|error| Failure::Other(format!("cannot read {name}: {error}")))?;
        export_file::parse(&bytes).map_err(|reason| Failure::Other(format!("cannot import {name}: {reason}")))
    }
}

/// Refuses plain text that happens to be valid base64.
fn check_lookalikes(writes: &[Write]) -> Result<(), Failure> {
    let mut suspects = writes.iter().filter(|write| write.is_suspicious);
    let Some(Write { put, .. }) = suspects.next() else {
        return Ok(());
    };
    let others = match suspects.count() {
        0 => String::new(),
        count => format!(" (and {count} more)"),
    };
    let input = format!("value of {}{others}", text(&put.key));
    let advice = format!(
        "it is base64 for {} bytes of binary data; {PLAIN_TEXT_ADVICE}",
        put.value.len()
    );
    Err(lookalikes::refusal(&input, &advice, "binary data"))
}

/// Refuses a large file without reading it.
fn read_whole(file: File) -> io::Result<Vec<u8>> {
    if file.metadata()?.len() > FILE_MAX_BYTES {
        return Err(too_large());
    }
    read_limited(file, FILE_MAX_BYTES)
}

fn read_limited(input: impl Read, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if input.take(max_bytes + 1).read_to_end(&mut bytes)? as u64 > max_bytes {
        return Err(too_large());
    }
    Ok(bytes)
}

fn too_large() -> io::Error {
    io::Error::other("it has more than 512 MiB; export and import one prefix at a time")
}

async fn plan_all(client: &Client, contents: BTreeMap<Vec<u8>, Content>) -> Result<Vec<Write>, Failure> {
    let (mut contents, mut writes) = (contents.into_iter(), Vec::new());
    while contents.len() > 0 {
        let batch = Vec::from_iter(contents.by_ref().take(TXN_OPERATIONS_MAX));
        let reads = Vec::from_iter(batch.iter().map(|(key, _)| range_request(&key.as_slice())));
        let responses = read_all(KeyClient::new(client), reads).await?;
        if responses.len() != batch.len() {
            return Err(Failure::Other(
                "cannot read the keys: the node's response is incomplete".into(),
            ));
        }
        for ((key, content), mut response) in batch.into_iter().zip(responses) {
            writes.extend(plan(key, content, response.kvs.pop().unwrap_or_default())?);
        }
    }
    Ok(writes)
}

/// Runs the reads in one transaction. Sends them separately if the node refuses it, as it does if the values are too
/// large for one response, or if only some keys are in a mount.
async fn read_all(keys: KeyClient<'_>, reads: Vec<RangeRequest>) -> Result<Vec<RangeResponse>, Error> {
    if reads.len() > 1 {
        let txn = TxnRequest {
            success: reads
                .iter()
                .cloned()
                .map(Request::RequestRange)
                .map(operation)
                .collect(),
            ..Default::default()
        };
        match keys.txn_idempotent(txn).await {
            Ok(response) => return Ok(response.responses.into_iter().filter_map(into_range).collect()),
            Err(error) if matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded) => return Err(error),
            Err(_) => {}
        }
    }
    let responses = stream::iter(reads).map(|read| keys.range(read));
    responses.buffered(CONCURRENT_READS).try_collect().await
}

fn into_range(part: ResponseOp) -> Option<RangeResponse> {
    match part.response {
        Some(Response::ResponseRange(range)) => Some(range),
        _ => None,
    }
}

/// Returns `None` if the key already has this content.
fn plan(key: Vec<u8>, content: Content, current: KeyValue) -> Result<Option<Write>, Failure> {
    let (mod_revision, attributes) = (current.mod_revision, current.attributes.unwrap_or_default());
    let new_flags = content.flags.filter(|flags| *flags != attributes.flags);
    if mod_revision != 0 && current.value == content.value && new_flags.is_none() {
        return Ok(None);
    }
    if current.lease != 0 {
        return Err(Failure::Other(format!(
            "cannot import {}: the key has a lease, and may be a lock; delete it, or remove it from the file",
            text(&key)
        )));
    }
    let was_text = mod_revision != 0 && as_text(&current.value).is_some();
    let is_new_word =
        mod_revision == 0 && content.value.len() <= ACCIDENTAL_MAX_BYTES && content.value.len().is_multiple_of(3);
    let is_suspicious = as_text(&content.value).is_none() && (was_text || is_new_word);
    let put = PutRequest {
        key,
        value: content.value,
        attributes: new_flags.map(|flags| KeyAttributes { flags, ..attributes }),
        ..Default::default()
    };
    Ok(Some(Write {
        put,
        mod_revision,
        is_suspicious,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_input_is_refused() {
        assert_eq!(read_limited(&b"1234"[..], 4).unwrap(), b"1234");
        let error = read_limited(io::repeat(0), 4).unwrap_err();
        assert_eq!(error.to_string(), too_large().to_string());
    }
}
