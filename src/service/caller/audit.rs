//! The audit log, written to the `audit` log target. It records administrative calls, rejected calls, and streams whose
//! token is revoked.

use roster_api::error::code_name;
use tonic::Code;

use super::{Caller, Identity, Inner};
use crate::wire::{ApiError, text::truncate};

impl Caller {
    /// Logs the result of the call, if it was an administrative one.
    pub(in crate::service) fn audit(&self, code: impl FnOnce() -> Code) {
        self.0.audit_admin_action(code);
    }
}

// Caller-supplied values are logged with `Debug`, so that line breaks and terminal control sequences are escaped.
impl Inner {
    /// Returns true if an agent asks what its callers without a token may do, as each agent does once a second.
    pub(super) fn is_question_of_agent(&self) -> bool {
        matches!(self.identity, Identity::Anonymous(_) | Identity::Guest(_))
            && self.on_behalf_of.is_some()
            && !self.has_credential
            && self.method.path() == "/roster.v1.Auth/GetCaller"
    }

    pub(super) fn audit_rejection(&self, error: &ApiError) {
        if self.is_question_of_agent() {
            return;
        }
        let Some(omitted) = self.connection.limits.logs.audit_rejections.admit() else {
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
            Identity::Trusted | Identity::Anonymous(_) | Identity::Guest(_) => "(none)",
            Identity::UnknownToken | Identity::UnknownCertificate => "(unknown)",
        }
    }
}

impl Drop for Inner {
    /// Logs an administrative call that was canceled by its client. The call may still have taken effect.
    fn drop(&mut self) {
        self.audit_admin_action(|| Code::Cancelled);
    }
}
