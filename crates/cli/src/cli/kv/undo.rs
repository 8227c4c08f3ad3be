//! `roster kv undo`: returns the keys of one row of the timeline, as the node has planned it.

use clap::Args;
use roster_api::v1::{self, list_keys_at_request::At};
use roster_client::Client;
use serde_json::json;

use super::{
    format::text,
    rollback_prefix::{confirm, count_actions, diff_lines, key_json, restoration},
    write::report,
};
use crate::{
    cli::{failure::Failure, session::Session},
    key_client::{KeyClient, requests::compare_mod_revision},
    wire::etcd::TxnRequest,
};

/// Returns exactly the keys of one row of `roster changes` to their values before it
///
/// That also undoes their later changes. Prints the differences, and asks for confirmation at a terminal. Changes nothing
/// if one of the keys can't be returned, and names each such key. More than 128 keys or 1.5 MiB take several
/// transactions; after an interruption, run the command again.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster kv undo 96 --dry-run    # the row that `roster changes` lists at revision 96
  roster kv undo 96")]
pub struct UndoArgs {
    /// The revision that `roster changes` lists for the row
    #[arg(value_parser = clap::value_parser!(i64).range(1..))]
    revision: i64,
    /// Print the differences, and write nothing
    #[arg(long)]
    dry_run: bool,
    /// Don't ask for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
}

impl UndoArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let (row, to) = (self.revision, self.revision - 1);
        let refuse = |reason: &str| Failure::Other(format!("cannot undo revision {row}: {reason}"));
        let pages = read_plan(&session.client, to).await?;
        let keys = pages.concat();
        let obstacles = keys.iter().filter(|it| !it.obstacle.is_empty());
        let obstacles = Vec::from_iter(obstacles.map(|it| format!("{}: {}", text(&it.key), it.obstacle)));
        if !obstacles.is_empty() {
            return Err(refuse(&format!("{}; nothing has changed", obstacles.join("; "))));
        }
        if !session.output.is_json() {
            session
                .output
                .print_lines(keys.iter().flat_map(|key| diff_lines(key, to)))?;
            session.output.flush()?;
        }
        let counts = count_actions(&keys);
        let line = if keys.is_empty() {
            format!("nothing to undo: the keys are as before revision {row}")
        } else if self.dry_run {
            format!("would undo revision {row} ({counts})")
        } else if self.yes || confirm(session, &counts) {
            let mut done = 0;
            for page in &pages {
                if !commit(&session.client, page).await? {
                    let total = keys.len();
                    return Err(refuse(&format!(
                        "somebody has changed a key meanwhile; {done} of {total} were returned"
                    )));
                }
                done += page.len();
            }
            format!("undid revision {row} ({counts})")
        } else {
            return Err(refuse("not confirmed; nothing has changed"));
        };
        let object = json!({
            "toRevision": to.to_string(),
            "dryRun": self.dry_run,
            "keys": Vec::from_iter(keys.iter().map(key_json)),
        });
        report(session, &object, &line);
        Ok(())
    }
}

async fn read_plan(client: &Client, to: i64) -> Result<Vec<Vec<v1::KeyAt>>, Failure> {
    let mut request = v1::ListKeysAtRequest {
        at: Some(At::Revision(to)),
        undo: true,
        ..Default::default()
    };
    let mut pages = Vec::new();
    loop {
        let page = client.list_keys_at(request.clone()).await?;
        pages.extend(Some(page.keys).filter(|keys| !keys.is_empty()));
        if page.next_key.is_empty() {
            return Ok(pages);
        }
        request.start_key = page.next_key;
    }
}

/// Returns false if one of the keys has changed since the plan.
async fn commit(client: &Client, keys: &[v1::KeyAt]) -> Result<bool, Failure> {
    let mut txn = TxnRequest::default();
    for key in keys {
        let revision = key.current.as_ref().map_or(0, |it| it.revision);
        txn.compare.push(compare_mod_revision(&key.key, revision));
        txn.success.push(restoration(client, key).await?);
    }
    Ok(KeyClient::new(client).txn_once(&keys[0].key, txn).await?.succeeded)
}
