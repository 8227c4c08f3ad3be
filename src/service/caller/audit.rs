//! The audit log, which is the log target `audit`: administrative calls, rejections, and streams that lose their token.

use std::{mem, time::Duration};

use parking_lot::Mutex;
use roster_api::error::code_name;
use tokio::time::Instant;
use tonic::Code;

use super::{Caller, Identity, Inner};
use crate::wire::{ApiError, text::truncate};

/// Anybody can cause rejections, so only this many are logged in each window. They would otherwise fill the disk.
const REJECTIONS_PER_WINDOW_MAX: u32 = 200;
const WINDOW: Duration = Duration::from_secs(10);

/// Limits the lines about rejections, and counts those that are left out.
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

    /// If a rejection may be logged, returns the number of those that were left out before it.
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

// Values that come from the caller are logged with `Debug`, which escapes line breaks and escape codes.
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
    /// Logs an administrative call whose client has gone away. It may still have had its effect.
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
