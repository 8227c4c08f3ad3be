//! Records the committed logs of the simulated nodes, and samples of their state, for the checkers.

use std::time::Duration;

use prost::Message as _;
use roster_core::wire::{
    internal::{LogRecord, log_record::Payload as LogPayload},
    snapshot::state_hash,
};

use super::machine::Machine;
use crate::{
    history::{Event, NodeHash, NodeLogEntry, Sample, hex},
    recorder::Recorder,
};

/// Records every committed log entry of the running nodes, including purged ones.
pub(super) fn record_logs(machines: &[Machine], recorder: &Recorder) {
    for machine in machines {
        let Some(running) = machine.running() else { continue };
        // Stop at the applied index: a snapshot may still replace later entries, even those below the commit index.
        let applied = running.node.raft().status().applied_index;
        for (index, bytes) in machine.disk.entries_through(applied.0) {
            record_entry(machine, index, &bytes, recorder);
        }
    }
}

/// Records one committed entry of a machine's log.
pub(super) fn record_entry(machine: &Machine, index: u64, bytes: &[u8], recorder: &Recorder) {
    recorder.record(Event::Log(decode(machine, index, bytes)));
}

pub(super) fn decode(machine: &Machine, index: u64, bytes: &[u8]) -> NodeLogEntry {
    let record = match LogRecord::decode(bytes) {
        Ok(record) => record,
        Err(error) => panic!("{} wrote an invalid log entry at index {index}: {error}", machine.name),
    };
    NodeLogEntry {
        node: machine.name.clone(),
        index,
        term: record.term,
        payload: record.payload.expect("every entry has a payload").into(),
    }
}

/// Records the status and the content hash of every running node.
pub(super) fn record_samples(machines: &[Machine], now: Duration, recorder: &Recorder) {
    let at = u64::try_from(now.as_nanos()).unwrap_or(u64::MAX);
    for machine in machines {
        let Some(running) = machine.running() else { continue };
        let (status, view) = (running.node.raft().status(), running.node.hub().view());
        let leader = status
            .leader
            .and_then(|id| machines.iter().find(|other| other.id() == Some(id.0)));
        recorder.record(Event::Sample(Sample {
            node: machine.name.clone(),
            sent: at,
            ended: at,
            // Report the durable term, because the in-memory term can regress after a crash.
            term: machine
                .disk
                .durable_vote()
                .map_or(0, |vote| i64::try_from(vote.term).unwrap_or(i64::MAX)),
            leader: leader.map(|leader| leader.name.clone()).unwrap_or_default(),
            revision: view.state.revision().as_i64(),
            log_index: i64::try_from(status.last_log_index.0).unwrap_or(i64::MAX),
            applied_index: i64::try_from(view.applied.0).unwrap_or(i64::MAX),
            restart_count: u32::try_from(running.restart_count).unwrap_or(u32::MAX),
        }));
        recorder.record(Event::StateHash(NodeHash {
            node: machine.name.clone(),
            applied_index: view.applied.0,
            revision: view.state.revision().as_i64(),
            hash: hex(&state_hash(&view.state)),
            cluster_id: None,
        }));
    }
}

/// Returns true if a log entry contains a client command. Blank entries, tick entries and renewals don't count.
pub(super) fn has_command(record: &[u8]) -> bool {
    let payload = LogRecord::decode(record).map(|record| record.payload);
    matches!(payload, Ok(Some(LogPayload::Entry(entry))) if !entry.commands.is_empty())
}
