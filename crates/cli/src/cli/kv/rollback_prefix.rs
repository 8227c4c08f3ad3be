//! `roster kv rollback --prefix`: returns all keys with a prefix to an earlier point, in one transaction.

use std::io::{self, IsTerminal as _};

use roster_api::{
    limits::{TXN_OPERATIONS_MAX, VALUE_MAX_BYTES},
    v1::{self, list_keys_at_request::At},
};
use roster_client::Client;
use serde_json::{Value, json};

use super::{
    diff::{differences, flag_difference},
    earlier,
    format::{terminal_lines, text},
    write::{report, revision},
};
use crate::{
    cli::{failure::Failure, session::Session},
    key_client::{
        KeyClient,
        requests::{compare_mod_revision, key_only_request, operation},
    },
    model::KeyRange,
    wire::etcd::{
        Compare, DeleteRangeRequest, KeyAttributes, PutRequest, RequestOp, TxnRequest, compare::CompareResult,
        request_op::Request,
    },
};

pub(super) struct PrefixRollback<'a> {
    pub(super) prefix: &'a [u8],
    pub(super) to: At,
    pub(super) is_dry_run: bool,
    pub(super) is_confirmed: bool,
    /// The comparison of `--fenced`, if any.
    pub(super) conditions: Vec<Compare>,
}

impl PrefixRollback<'_> {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let plan = earlier::read(&session.client, self.prefix, self.to, true).await?;
        let (keys, to, prefix) = (&plan.keys, plan.revision, text(self.prefix));
        if !session.output.is_json() {
            session
                .output
                .print_lines(keys.iter().flat_map(|key| diff_lines(key, to)))?;
            session.output.flush()?;
        }
        self.check(&plan)?;
        if keys.is_empty()
            && earlier::read(&session.client, self.prefix, At::Revision(to), false)
                .await?
                .keys
                .is_empty()
        {
            let finding = format!("no key without a lease has this prefix, now or at revision {to}");
            return Err(self.refuse(&finding));
        }
        let counts = count_actions(keys);
        let mut revision = plan.header.as_ref().map_or(0, |header| header.revision);
        let line = if keys.is_empty() {
            format!("nothing to roll back: the keys with prefix {prefix} are as at revision {to}")
        } else if self.is_dry_run {
            format!("would roll back {prefix} to revision {to} ({counts})")
        } else {
            let txn = self.transaction(&session.client, keys, revision).await?;
            if !self.is_confirmed && !confirm(session, &counts) {
                return Err(self.refuse("not confirmed"));
            }
            revision = self.commit(&session.client, txn).await?;
            format!("rolled back {prefix} to revision {to} ({counts}; revision {revision})")
        };
        let object = json!({
            "revision": revision.to_string(),
            "toRevision": to.to_string(),
            "dryRun": self.is_dry_run,
            "keys": Vec::from_iter(keys.iter().map(key_json)),
        });
        report(session, &object, &line);
        Ok(())
    }

    fn refuse(&self, reason: &str) -> Failure {
        Failure::Other(format!(
            "cannot roll back {}: {reason}; nothing has changed",
            text(self.prefix)
        ))
    }

    fn check(&self, plan: &v1::ListKeysAtResponse) -> Result<(), Failure> {
        if let Some(key) = plan
            .keys
            .iter()
            .find(|it| it.current.as_ref().is_some_and(|it| it.lease_id != 0))
        {
            return Err(self.refuse(&format!("{} has a lease now, and may be a lock", text(&key.key))));
        }
        // The comparison repeats the key.
        let size = |key: &v1::KeyAt| 2 * key.key.len() + value_of(key.version.as_ref()).len();
        let (count, bytes) = (plan.keys.len(), plan.keys.iter().map(size).sum::<usize>());
        // Each key may need a comparison, and so does the whole range.
        let count_max = TXN_OPERATIONS_MAX - 1 - self.conditions.len();
        if count > count_max || (count > 1 && bytes > VALUE_MAX_BYTES) {
            return Err(self.refuse(&format!(
                "{count} keys with {bytes} bytes differ, but one transaction takes {count_max} keys and 1.5 MiB; \
                 use `roster kv undo`, longer prefixes, or `roster kv export --to {}` and `roster kv import`",
                plan.revision
            )));
        }
        Ok(())
    }

    /// The transaction only succeeds if no key with the prefix has been written after `read_at`.
    async fn transaction(&self, client: &Client, keys: &[v1::KeyAt], read_at: i64) -> Result<TxnRequest, Failure> {
        let KeyRange { start, end } = KeyRange::with_prefix(self.prefix);
        let no_put = Compare {
            result: CompareResult::Less.into(),
            range_end: end,
            ..compare_mod_revision(&start, read_at + 1)
        };
        // The comparison of the range can't see deletions.
        let no_deletion = keys
            .iter()
            .filter_map(|it| Some(compare_mod_revision(&it.key, it.current.as_ref()?.revision)));
        let compares = self.conditions.iter().cloned().chain([no_put]).chain(no_deletion);
        let mut txn = TxnRequest {
            compare: compares.collect(),
            ..Default::default()
        };
        for key in keys {
            txn.success.push(restoration(client, key).await?);
        }
        Ok(txn)
    }

    async fn commit(&self, client: &Client, txn: TxnRequest) -> Result<i64, Failure> {
        let response = KeyClient::new(client).txn_once(self.prefix, txn).await?;
        if !response.succeeded {
            let lock = if self.conditions.is_empty() {
                ""
            } else {
                ", or the lock is no longer held"
            };
            return Err(self.refuse(&format!("somebody has changed one of the keys meanwhile{lock}")));
        }
        Ok(revision(response.header))
    }
}

