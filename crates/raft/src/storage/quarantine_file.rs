//! The file that marks a data directory as one with which its node must not take part in the cluster
//! (docs/design/members.md).
//!
//! ```text
//! roster quarantine 1
//! cause lost-entries              or `diverged`
//! evidence TEXT                   for operators
//! crc32c 89abcdef                 of all lines above
//! ```

use std::{fmt, io, path::Path};

use super::{DataDir, OpenError, data_dir::QUARANTINE_FILE, durable};

const HEADER_PREFIX: &str = "roster quarantine ";
const FORMAT: u32 = 1;

/// The reason why a node's log can't be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuarantineCause {
    /// The log lacks entries that the node has acknowledged. Other members have them.
    LostEntries,
    /// The log has committed entries that the leader lacks. No other copy of them may exist.
    Diverged,
}

impl QuarantineCause {
    const ALL: [Self; 2] = [Self::LostEntries, Self::Diverged];

    /// Returns the name of the cause in the file, and in messages between nodes.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::LostEntries => "lost-entries",
            Self::Diverged => "diverged",
        }
    }

    pub(crate) fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|cause| cause.name() == name)
    }

    /// Returns the cause that is stored in a data directory, without opening the directory. Blocks on disk I/O.
    pub fn stored_in(data_dir: &Path) -> Result<Option<Self>, OpenError> {
        Ok(Quarantine::read(data_dir)?.map(|quarantine| quarantine.cause))
    }
}

impl fmt::Display for QuarantineCause {
    /// Writes what follows the node's name in a sentence.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::LostEntries => "has lost log entries that it had acknowledged",
            Self::Diverged => "has committed log entries that the leader lacks",
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Quarantine {
    pub(crate) cause: QuarantineCause,
    /// One line that names the log entries which prove the cause.
    pub(crate) evidence: String,
}

impl DataDir {
    /// Stores the quarantine durably. Blocks on disk I/O.
    pub(crate) fn save_quarantine(&self, Quarantine { cause, evidence }: &Quarantine) -> io::Result<()> {
        let text = format!("{HEADER_PREFIX}{FORMAT}\ncause {}\nevidence {evidence}\n", cause.name());
        durable::write_atomically(self.path(), QUARANTINE_FILE, durable::with_checksum(text).as_bytes())
    }

    /// Returns the stored quarantine, if there is one. Blocks on disk I/O.
    pub(crate) fn read_quarantine(&self) -> Result<Option<Quarantine>, OpenError> {
        Quarantine::read(self.path())
    }
}

impl Quarantine {
    fn read(data_dir: &Path) -> Result<Option<Self>, OpenError> {
        let path = data_dir.join(QUARANTINE_FILE);
        let Some(text) = durable::read_if_exists(&path)? else {
            return Ok(None);
        };
        let mut lines = durable::parse(&path, &text, HEADER_PREFIX, FORMAT)?;
        let mut field = |prefix: &str| lines.next()?.strip_prefix(prefix);
        let invalid = || OpenError::corrupt(path.display(), "cannot parse the quarantine file");
        Ok(Some(Self {
            cause: field("cause ")
                .and_then(QuarantineCause::from_name)
                .ok_or_else(invalid)?,
            evidence: field("evidence ").ok_or_else(invalid)?.to_owned(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quarantine_round_trips_and_damage_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(directory.path()).unwrap();
        assert_eq!(data_dir.read_quarantine().unwrap(), None);
        for cause in QuarantineCause::ALL {
            let evidence = "the log ends at T1.5".to_owned();
            let quarantine = Quarantine { cause, evidence };
            data_dir.save_quarantine(&quarantine).unwrap();
            assert_eq!(data_dir.read_quarantine().unwrap(), Some(quarantine));
        }
        std::fs::write(directory.path().join(QUARANTINE_FILE), "").unwrap();
        assert!(matches!(data_dir.read_quarantine(), Err(OpenError::Corrupt(_))));
    }
}
