//! `roster kv put` and `roster kv delete`.

use std::{
    env,
    ffi::OsString,
    io::{self, IsTerminal as _, Read as _},
    os::unix::ffi::OsStrExt as _,
    time::Duration,
};

use clap::Args;
use roster_client::Client;
use serde_json::{Value, json};

use super::{
    format::{print_result, text},
    keys::{KeysArgs, nonempty_key},
};
use crate::{
    cli::{
        etcd::etcd_lease_id,
        failure::Failure,
        lock::{FENCING_TOKEN_VARIABLE, KEY_VARIABLE},
        lookalikes,
        session::Session,
        suggest,
        values::{parse_duration, parse_lease_id},
    },
    key_client::{
        KeyClient,
        candidate::grant_lease,
        requests::{compare_create_revision, key_only_request, operation},
    },
    model::limits::VALUE_MAX_BYTES,
    wire::etcd::{
        Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, ResponseHeader, TxnRequest, TxnResponse,
        compare::{CompareResult, CompareTarget},
        request_op::Request,
        response_op::Response,
    },
};

/// Sets the value of a key
///
/// Detaches the key from its previous lease, unless the key is $ROSTER_LOCK_KEY. Exits with 1 if a condition doesn't
/// hold. If the outcome of the write is unknown, exits with 4 instead of retrying.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster kv put config/color blue
  roster kv put config/app < app.toml
  roster kv put config/color red --if-revision 42    # compare-and-swap
  roster kv put maintenance on --ttl 10m")]
pub struct PutArgs {
    /// The key
    key: OsString,
    /// The value; read from standard input if omitted or "-"
    #[arg(allow_negative_numbers = true)]
    value: Option<OsString>,
    /// Attach the key to a new lease that expires after this time, 1s to 24h
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    ttl: Option<Duration>,
    /// Delete the key when this lease ends; see `roster lease grant`
    #[arg(long, value_name = "LEASE", value_parser = parse_lease_id, conflicts_with = "ttl")]
    lease: Option<i64>,
    /// Accept a value that starts with @, and empty standard input
    #[arg(long)]
    literal: bool,
    #[command(flatten)]
    conditions: ConditionArgs,
}

impl PutArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let (key, value) = (nonempty_key(&self.key)?, self.value()?);
        if !self.literal {
            self.check_lookalikes(&value)?;
        }
        let (client, compares) = (&session.client, self.conditions.compares(key)?);
        // A lock's key must stay attached to the holder's lease. Otherwise, the key could disappear too early, or
        // outlive a holder that crashes.
        let is_lock_key = env::var_os(KEY_VARIABLE).is_some_and(|lock_key| lock_key == self.key);
        if is_lock_key && (self.ttl.is_some() || self.lease.is_some()) {
            return Err(Failure::Usage(
                "cannot change the lease of a lock key: remove --ttl or --lease".into(),
            ));
        }
        let new_lease = match self.ttl {
            Some(ttl) => Some(grant_lease(client, ttl).await?),
            None => None,
        };
        let lease = new_lease.or(self.lease);
        let request = PutRequest {
            key: key.into(),
            value,
            lease: lease.map_or(0, etcd_lease_id),
            ignore_lease: is_lock_key,
            ..Default::default()
        };
        let result = self
            .conditions
            .write(client, key, compares, Request::RequestPut(request))
            .await;
        if let (Err(failure), Some(id)) = (&result, new_lease)
            && failure.is_definite()
            && let Err(error) = client.revoke_lease(id).await
        {
            session
                .output
                .print_recoverable_error("the unused lease will expire", &error);
        }
        let revision = revision(result?.header);
        let object = json!({ "revision": revision.to_string(), "leaseId": lease.map(|id| id.to_string()) });
        let lease = lease.map(|id| format!("lease {id}; ")).unwrap_or_default();
        let line = format!("put {} ({lease}revision {revision})", text(key));
        report(session, &object, &line);
        Ok(())
    }

    fn check_lookalikes(&self, value: &[u8]) -> Result<(), Failure> {
        match self.value.as_ref().filter(|argument| *argument != "-") {
            Some(argument) => lookalikes::check_value(&argument.to_string_lossy()),
            None if value.is_empty() => Err(Failure::Usage(
                "standard input was empty, so the command before the pipe may have failed; to store an empty value, \
                 write `roster kv put KEY ''`, or add --literal"
                    .into(),
            )),
            None => Ok(()),
        }
    }

    fn value(&self) -> Result<Vec<u8>, Failure> {
        let mut value = Vec::new();
        match &self.value {
            Some(argument) if argument != "-" => value.extend(argument.as_bytes()),
            None if io::stdin().is_terminal() => {
                return Err(Failure::Usage(
                    "missing value: pass it as an argument or on standard input".into(),
                ));
            }
            _ => {
                let result = io::stdin().take(VALUE_MAX_BYTES as u64 + 1).read_to_end(&mut value);
                result.map_err(|error| Failure::Other(format!("cannot read standard input: {error}")))?;
            }
        }
        if value.len() > VALUE_MAX_BYTES {
            return Err(Failure::Other(format!(
                "value too large: at most {VALUE_MAX_BYTES} bytes"
            )));
        }
        Ok(value)
    }
}

/// Deletes a key, or all keys with a prefix
///
/// Succeeds even if there is no such key, unless it is the directory of others. Exits with 1 if a condition doesn't
/// hold. If the outcome of the write is unknown, exits with 4 instead of retrying.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster kv delete config/color
  roster kv delete config/color --if-revision 42
  roster kv delete --prefix config/")]
pub struct DeleteArgs {
    #[command(flatten)]
    keys: KeysArgs,
    #[command(flatten)]
    conditions: ConditionArgs,
}

