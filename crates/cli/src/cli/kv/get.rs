//! `roster kv get`: prints the value of a key, or lists keys.

use std::{
    ffi::OsString,
    io::{self, IsTerminal as _},
    iter,
    os::unix::ffi::OsStrExt as _,
};

use clap::Args;
use roster_client::{Client, Error, ErrorKind};
use serde_json::json;

use super::{
    format::{key_json, lease_id, terminal_lines, text, with_values},
    keys::KeysArgs,
    locks,
    versions::Versions,
};
use crate::{
    cli::{
        failure::Failure,
        output::Output,
        session::Session,
        suggest,
        table::{ColumnAligner, Table},
    },
    key_client::{KeyClient, Pages, requests::range_request},
    wire::{
        etcd::{KeyValue, RangeRequest},
        etcd_errors,
    },
};

const PAGE_KEYS: usize = 5_000;

/// Prints the value of a key, or lists the keys with a prefix
///
/// A single key's value is printed exactly as it is stored. Exits with 1 if the key doesn't exist. A list shows the
/// keys at a single revision, and marks the holders of locks. In either case, -o wide prints all columns and
/// untruncated values.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster kv get config/color
  roster kv get config/color --rev 42       # the value at an earlier revision
  roster kv get --prefix config/
  roster kv get --prefix '' --keys-only     # all keys")]
pub struct GetArgs {
    #[command(flatten)]
    keys: KeysArgs,
    /// Read the state at this revision, which must be in the node's history or, for one key, among its kept versions
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    rev: Option<i64>,
    /// List at most this many keys
    #[arg(long, value_name = "N", requires = "prefix", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// Print only the keys, one per line
    #[arg(long)]
    keys_only: bool,
    /// Read the node's local copy, which works without a quorum but may be out of date
    #[arg(long)]
    stale: bool,
}

/// Lists the keys with a prefix, like `roster kv get --prefix`
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  roster kv list config/")]
pub struct ListArgs {
    /// Start of the keys [default: all keys]
    prefix: Option<OsString>,
    /// Print only the keys, one per line
    #[arg(long)]
    keys_only: bool,
    /// Accept a prefix that ends in *, which is no wildcard
    #[arg(long)]
    literal: bool,
}

impl From<ListArgs> for GetArgs {
    fn from(
        ListArgs {
            prefix,
            keys_only,
            literal,
        }: ListArgs,
    ) -> Self {
        let key = prefix.unwrap_or_default();
        Self {
            keys: KeysArgs {
                key,
                prefix: true,
                literal,
            },
            rev: None,
            limit: None,
            keys_only,
            stale: false,
        }
    }
}

/// The keys of a range at one revision.
#[derive(Default)]
pub(super) struct Listing {
    pub(super) revision: i64,
    pub(super) kvs: Vec<KeyValue>,
    /// True if some keys were omitted because the limit was reached.
    more: bool,
}

impl GetArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let request = RangeRequest {
            revision: self.rev.unwrap_or(0),
            serializable: self.stale,
            keys_only: self.keys_only,
            ..range_request(&self.keys.keys()?)
        };
        let limit = self.limit.map_or(usize::MAX, |limit| limit as usize);
        let listing = match (read_pages(&session.client, request, limit).await, self.rev) {
            (Err(error), Some(revision)) if is_compacted(&error) && !self.keys.prefix => {
                self.read_version(&session.client, revision).await?.ok_or(error)?
            }
            (result, _) => result?,
        };
        if listing.kvs.is_empty() && !self.keys.prefix {
            let (key, revision) = (self.keys.key.display(), listing.revision);
            let hint = suggest::for_key(session, self.keys.key.as_bytes()).await;
            let hint = hint.map(|it| format!("{it}: add --prefix to list them"));
            return Err(Failure::Other(suggest::with_hint(
                &format!("key {key} not found at revision {revision}"),
                hint,
            )));
        }
        self.print(&mut session.output, &listing)?;
        session.output.flush()?;
        if listing.kvs.is_empty() && !session.output.is_json() {
            let finding = format!("no key starts with {:?}", text(self.keys.key.as_bytes()));
            session.output.print_note(&finding);
        }
        if listing.more {
            session
                .output
                .print_note("there are more keys; increase --limit to see them");
        }
        Ok(())
    }

    /// Reads the key from its kept versions. Returns `None` if they don't cover the revision.
    async fn read_version(&self, client: &Client, revision: i64) -> Result<Option<Listing>, Error> {
        let versions = Versions::read(client, self.keys.key.as_bytes(), self.stale).await?;
        Ok(versions.at(revision).map(|version| {
            let mut kv = versions.key_value(version);
            if self.keys_only {
                kv.value.clear();
            }
            Listing {
                revision,
                kvs: Vec::from_iter((!version.deleted).then_some(kv)),
                more: false,
            }
        }))
    }

    fn print(&self, output: &mut Output, Listing { revision, kvs, more }: &Listing) -> Result<(), Failure> {
        let is_wide = output.is_wide();
        let roles = locks::roles(kvs, self.keys.prefix.then_some(self.keys.key.as_bytes()), *more);
        if output.is_json() {
            let mut keys: Vec<_> = kvs.iter().map(key_json).collect();
            for (key, role) in keys.iter_mut().zip(roles).filter(|(_, role)| role.is_some()) {
                key["lock"] = role.into();
            }
            return output
                .print_line(&json!({ "revision": revision.to_string(), "keys": keys, "more": more }).to_string());
        }
        if self.keys_only {
            return output.print_lines(kvs.iter().map(|kv| text(&kv.key)));
        }
        if let ([kv], false) = (&kvs[..], self.keys.prefix || is_wide) {
            return if io::stdout().is_terminal() {
                output.print_lines(terminal_lines(&kv.value))
            } else {
                output.print_bytes(&kv.value)
            };
        }
        let table = Table::new(kvs)
            .column("KEY", |kv| text(&kv.key))
            .column("REVISION", |kv| kv.mod_revision)
            .column_if(is_wide, "CREATED", |kv| kv.create_revision)
            .column_if(is_wide, "VERSION", |kv| kv.version)
            .column_if(is_wide, "LEASE", |kv| lease_id(kv).unwrap_or_else(|| "-".into()));
        let lines = with_values(&table.lines(), kvs.iter().map(|kv| &kv.value[..]), is_wide);
        // Scripts expect the value in the last column.
        if !io::stdout().is_terminal() || roles.iter().all(Option::is_none) {
            return output.print_lines(lines);
        }
        let cells = iter::once("LOCK").chain(roles.into_iter().map(Option::unwrap_or_default));
        let rows = Vec::from_iter(lines.into_iter().zip(cells).map(|(line, cell)| [line, cell.into()]));
        output.print_lines(ColumnAligner::default().lines(&rows))
    }
}

fn is_compacted(error: &Error) -> bool {
    matches!(&error.kind, ErrorKind::Grpc(_, message) if message.starts_with(etcd_errors::COMPACTED))
}

/// Reads up to `limit` keys. All pages are read at the revision of the first one.
pub(super) async fn read_pages(client: &Client, request: RangeRequest, limit: usize) -> Result<Listing, Error> {
    let mut pages = Pages::at_one_revision(KeyClient::new(client), request);
    let mut listing = Listing::default();
    while listing.kvs.len() < limit {
        let page = pages.next(PAGE_KEYS.min(limit - listing.kvs.len())).await?;
        let Some(page) = page else { break };
        (listing.revision, listing.more) = (pages.revision(), page.more);
        listing.kvs.extend(page.kvs);
    }
    Ok(listing)
}
