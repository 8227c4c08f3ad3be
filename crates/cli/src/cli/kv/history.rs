//! `roster kv history`: lists the versions of a key.

use std::ffi::OsString;

use clap::Args;
use roster_api::v1;
use serde_json::json;

use super::{
    format::{text, with_values},
    keys::nonempty_key,
    timeline::{Entry, Timeline},
};
use crate::{
    cli::{
        failure::Failure,
        history::{author_or_dash, time_or_dash},
        session::Session,
        suggest,
        table::Table,
    },
    wire::etcd::event::EventType,
};

/// Lists the versions and deletions of a key, oldest first
///
/// Keys without a lease under the prefixes of the cluster setting versioned-keys (config/ by default) keep their last
/// 20 versions, and -o wide shows their times and authors. Other changes are listed as far as a node's limited history
/// reaches. `roster kv get KEY --rev REVISION` prints the exact value of one version.
///
/// The kept versions need a grant to write the key. Readers get a node's history, as in etcd, until you --erase it.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster kv history config/color -o wide
  roster kv history config/color --limit 2 -o json
  roster kv history config/db.password --erase")]
pub struct HistoryArgs {
    /// The key
    key: OsString,
    /// List only this many of the newest changes
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Read the node's local copy, which works without a quorum but may be out of date
    #[arg(long)]
    stale: bool,
    /// Erase all values of the key but the current one; backups keep them
    #[arg(long, conflicts_with_all = ["limit", "stale"])]
    erase: bool,
}

impl HistoryArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let key = nonempty_key(&self.key)?;
        if self.erase {
            return erase(session, key).await;
        }
        let mut timeline = Timeline::read(&session.client, key, self.limit as usize, self.stale).await?;
        if timeline.entries.is_empty() && !session.output.is_json() {
            let hint = suggest::for_key(session, key).await;
            let hint = hint.map(|it| format!("{it}: `roster changes --prefix {}` lists their changes", text(key)));
            let finding = format!("key {} doesn't exist, and has no known changes", text(key));
            session.output.print_note(&suggest::with_hint(&finding, hint));
        }
        let (output, is_versioned) = (&mut session.output, timeline.is_versioned);
        let (entries, start) = (&*timeline.entries.make_contiguous(), timeline.start_revision);
        if output.is_json() {
            let object = json!({
                "revision": timeline.revision.to_string(),
                "startRevision": start.to_string(),
                "changes": entries.iter().map(Entry::to_json).collect::<Vec<_>>(),
                "more": timeline.more,
                "versioned": is_versioned,
            });
            return output.print_line(&object.to_string());
        }
        let with_authors = is_versioned && output.is_wide();
        let table = Table::new(entries)
            .column("REVISION", Entry::revision)
            .column("CHANGE", |entry| entry.change.kind.as_str_name())
            .column("VERSION", |entry| match entry.change.kind {
                EventType::Put => entry.change.kv.version.to_string(),
                EventType::Delete => "-".into(),
            })
            .column_if(with_authors, "TIME", |entry| time_or_dash(entry.time))
            .column_if(with_authors, "AUTHOR", |entry| author_or_dash(entry.author.as_ref()));
        let values = entries.iter().map(|entry| entry.value().unwrap_or_default());
        output.print_lines(with_values(&table.lines(), values, output.is_wide()))?;
        output.flush()?;
        let extent = match start {
            _ if timeline.more => "there are older changes; increase --limit to see them".into(),
            1 => "the history is complete".into(),
            _ if timeline.is_restricted && is_versioned => {
                format!("values before revision {start} need a grant to write the key")
            }
            _ if is_versioned => format!("before revision {start}, only the key's last versions are known (up to 20)"),
            _ => format!("the node's history starts at revision {start}; earlier changes are no longer known"),
        };
        if !entries.is_empty() || start > 1 {
            output.print_note(&extent);
        }
        if timeline.has_lease() {
            output.print_note("a key keeps no versions while it has a lease");
        } else if !is_versioned {
            output.print_note(
                "this key keeps no versions; to turn them on, add its prefix to the current ones, as in \
                 `roster cluster settings versioned-keys=CURRENT,PREFIX`",
            );
        }
        Ok(())
    }
}

async fn erase(session: &mut Session, key: &[u8]) -> Result<(), Failure> {
    let request = v1::EraseKeyVersionsRequest {
        key: key.into(),
        ..Default::default()
    };
    let response = session.client.erase_key_versions(request).await?;
    if !response.erased {
        return Err(Failure::Other(format!(
            "key {} has no kept versions; to hide what the nodes' histories have, run `etcdctl compact`",
            text(key)
        )));
    }
    let line = if session.output.is_json() {
        json!({ "erased": true }).to_string()
    } else {
        format!("erased the old values of {}", text(key))
    };
    session.output.print_line(&line)
}
