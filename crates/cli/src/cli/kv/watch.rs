//! `roster kv watch`: prints changes to keys as they happen.

use clap::Args;

use super::{
    format::{Change, append_value_column, text},
    keys::KeysArgs,
};
use crate::{
    cli::{
        failure::Failure,
        output::{Output, wait_for_closed_pipe},
        session::Session,
        signals::Signals,
    },
    key_client::watch::{KeyWatch, Update},
};

/// Watches a key or a key prefix, and prints the changes
///
/// Each line shows the revision, PUT or DELETE, the key and the value. If the node fails, the watch resumes on another
/// node without missing or repeating a change. If the new node has already compacted the changes, the exit code is 1.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster kv watch config/color
  roster kv watch --prefix config/ -o json
  roster kv watch --prefix config/ --rev 42    # begin with the changes since revision 42")]
pub struct WatchArgs {
    #[command(flatten)]
    keys: KeysArgs,
    /// Revision to start watching from, inclusive [default: the next revision]
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    rev: Option<i64>,
}

impl WatchArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let Session { client, output, .. } = session;
        let (keys, mut interrupts) = (self.keys.keys()?, Signals::interrupts()?);
        let mut watch = tokio::select! {
            _ = interrupts.next() => return Ok(()),
            result = KeyWatch::open(client, &keys, self.rev.unwrap_or(0), false) => result?,
        };
        output.print_note(&format!(
            "watching from revision {}; press Ctrl-C to stop",
            watch.next_revision()
        ));
        tokio::select! {
            _ = interrupts.next() => {}
            failure = wait_for_closed_pipe() => return Err(failure),
            result = print_changes(&mut watch, output) => result?,
        }
        output.print_note(&format!("resume the watch with --rev {}", watch.next_revision()));
        Ok(())
    }
}

/// Prints changes until the watch fails.
async fn print_changes(watch: &mut KeyWatch, output: &mut Output) -> Result<(), Failure> {
    let mut is_failing_over = false;
    loop {
        match watch.next().await? {
            Update::Events(events) => {
                for change in events.into_iter().map(Change::from) {
                    output.print_line(&format_change(&change, output.is_json()))?;
                }
                output.flush()?;
            }
            Update::Interrupted(error) => {
                if !std::mem::replace(&mut is_failing_over, true) {
                    output.print_recoverable_error("trying another node", &error);
                }
            }
            Update::Resumed(endpoint) => {
                is_failing_over = false;
                output.print_note(&format!("watch resumed on {endpoint}"));
            }
            Update::Compacted(start) => {
                return Err(Failure::Other(format!(
                    "cannot watch from revision {}: the node's history starts at revision {start}; read the keys \
                     again, and watch from there",
                    watch.next_revision()
                )));
            }
        }
    }
}

fn format_change(change: &Change, is_json: bool) -> String {
    if is_json {
        return change.to_json().to_string();
    }
    let Change { kind, kv } = change;
    let line = format!("{}  {:6}  {}", kv.mod_revision, kind.as_str_name(), text(&kv.key));
    append_value_column(&line, 0, &kv.value, true)
}
