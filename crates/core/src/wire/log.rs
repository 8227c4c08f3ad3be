//! Log entries: `roster.internal.v1.Entry`.

use super::{
    DecodeError,
    command::{Write, decode_request},
    deltas::{ids_from_deltas, ids_to_deltas},
    internal,
};
use crate::{
    model::{LeaseId, LeaseTime},
    registry::Entry,
};

/// An entry to propose.
#[derive(Clone, Debug, PartialEq)]
pub struct Proposal {
    /// The decoded entry, for the state machine.
    pub entry: Entry,
    /// The protobuf form of the entry, for the log.
    pub message: internal::Entry,
}

impl Proposal {
    /// Creates a proposal. The arguments correspond to the fields of [`Entry`]. `renewals` must be sorted and unique.
    pub fn new(stamp: LeaseTime, wall_ms: u64, renewals: Vec<LeaseId>, writes: Vec<Write>) -> Self {
        let (requests, commands) = writes.into_iter().map(|write| (*write.request, write.encoded)).unzip();
        let message = internal::Entry {
            stamp_ns: stamp.0,
            wall_ms,
            renewal_deltas: ids_to_deltas(&renewals),
            commands,
        };
        let entry = Entry {
            stamp,
            wall_ms,
            renewals,
            requests,
        };
        Self { entry, message }
    }
}

pub fn entry_from_proto(entry: internal::Entry) -> Result<Entry, DecodeError> {
    let internal::Entry {
        stamp_ns,
        wall_ms,
        renewal_deltas,
        commands,
    } = entry;
    let mut requests = Vec::with_capacity(commands.len());
    for command in commands {
        requests.push(decode_request(command)?);
    }
    Ok(Entry {
        stamp: LeaseTime(stamp_ns),
        wall_ms,
        renewals: ids_from_deltas(&renewal_deltas)?,
        requests,
    })
}
