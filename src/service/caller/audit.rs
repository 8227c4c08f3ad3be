//! The audit log, written to the `audit` log target. It records administrative calls, rejected calls, and streams whose
//! token is revoked.

use std::{mem, time::Duration};

use parking_lot::Mutex;
use roster_api::error::code_name;
use tokio::time::Instant;
use tonic::Code;

use super::{Caller, Identity, Inner};
use crate::wire::{ApiError, text::truncate};

/// The maximum number of rejections that are logged per window. Any client can trigger rejections, so logging all of
/// them could fill the disk.
const REJECTIONS_PER_WINDOW_MAX: u32 = 200;
const WINDOW: Duration = Duration::from_secs(10);

/// Rate-limits the logging of rejections, and counts the rejections that aren't logged.
struct RejectionLimit {
    window_start: Option<Instant>,
    logged: u32,
    omitted: u64,
}

impl RejectionLimit {
    const fn new() -> Self {
        Self {
            window_start: None,
            logged: 0,
            omitted: 0,
        }
    }

    /// Decides whether to log a rejection. Returns `None` if the rejection must be omitted from the log. Otherwise,
    /// returns the number of rejections omitted since the previous log message.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.window_start.is_none_or(|start| now - start >= WINDOW) {
            (self.window_start, self.logged) = (Some(now), 0);
        }
        if self.logged == REJECTIONS_PER_WINDOW_MAX {
            self.omitted += 1;
            return None;
        }
        self.logged += 1;
        Some(mem::take(&mut self.omitted))
    }
}

impl Caller {
    /// Logs the result of the call, if it was an administrative one.
    pub(in crate::service) fn audit(&self, code: impl FnOnce() -> Code) {
        self.0.audit_admin_action(code);
    }
}

// Caller-supplied values are logged with `Debug`, so that line breaks and terminal control sequences are escaped.
impl Inner {
    pub(super) fn audit_rejection(&self, error: &ApiError) {
        static LIMIT: Mutex<RejectionLimit> = Mutex::new(RejectionLimit::new());
        let Some(omitted) = LIMIT.lock().admit(Instant::now()) else {
            return;
        };
        tracing::warn!(
            target: "audit",
            token = self.token_name(),
            from = %self.connection.origin,
            method = ?truncate(self.method.path()),
            result = error.reason.name(),
            reason = ?error.message,
            omitted_before = (omitted > 0).then_some(omitted),
            "call rejected"
        );
    }

    fn audit_admin_action(&self, code: impl FnOnce() -> Code) {
        let Some(action) = self.record.lock().admin_action.take() else {
            return;
        };
        tracing::info!(
            target: "audit",
            token = self.token_name(),
            from = %self.connection.origin,
            method = ?self.method.path(),
            result = code_name(code()),
            ?action,
            "administrative call"
        );
    }

    fn token_name(&self) -> &str {
        match &self.identity {
            Identity::Token(token) => token.name.as_str(),
            Identity::Trusted | Identity::Anonymous(_) => "(none)",
            Identity::UnknownToken => "(unknown)",
        }
    }
}

impl Drop for Inner {
    /// Logs an administrative call that was canceled by its client. The call may still have taken effect.
    fn drop(&mut self) {
        self.audit_admin_action(|| Code::Cancelled);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_rejections_are_counted_in_the_next_line() {
        let (mut limit, start) = (RejectionLimit::new(), Instant::now());
        let logged = (0..REJECTIONS_PER_WINDOW_MAX + 7).filter_map(|_| limit.admit(start));
        assert_eq!(logged.count(), REJECTIONS_PER_WINDOW_MAX as usize);
        assert_eq!(limit.admit(start + WINDOW), Some(7));
        assert_eq!(limit.admit(start + WINDOW), Some(0));
    }
}
