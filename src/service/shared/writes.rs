//! The code shared by all write handlers.

use rand::Rng as _;
use tokio::time::Instant;
use tonic::{Request, Status};

use crate::{
    model::{InstanceId, Role},
    node::{Freshness, NodeError},
    registry::Outcome,
    service::{
        call::{deadline, header},
        caller::Caller,
        status::{invalid_write_error, write_error},
    },
    wire::{
        command::{Write, WriteRequest},
        v1,
    },
};

/// Validates a write and passes it to [`Caller::write`]. Returns the response header and the outcome.
pub(in crate::service) fn write(
    request: Request<WriteRequest>,
) -> impl Future<Output = Result<(v1::Header, Outcome), Status>> {
    let (caller, deadline) = (Caller::of(&request), deadline(request.metadata()));
    // Validate outside the async block, so that the future doesn't capture the request.
    let write = validate_write(request.into_inner());
    async move { execute(&caller, write?, deadline).await }
}

pub(in crate::service) fn validate_write(request: WriteRequest) -> Result<Write, Status> {
    Write::new(request, random_id).map_err(invalid_write_error)
}

pub(in crate::service) async fn execute(
    caller: &Caller,
    write: Write,
    deadline: Instant,
) -> Result<(v1::Header, Outcome), Status> {
    let result = caller.write(write, deadline).await;
    let (revision, outcome) = result.map_err(|error| error.into_status(write_error))?;
    let node = caller.authorize_any(Role::Write)?;
    Ok((header(node, revision, Freshness::Linearizable), outcome))
}

/// Generates an instance id of 16 random hex digits.
fn random_id() -> InstanceId {
    let text = format!("{:016x}", rand::rng().random::<u64>());
    InstanceId::parse(&text).expect("hex digits are a valid id")
}

/// Returns the error for an outcome that doesn't match the command type, which indicates a bug.
pub(in crate::service) fn unexpected_outcome() -> Status {
    tracing::error!(
        target: "roster::service::registry",
        "state machine returned the wrong result type for a command: this is a bug"
    );
    write_error(NodeError::OutcomeUnknown)
}
