//! Logs the calls that the agent rejects for their tokens, with the fields and the limit of a node's audit log.

use std::{fmt::Display, net::IpAddr, time::Duration};

use crate::{
    agent::{backend::Access, error::Error, protocol::Protocol},
    throttle::Throttle,
    wire::{Reason, text::truncate},
};

static REJECTIONS: Throttle = Throttle::with_burst(Duration::from_secs(10), 200);

/// Logs a call's error if it is such a rejection, and returns true then. `method` must not contain a password.
pub(in crate::agent) fn audit(
    protocol: Protocol,
    from: IpAddr,
    access: &Access,
    method: impl Display,
    error: &Error,
) -> bool {
    let (token, result) = match error {
        Error::NoToken => ("(none)", Reason::TokenInvalid),
        Error::UnknownToken => (access.token_name().unwrap_or("(unknown)"), Reason::TokenInvalid),
        Error::NoGrant(_) => (access.token_name().unwrap_or_default(), Reason::NotAllowed),
        _ => return false,
    };
    if let Some(omitted) = REJECTIONS.admit() {
        // `Debug` escapes line breaks and control sequences in a caller's text.
        tracing::warn!(
            target: "audit",
            token,
            %from,
            protocol = protocol.name(),
            method = ?truncate(&method.to_string()),
            result = result.name(),
            reason = ?error.to_string(),
            omitted_before = (omitted > 0).then_some(omitted),
            "call rejected"
        );
    }
    true
}
