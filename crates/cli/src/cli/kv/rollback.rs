//! `roster kv rollback`: writes an earlier version of a key anew.

use clap::Args;
use roster_api::v1::list_keys_at_request::At;
use serde_json::json;

use super::{
    earlier::parse_point,
    format::text,
    keys::{KeysArgs, nonempty_key},
    rollback_prefix::PrefixRollback,
    timeline::{Entry, Timeline},
    write::{ConditionArgs, report, revision},
};
use crate::{
    cli::{failure::Failure, session::Session},
    wire::etcd::{DeleteRangeRequest, KeyAttributes, PutRequest, request_op::Request},
};

/// Writes an earlier version of a key anew, or undoes the changes of all keys with a prefix
///
/// Also restores a deleted key, and Consul's flags. The rollback is a new version, so a second one undoes it. Exits with
/// 1 if somebody changes the key in the meantime, or if it has a lease. If the outcome of the write is unknown, exits
/// with 4 instead of retrying.
///
/// With --prefix, prints the differences, asks for confirmation at a terminal, and then changes up to 127 keys in one
/// transaction. That also deletes the keys that were created since. Nothing changes if a needed version is gone.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster kv rollback config/app                              # undo the last change of the value
  roster kv rollback config/app --to 42
  roster kv rollback config/app --to 42 --if-revision 57     # only if 57 is still the newest
  roster kv rollback --prefix config/ --to 2027-01-04T02:00Z
  roster kv rollback --prefix config/ --to 10m --dry-run     # as it was 10 minutes ago")]
pub struct RollbackArgs {
    #[command(flatten)]
    keys: KeysArgs,
    /// An age such as 10m, a time with its zone, or a revision; for one key, a revision that `roster kv history` lists
    /// [default for one key: the newest with another value than the current one]
    #[arg(long, value_name = "TIME|REVISION", value_parser = parse_point)]
    to: Option<At>,
    /// Print the differences, and write nothing
    #[arg(long, requires = "prefix")]
    dry_run: bool,
    /// Don't ask for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
    #[command(flatten)]
    conditions: ConditionArgs,
}

impl RollbackArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let key = nonempty_key(&self.keys.key)?;
        self.keys.check_prefix()?;
        if !self.keys.prefix {
            return self.roll_back_one(session).await;
        }
        let (Some(to), None) = (self.to, self.conditions.if_revision) else {
            return Err(Failure::Usage(format!(
                "--prefix needs --to, and no --if-revision; `roster changes --prefix {}` lists the revisions",
                text(key)
            )));
        };
        let rollback = PrefixRollback {
            prefix: key,
            to,
            is_dry_run: self.dry_run,
            is_confirmed: self.yes,
            conditions: self.conditions.compares(key)?,
        };
        rollback.run(session).await
    }

    async fn roll_back_one(mut self, session: &mut Session) -> Result<(), Failure> {
        let key = nonempty_key(&self.keys.key)?;
        let timeline = Timeline::read(&session.client, key, usize::MAX, false).await?;
        timeline
            .reject_prefix(session, "add --prefix and --to to roll them back")
            .await?;
        let target = self.target(key, &timeline)?;
        let attributes = timeline
            .current
            .as_ref()
            .and_then(|kv| kv.attributes.clone())
            .unwrap_or_default();
        let new_flags = target.flags.filter(|flags| *flags != attributes.flags);
        let request = match target.value() {
            // Without attributes, the key keeps Consul's flags.
            Some(value) => Request::RequestPut(PutRequest {
                key: key.into(),
                value: value.into(),
                attributes: new_flags.map(|flags| KeyAttributes { flags, ..attributes }),
                ..Default::default()
            }),
            None => Request::RequestDeleteRange(DeleteRangeRequest {
                key: key.into(),
                ..Default::default()
            }),
        };
        let current_revision = timeline.current.as_ref().map_or(0, |kv| kv.mod_revision);
        self.conditions.if_revision.get_or_insert(current_revision);
        let compares = self.conditions.compares(key)?;
        let response = self.conditions.write(&session.client, key, compares, request).await?;

        let (revision, to, deleted) = (revision(response.header), target.revision(), target.value().is_none());
        let object = json!({ "revision": revision.to_string(), "toRevision": to.to_string(), "deleted": deleted });
        let state = if deleted { "deletion" } else { "value" };
        let line = format!(
            "rolled back {} to the {state} of revision {to} (revision {revision})",
            text(key)
        );
        report(session, &object, &line);
        Ok(())
    }

    fn target<'a>(&self, key: &[u8], timeline: &'a Timeline) -> Result<&'a Entry, Failure> {
        let refuse = |reason: &str| Err(Failure::Other(format!("cannot roll back {}: {reason}", text(key))));
        if timeline.has_lease() {
            return refuse("it has a lease, which it would outlive; use `roster kv put`");
        }
        let target = match self.to {
            None => timeline.previous_value(),
            Some(At::Revision(revision)) => timeline.at(revision),
            Some(At::Time(time)) => timeline.at_time(time),
        }?;
        let revision = target.revision();
        if target.change.kv.lease != 0 {
            return refuse(&format!(
                "revision {revision} had a lease, which it would outlive; choose another with --to"
            ));
        }
        Ok(target)
    }
}
