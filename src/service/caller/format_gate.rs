//! Refuses the writes that need a newer log format than the cluster uses (docs/design/storage.md).

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::{CallError, Caller};
use crate::{
    model::{Role, Token, TokenName},
    registry::{AccessChange, Command, Format, SettingsChange, State},
    wire::{ApiError, Reason, request::ReadOptions},
};

/// The longest time for which a write waits for the leader to raise the format.
const RAISE_WAIT_MAX: Duration = Duration::from_secs(3);

impl Caller {
    /// Fails unless the cluster's format allows `command`. The format never decreases, so only a refusal needs a quorum.
    pub(super) async fn check_format(&self, command: &Command, deadline: Instant) -> Result<(), CallError> {
        let active = self.0.node.hub().view().state.format().number;
        if active < Format::OLDEST_WRITABLE && !only_sets_format_max(command) {
            Box::pin(self.wait_for_raise(deadline)).await?;
        }
        if active < Format::FIFTH && self.needs_fifth_format(command) {
            Box::pin(self.require_fifth_format(deadline)).await?;
        }
        Ok(())
    }

    fn needs_fifth_format(&self, command: &Command) -> bool {
        let author = self
            .0
            .on_behalf_of
            .as_ref()
            .and_then(|it| TokenName::parse(it.to_str().ok()?).ok());
        match command {
            _ if author.is_some_and(|name| name.needs_fifth_format()) => true,
            Command::ChangeAccess(AccessChange::UpdateToken { .. }) => true,
            Command::ChangeAccess(
                AccessChange::CreateToken(Token { name, .. })
                | AccessChange::RevokeToken(name)
                | AccessChange::CutOffToken(name),
            ) => name.needs_fifth_format(),
            Command::EraseKeyVersions(_)
            | Command::Zookeeper(_)
            | Command::SetRule { .. }
            | Command::ClearRule { .. }
            | Command::ChangeAccess(AccessChange::SetAnonymousGrants(_)) => true,
            // An older format can't record the choice, so this node would go on refusing anonymous callers.
            Command::ChangeAccess(AccessChange::SetAnonymous(Some(Role::Admin))) => self.0.node.is_guarded(),
            _ => false,
        }
    }

    async fn require_fifth_format(&self, deadline: Instant) -> Result<(), CallError> {
        let (state, _) = self.0.node.read(ReadOptions::default(), deadline).await?;
        if state.format().number >= Format::FIFTH {
            return Ok(());
        }
        let message = "this call needs log format 5, which becomes active a minute after all nodes have been upgraded, \
                       unless the format-max setting is lower";
        Err(self
            .deny_without_audit(ApiError::new(Reason::FormatNotActive, message))
            .into())
    }

    async fn wait_for_raise(&self, deadline: Instant) -> Result<(), CallError> {
        let (node, hub) = (&self.0.node, self.0.node.hub());
        let (state, _) = node.read(ReadOptions::default(), deadline).await?;
        if !state.is_pinned_to_old_format() {
            // Leave time for the refusal to reach the caller.
            let patience = RAISE_WAIT_MAX.min(deadline.saturating_duration_since(Instant::now()) / 2);
            let raised = hub.wait_for_format(Format::OLDEST_WRITABLE);
            let _ = timeout_at(Instant::now() + patience, raised).await;
        }
        require_writable_format(&hub.view().state).map_err(|error| self.deny_without_audit(*error).into())
    }
}

fn is_writable(state: &State) -> bool {
    state.format().number >= Format::OLDEST_WRITABLE
}

fn only_sets_format_max(command: &Command) -> bool {
    let Command::ChangeSettings(change) = command else {
        return false;
    };
    let unpinning = SettingsChange {
        format_max: change.format_max,
        ..SettingsChange::default()
    };
    *change == unpinning
}

/// Fails with the step that lets the leader raise an old format.
pub(crate) fn require_writable_format(state: &State) -> Result<(), Box<ApiError>> {
    if is_writable(state) {
        return Ok(());
    }
    let step = if state.is_pinned_to_old_format() {
        "run `roster cluster settings format-max=auto`"
    } else {
        "the leader raises it, which takes a minute if it runs 0.4.0; if that doesn't happen, start and upgrade all members"
    };
    let (active, needed) = (state.format().number, Format::OLDEST_WRITABLE);
    let message = format!("the cluster's data is in log format {active}, but this call needs {needed}: {step}");
    Err(Box::new(ApiError::new(Reason::FormatNotActive, message)))
}