/// Only asks at a terminal.
pub(super) fn confirm(session: &mut Session, counts: &str) -> bool {
    if session.output.is_json() || !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return true;
    }
    session
        .output
        .write_stderr(&format!("Roll back these keys ({counts})? [y/N] "));
    let answer = io::stdin().lines().next().and_then(Result::ok).unwrap_or_default();
    ["y", "yes"].contains(&answer.trim().to_lowercase().as_str())
}

pub(super) fn count_actions(keys: &[v1::KeyAt]) -> String {
    let counts = ["create", "update", "delete"].map(|it| keys.iter().filter(|key| action(key) == it).count());
    format!("created: {}; updated: {}; deleted: {}", counts[0], counts[1], counts[2])
}

pub(super) async fn restoration(client: &Client, key: &v1::KeyAt) -> Result<RequestOp, Failure> {
    let Some(version) = &key.version else {
        let key = key.key.clone();
        return Ok(operation(Request::RequestDeleteRange(DeleteRangeRequest {
            key,
            ..Default::default()
        })));
    };
    let current_flags = key.current.as_ref().and_then(|it| it.flags).unwrap_or(0);
    let mut attributes = None;
    if let Some(flags) = version.flags.filter(|flags| *flags != current_flags) {
        let current = KeyClient::new(client)
            .range(key_only_request(&key.key))
            .await?
            .kvs
            .pop();
        let others = current.and_then(|kv| kv.attributes).unwrap_or_default();
        attributes = Some(KeyAttributes { flags, ..others });
    }
    Ok(operation(Request::RequestPut(PutRequest {
        key: key.key.clone(),
        value: version.value.clone(),
        attributes,
        ..Default::default()
    })))
}

fn action(key: &v1::KeyAt) -> &'static str {
    match (&key.current, &key.version) {
        (None, _) => "create",
        (Some(_), Some(_)) => "update",
        (Some(_), None) => "delete",
    }
}

fn value_of(version: Option<&v1::KeyVersion>) -> &[u8] {
    version.map_or(&[], |it| &it.value)
}

fn hunks(key: &v1::KeyAt) -> Vec<String> {
    let [current, earlier] = [&key.current, &key.version].map(Option::as_ref);
    let mut lines = differences(value_of(current), value_of(earlier));
    lines.extend(flag_difference(
        current.and_then(|it| it.flags),
        earlier.and_then(|it| it.flags),
    ));
    lines
}

pub(super) fn diff_lines(key: &v1::KeyAt, to: i64) -> Vec<String> {
    let label = |version: &Option<_>| if version.is_some() { "" } else { ", missing" };
    let mut lines = vec![
        format!("--- {} (now{})", text(&key.key), label(&key.current)),
        format!("+++ {} (at revision {to}{})", text(&key.key), label(&key.version)),
    ];
    lines.extend(hunks(key).iter().flat_map(|line| terminal_lines(line.as_bytes())));
    lines
}

pub(super) fn key_json(key: &v1::KeyAt) -> Value {
    json!({ "key": text(&key.key), "action": action(key), "lines": hunks(key) })
}