impl DeleteArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        // An empty prefix is more likely to come from an unset shell variable than to be a deliberate request to delete
        // all keys.
        let key = nonempty_key(&self.keys.key)?;
        if self.keys.prefix && self.conditions.if_revision.is_some() {
            return Err(Failure::Usage(
                "--if-revision needs a single key: remove --prefix".into(),
            ));
        }
        let (client, compares) = (&session.client, self.conditions.compares(key)?);
        let request = DeleteRangeRequest {
            key: key.into(),
            range_end: self.keys.keys()?.end,
            prev_kv: false,
        };
        let DeleteRangeResponse { header, deleted, .. } = if compares.is_empty() {
            KeyClient::new(client).delete_once(request).await?
        } else {
            let write = self
                .conditions
                .write(client, key, compares, Request::RequestDeleteRange(request));
            let TxnResponse {
                header, mut responses, ..
            } = write.await?;
            match responses.pop().and_then(|op| op.response) {
                Some(Response::ResponseDeleteRange(response)) => DeleteRangeResponse { header, ..response },
                _ => {
                    return Err(Failure::Other(
                        "incomplete response: the result of the delete is missing".into(),
                    ));
                }
            }
        };
        if deleted == 0 && !self.keys.prefix && !self.keys.literal {
            check_directory(session, key).await?;
        }
        let (key, revision) = (text(key), revision(header));
        let line = match (self.keys.prefix, deleted) {
            (false, 0) => format!("{key} did not exist"),
            (false, _) => format!("deleted {key} (revision {revision})"),
            (true, _) => format!("deleted the keys with prefix {key} (keys: {deleted}; revision {revision})"),
        };
        let object = json!({ "revision": revision.to_string(), "deleted": deleted.to_string() });
        report(session, &object, &line);
        Ok(())
    }
}

/// Refuses a missing key, such as `config` or `config/`, that is the directory of others.
async fn check_directory(session: &Session, key: &[u8]) -> Result<(), Failure> {
    let mut prefix = key.to_vec();
    if !key.last().is_some_and(u8::is_ascii_punctuation) {
        prefix.push(b'/');
    }
    let Some(hint) = suggest::for_key(session, &prefix).await else {
        return Ok(());
    };
    let prefix = lookalikes::quote(&text(&prefix));
    let advice = format!("it doesn't exist, but {hint}; `roster kv delete --prefix {prefix}` deletes all of them");
    Err(lookalikes::refusal(
        &format!("key {}", text(key)),
        &advice,
        "this one key",
    ))
}

/// The conditions of a write.
#[derive(Args, Debug)]
pub(super) struct ConditionArgs {
    /// Write only if the key was last changed at this revision; 0 means that it must not exist
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(0..))]
    pub(super) if_revision: Option<i64>,
    /// Write only if the `roster lock` or `roster elect` that runs this command still holds its lock
    #[arg(long)]
    fenced: bool,
}

impl ConditionArgs {
    pub(super) fn compares(&self, key: &[u8]) -> Result<Vec<Compare>, Failure> {
        let mut compares = Vec::from_iter(self.if_revision.map(|mod_revision| Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: key.into(),
            mod_revision,
            ..Default::default()
        }));
        if self.fenced {
            let token = env::var(FENCING_TOKEN_VARIABLE)
                .ok()
                .and_then(|token| token.parse().ok());
            let (Some(lock_key), Some(token @ 1..)) = (env::var_os(KEY_VARIABLE), token) else {
                return Err(Failure::Usage(format!(
                    "--fenced needs {KEY_VARIABLE} and {FENCING_TOKEN_VARIABLE}: run this command under \
                     `roster lock` or `roster elect`"
                )));
            };
            compares.push(compare_create_revision(lock_key.as_bytes(), token));
        }
        Ok(compares)
    }

    /// Writes `key` if all comparisons succeed. Otherwise, returns an error that identifies the failed comparison.
    pub(super) async fn write(
        &self,
        client: &Client,
        key: &[u8],
        compare: Vec<Compare>,
        write: Request,
    ) -> Result<TxnResponse, Failure> {
        let read = |_| operation(Request::RequestRange(key_only_request(key)));
        let request = TxnRequest {
            compare,
            success: vec![operation(write)],
            failure: Vec::from_iter(self.if_revision.map(read)),
            ..Default::default()
        };
        let mut response = KeyClient::new(client).txn_once(key, request).await?;
        if response.succeeded {
            return Ok(response);
        }
        let actual = match response.responses.pop().and_then(|op| op.response) {
            Some(Response::ResponseRange(read)) => read.kvs.first().map_or(0, |kv| kv.mod_revision),
            _ => 0,
        };
        let reason = match self.if_revision.filter(|expected| *expected != actual) {
            None => "the lock is no longer held".into(),
            Some(_) if actual == 0 => "the key doesn't exist".into(),
            Some(0) => format!("the key already exists, with revision {actual}"),
            Some(expected) => format!("the key has revision {actual}, not {expected}; read it again before retrying"),
        };
        Err(Failure::Other(format!("cannot write {}: {reason}", text(key))))
    }
}

/// Prints the result of a write. Output errors aren't returned, so that they can't be mistaken for a failed write.
pub(super) fn report(session: &mut Session, object: &Value, line: &str) {
    let output = &mut session.output;
    match print_result(output, object, line).and_then(|()| output.flush()) {
        Ok(()) | Err(Failure::ClosedPipe) => {}
        Err(failure) => {
            output.discard();
            output.print_note(&format!("{line}, but {}", failure.message()));
        }
    }
}

pub(super) fn revision(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}
