//! The code shared by all write handlers.

use rand::Rng as _;
use tokio::time::Instant;
use tonic::{Request, Status};

use crate::{
    model::{Incarnation, InstanceId, Role},
    node::{Freshness, Node, NodeError},
    registry::{Command, Outcome, Rejection},
    service::{
        call::{deadline, header},
        caller::Caller,
        status::{invalid_write_error, with_outcome, write_error},
    },
    wire::{
        ApiError, WriteOutcome,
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
    let incarnation = match &write.request.command {
        Command::Register(register) => Some(register.instance.incarnation),
        _ => None,
    };
    let result = caller.write(write, deadline).await;
    let convert = |error| registration_error(caller, incarnation, error);
    let (revision, outcome) = result.map_err(|error| error.into_status(convert))?;
    let node = caller.authorize_any(Role::Write)?;
    Ok((header(node, revision, Freshness::Linearizable), outcome))
}

/// Like [`write_error`], but tells a process that registers again that it has been deregistered, and by whom.
fn registration_error(caller: &Caller, incarnation: Option<Incarnation>, error: NodeError) -> Status {
    // A record accepts its own incarnation, so only a tombstone rejects an equal one.
    let key = match &error {
        NodeError::Rejected {
            rejection: Rejection::Fenced { key, current },
            ..
        } if incarnation == Some(*current) && current.0 > 0 => key.clone(),
        _ => return write_error(error),
    };
    let state = caller.authorize_instance(Role::Read, &key).ok().map(Node::state);
    let remover = state.and_then(|state| {
        let removal = state
            .service_history()
            .of_service(&key.service_key())
            .find(|it| it.key == key)?;
        removal.author.token.clone().filter(|_| !removal.is_failure())
    });
    let by = remover
        .map(|name| format!(" with the token {name}"))
        .unwrap_or_default();
    let message = format!("{key} was deregistered{by}, so this process must restart before it can register again");
    with_outcome(
        ApiError {
            message,
            ..error.into()
        },
        WriteOutcome::NotApplied,
    )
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
