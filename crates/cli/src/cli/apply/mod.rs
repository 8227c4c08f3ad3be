//! `roster apply`: makes the cluster agree with files (docs/design/keys.md).

mod checks;
mod cluster;
mod files;
mod object;
mod ownership;
mod secrets;
mod write;

use std::{collections::BTreeSet, path::PathBuf, process::ExitCode};

use clap::Args;
use serde_json::json;

use self::{files::Wanted, object::Change, ownership::Ownership, secrets::Secrets};
use super::{failure::Failure, session::Session};

const DIFFERENCES_EXIT_CODE: u8 = 7;

/// Makes tokens' grants, settings, permanent instances, splits and keys agree with TOML files
///
/// Checks everything before its first write, and stops if somebody else changes an object meanwhile. After an
/// interruption, run it again. docs/operate/apply.md describes the files.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster apply -f roster/ --dry-run
  roster apply -f roster/ --prune --secrets ~/new-tokens")]
pub struct ApplyArgs {
    /// A TOML file, or a directory whose *.toml files are read; may be repeated
    #[arg(long, short, value_name = "FILE|DIR", required = true)]
    file: Vec<PathBuf>,
    /// Print the differences, and exit with 7 if there are any
    #[arg(long)]
    dry_run: bool,
    /// Also remove what files with the same `name` have created, but no longer have
    #[arg(long)]
    prune: bool,
    /// Directory for the secret of each new token, as NAME.token
    #[arg(long, value_name = "DIR")]
    secrets: Option<PathBuf>,
    /// Allow a share for a version without instances, and a change of versioned-keys that erases versions
    #[arg(long)]
    force: bool,
}

impl ApplyArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<ExitCode, Failure> {
        session.reject_namespace_flag("remove --namespace, and name the namespaces in the files")?;
        let Wanted { name, objects } = files::read(&self.file).map_err(Failure::Other)?;
        if self.prune && name.is_none() {
            let message = "--prune needs a line such as name = \"shop\" in the files, to know what they have created";
            return Err(Failure::Usage(message.into()));
        }
        let (client, secrets) = (session.client.clone(), Secrets(self.secrets));
        let mut ownership = Ownership::read(&client, name).await?;
        let ids = BTreeSet::from_iter(objects.keys().chain(ownership.ids()).cloned());
        let mut current = cluster::read(&client, &ids).await?;
        ownership.confirm(&current);
        let mut changes = Vec::new();
        for id in &ids {
            let (before, after) = (current.get(id), objects.get(id));
            let differs = match after {
                Some(after) => !before.is_some_and(|it| it.agrees_with(&after.text(id))),
                None => self.prune && ownership.has(id),
            };
            if differs {
                let (id, before, after) = (id.clone(), before.cloned(), after.cloned());
                changes.push(Change { id, before, after });
            }
        }
        checks::run(session, &changes, self.force).await?;
        match print(session, &changes, self.dry_run) {
            Err(Failure::ClosedPipe) => session.output.discard(),
            result => result?,
        }
        if self.dry_run {
            return Ok(if changes.is_empty() { 0 } else { DIFFERENCES_EXIT_CODE }.into());
        }
        secrets.prepare(&client, &objects, &changes).await?;
        ownership.intend(&changes);
        ownership.save(&client).await?;
        write::run(session, &changes, &secrets).await?;
        let created = changes.iter().filter(|it| it.before.is_none() && ownership.has(&it.id));
        current.extend(cluster::read(&client, &created.map(|it| it.id.clone()).collect()).await?);
        for removed in changes.iter().filter(|it| it.after.is_none()) {
            current.remove(&removed.id);
        }
        ownership.confirm(&current);
        ownership.save(&client).await?;
        if !changes.is_empty() && !session.output.is_json() {
            session.output.print_note("applied");
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn print(session: &mut Session, changes: &[Change], is_dry_run: bool) -> Result<(), Failure> {
    let output = &mut session.output;
    if output.is_json() {
        let changes = Vec::from_iter(changes.iter().map(Change::to_json));
        output.print_line(&json!({ "changes": changes, "dryRun": is_dry_run }).to_string())?;
    } else if changes.is_empty() {
        output.print_note("the cluster agrees with the files");
    } else {
        output.print_lines(changes.iter().map(Change::to_string))?;
    }
    output.flush()
}
