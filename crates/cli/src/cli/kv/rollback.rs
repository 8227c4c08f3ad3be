//! `roster kv rollback`: writes an earlier version of a key anew.

use std::ffi::OsString;

use clap::Args;
use serde_json::json;

use super::{
    format::text,
    keys::nonempty_key,
    timeline::{Entry, Timeline},
    write::{ConditionArgs, report, revision},
};
use crate::{
    cli::{failure::Failure, session::Session},
    wire::etcd::{DeleteRangeRequest, PutRequest, request_op::Request},
};

/// Writes an earlier version of a key anew
///
/// Also restores a deleted key. The rollback is a new version, so a second one undoes it. Exits with 1 if somebody
/// changes the key in the meantime, or if it has a lease. If the outcome of the write is unknown, exits with 4 instead
/// of retrying.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster kv rollback config/app                              # undo the last change of the value
  roster kv rollback config/app --to 42
  roster kv rollback config/app --to 42 --if-revision 57     # only if 57 is still the newest")]
pub struct RollbackArgs {
    /// The key
    key: OsString,
    /// A revision that `roster kv history` lists; that of a deletion deletes the key [default: the newest with another
    /// value than the current one]
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    to: Option<i64>,
    #[command(flatten)]
    conditions: ConditionArgs,
}

impl RollbackArgs {
    pub(super) async fn run(mut self, session: &mut Session) -> Result<(), Failure> {
        let key = nonempty_key(&self.key)?;
        let timeline = Timeline::read(&session.client, key, usize::MAX).await?;
        let target = self.target(key, &timeline)?;
        let request = match target.value() {
            // Without attributes, the key keeps Consul's flags.
            Some(value) => Request::RequestPut(PutRequest {
                key: key.into(),
                value: value.into(),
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
        let target = self
            .to
            .map_or_else(|| timeline.previous_value(), |it| timeline.at(it))?;
        let revision = target.revision();
        if target.change.kv.lease != 0 {
            return refuse(&format!(
                "revision {revision} had a lease, which it would outlive; choose another with --to"
            ));
        }
        Ok(target)
    }
}
