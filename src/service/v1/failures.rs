//! Handles the failure of an instance in a cluster that can't record one yet.

use std::time::Duration;

use tonic::{Request, Status};

use crate::{
    model::Role,
    registry::Format,
    service::{call::deadline, caller::Caller, shared::writes::validate_write, status::write_error},
    throttle::Throttle,
    wire::{command::WriteRequest, v1},
};

/// Turns a failure into a plain deregistration before log format 4, because the instance must go in any case.
pub(super) async fn omit_in_old_format(request: &mut Request<v1::DeregisterRequest>) -> Result<(), Status> {
    static NOTES: Throttle = Throttle::new(Duration::from_secs(60));
    let caller = Caller::of(request);
    caller.authorize_any(Role::Write)?;
    validate_write(WriteRequest::Deregister(request.get_ref().clone()))?;
    let has_format = caller.has_format(Format::FOURTH, deadline(request.metadata())).await;
    if has_format.map_err(write_error)? {
        return Ok(());
    }
    let request = request.get_mut();
    if NOTES.allow() {
        tracing::info!(
            service = request.key.as_ref().map(|key| &key.service),
            failure = request.failure,
            "deregistering a failed instance without its cause: the history needs log format 4 for it"
        );
    }
    (request.failure, request.overdue) = (String::new(), false);
    Ok(())
}
