//! The role of callers without a token, which is either fixed or follows the cluster's (docs/design/access.md).

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::model::Role;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Level {
    /// No node has answered yet.
    Unknown,
    /// The nodes serve no caller without a token until an operator has chosen a role.
    Undecided,
    Known(Option<Role>),
}

impl Level {
    pub(super) const OPEN: Self = Self::Known(Some(Role::Write));

    pub(super) fn role(self) -> Option<Role> {
        match self {
            Self::Known(role) => role,
            Self::Unknown | Self::Undecided => None,
        }
    }

    pub(super) fn is_known(self) -> bool {
        matches!(self, Self::Known(_))
    }

    /// Returns true unless callers without a token may write.
    pub(super) fn is_closed(self) -> bool {
        self.role() < Some(Role::Write)
    }

    /// Returns the value of `--anonymous` with the same effect.
    pub(super) fn name(self) -> &'static str {
        match self.role() {
            None => "none",
            Some(Role::Read) => "read",
            Some(_) => "write",
        }
    }
}

/// The current level. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct Anonymous(watch::Sender<(Level, CancellationToken)>);

impl Anonymous {
    pub(super) fn new(level: Level) -> Self {
        Self(watch::Sender::new((level, CancellationToken::new())))
    }

    pub(super) fn level(&self) -> Level {
        self.0.borrow().0
    }

    /// Returns the level, and a token that is cancelled once the role has been lowered.
    pub(super) fn level_with_end(&self) -> (Level, CancellationToken) {
        self.0.borrow().clone()
    }

    /// Returns true if the level has changed.
    pub(super) fn set(&self, new: Level) -> bool {
        self.0.send_if_modified(|(level, end)| {
            if new.role() < level.role() {
                std::mem::take(end).cancel();
            }
            std::mem::replace(level, new) != new
        })
    }

    pub(super) async fn wait_for(&self, accepts: impl Fn(Level) -> bool) -> Level {
        let mut receiver = self.0.subscribe();
        let state = receiver.wait_for(|(level, _)| accepts(*level)).await;
        state.expect("`self` owns a sender").0
    }

    pub(super) async fn wait_for_answer(&self) -> Level {
        self.wait_for(|level| level != Level::Unknown).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lower_role_ends_earlier_access() {
        let anonymous = Anonymous::new(Level::Known(Some(Role::Read)));
        let (_, end) = anonymous.level_with_end();
        assert!(anonymous.set(Level::OPEN) && !anonymous.set(Level::OPEN));
        assert!(!end.is_cancelled());
        anonymous.set(Level::Undecided);
        assert!(end.is_cancelled());
        assert!(!anonymous.level_with_end().1.is_cancelled());
    }
}
