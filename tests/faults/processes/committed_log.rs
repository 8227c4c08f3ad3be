//! Reads the committed log of a stopped node from its disk, using the node's own storage code.

use std::{io, path::Path};

use prost::Message as _;
use roster_core::wire::internal::LogRecord;
use roster_raft::storage::{DataDir, LogStorage as _, LogStore};

use crate::history::NodeLogEntry;

/// The checker name used to report a lost log entry.
pub(crate) const LOST_ENTRY_CHECKER: &str = "log-is-complete";
/// The maximum number of bytes to read from the log at once.
const READ_BYTES_MAX: usize = 4 << 20;

/// The committed part of a node's log.
pub(crate) struct CommittedLog {
    pub(crate) records: Vec<NodeLogEntry>,
    /// The index after the last entry that is in the log or in a snapshot.
    pub(crate) until: u64,
}

impl CommittedLog {
    /// Returns an error message if the entry at index `through` is missing from the log. The node applied that entry
    /// before it stopped, so it must be on disk.
    pub(crate) fn lost_entry_error(&self, node: &str, through: u64) -> Option<String> {
        (self.until <= through).then(|| {
            let last = self
                .until
                .checked_sub(1)
                .map_or("none".to_owned(), |last| last.to_string());
            format!("{node} had applied entry {through}, but the last entry in its log is {last}")
        })
    }
}

/// Reads the log entries in `from..=through`, which must be committed. The node must not be running.
///
/// Returns an error if the directory can't be opened or contains invalid data.
pub(crate) fn read_committed_log(node: &str, data: &Path, from: u64, through: u64) -> io::Result<CommittedLog> {
    let directory = DataDir::open(data).map_err(io::Error::other)?;
    let log = LogStore::open(&directory, |_error| {}).map_err(io::Error::other)?;
    let mut records = Vec::new();
    let purged = log.purged_through().map_or(0, |purged| purged + 1);
    let (Some(first), Some(last)) = log.bounds() else {
        return Ok(CommittedLog { records, until: purged });
    };
    let (mut next, end) = (first.max(from), last.min(through) + 1);
    while next < end {
        let chunk = log.read(next..end, READ_BYTES_MAX).map_err(io::Error::other)?;
        if chunk.is_empty() {
            return Err(io::Error::other(format!(
                "{node}: entry {next} is missing from the log"
            )));
        }
        for record in chunk {
            records.push(decode_entry(node, record.index, &record.bytes)?);
            next = record.index + 1;
        }
    }
    Ok(CommittedLog {
        records,
        until: purged.max(end),
    })
}

fn decode_entry(node: &str, index: u64, bytes: &[u8]) -> io::Result<NodeLogEntry> {
    let record = LogRecord::decode(bytes)
        .map_err(|error| io::Error::other(format!("{node}: cannot decode entry {index}: {error}")))?;
    if record.index != index {
        return Err(io::Error::other(format!(
            "{node}: entry {} is stored at index {index}",
            record.index
        )));
    }
    Ok(NodeLogEntry {
        node: node.to_owned(),
        index,
        term: record.term,
        payload: record.payload.expect("every entry has a payload").into(),
    })
}
