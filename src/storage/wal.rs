//! Checks RocksDB's write-ahead logs before RocksDB replays them.
//!
//! RocksDB rejects most damage itself, but doesn't name its location. Within the last 32 KiB of a file, it also
//! mistakes two kinds of damage for the end of the file, and silently drops everything after them: a length that points
//! beyond the end, and zeros where a record should start.
//!
//! So this module reads the files first. An incomplete record at the end was never confirmed, and RocksDB drops it. A
//! damaged record with another one after it is an error that names the file and the offset.
//!
//! ```text
//! file    blocks of 32 KiB that contain physical records; a block trailer of fewer than 7 bytes is zero-filled
//! record  ┌──────────────┬────────┬──────┬─────────┐
//!         │ crc32c       │ length │ type │ payload │      type: 1 whole, 2 first, 3 middle, 4 last part
//!         │ 4, masked    │ 2      │ 1    │ length  │      checksum over type and payload
//!         └──────────────┴────────┴──────┴─────────┘      numbers little-endian
//! ```
//!
//! Source: "Write Ahead Log File Format" in RocksDB's documentation. Log recycling and compression are disabled here.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
};

use super::error::{Corruption, OpenError};

const BLOCK_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 7;
const CHECKSUM_MASK: u32 = 0xa282_ead8;

/// Returns the write-ahead logs in the directory of a database, oldest first.
pub(super) fn files(directory: &Path) -> Result<Vec<PathBuf>, OpenError> {
    let entries = fs::read_dir(directory).map_err(|error| OpenError::io(directory, "list", error))?;
    let mut numbered = Vec::new();
    for entry in entries {
        let path = entry.map_err(|error| OpenError::io(directory, "list", error))?.path();
        if path.extension().is_some_and(|extension| extension == "log") {
            let number = path
                .file_stem()
                .and_then(|stem| stem.to_str())
                .and_then(|stem| stem.parse::<u64>().ok());
            numbered.extend(number.map(|number| (number, path)));
        }
    }
    numbered.sort();
    Ok(numbered.into_iter().map(|(_, path)| path).collect())
}

/// Checks all write-ahead logs in a directory. Returns the location of the newest log's torn tail, if any.
///
/// # Errors
/// [`OpenError::Corrupt`] with the file and the offset, if a log is damaged anywhere but at its end.
pub(super) fn inspect(directory: &Path) -> Result<Option<String>, OpenError> {
    let mut torn = None;
    for path in files(directory)? {
        let opened = File::open(&path).and_then(read);
        let place = |offset| format!("{}, offset {offset}", path.display());
        match opened.map_err(|error| OpenError::io(&path, "read", error))? {
            Verdict::Whole => torn = None,
            Verdict::Torn { offset } => torn = Some(place(offset)),
            Verdict::Damaged { offset, later } => {
                return Err(OpenError::Corrupt(Corruption::new(
                    place(offset),
                    format!("damaged record in the write-ahead log, with a valid one after it at offset {later}"),
                )));
            }
        }
    }
    Ok(torn)
}

/// The result of checking a write-ahead log.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Whole,
    /// The first unreadable record starts at `offset`, and no readable one starts after it.
    Torn {
        offset: u64,
    },
    /// The first unreadable record starts at `offset`, but a readable one starts at `later`.
    Damaged {
        offset: u64,
        later: u64,
    },
}

/// Checks one write-ahead log.
pub(super) fn read(mut file: impl Read) -> io::Result<Verdict> {
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    let mut base = 0_u64;
    let mut broken: Option<u64> = None;
    loop {
        block.clear();
        file.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block)?;
        if block.is_empty() {
            return Ok(broken.map_or(Verdict::Whole, |offset| Verdict::Torn { offset }));
        }
        let begins = match broken {
            // The damage may hide where the next record starts in the same block. But each block starts with a record.
            Some(_) => walk(&block).0,
            None => match walk(&block) {
                (_, None) => None,
                (_, Some(position)) => {
                    broken = Some(base + position as u64);
                    (position + 1..block.len()).find(|&later| begins_record(&block[later..]))
                }
            },
        };
        if let (Some(offset), Some(later)) = (broken, begins) {
            return Ok(Verdict::Damaged {
                offset,
                later: base + later as u64,
            });
        }
        base += block.len() as u64;
    }
}

/// Walks through the records of a block. Returns the position at which the first logical record starts, and the
/// position of the first data that isn't a valid record.
fn walk(block: &[u8]) -> (Option<usize>, Option<usize>) {
    let mut begins = None;
    let mut position = 0;
    while position < block.len() {
        let rest = &block[position..];
        if BLOCK_BYTES - position < HEADER_BYTES {
            let padding = rest.iter().all(|&byte| byte == 0);
            return (begins, (!padding).then_some(position));
        }
        let Some(bytes) = record_bytes(rest) else {
            return (begins, Some(position));
        };
        if begins_record(rest) {
            begins = begins.or(Some(position));
        }
        position += bytes;
    }
    (begins, None)
}

/// Returns the length of the valid physical record at the start of `bytes`, including its header.
fn record_bytes(bytes: &[u8]) -> Option<usize> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
    let &[a, b, c, d, low, high, kind] = header;
    let payload = rest.get(..usize::from(u16::from_le_bytes([low, high])))?;
    if kind == 0 {
        return None;
    }
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&[kind]), payload);
    let masked = checksum.rotate_right(15).wrapping_add(CHECKSUM_MASK);
    (masked == u32::from_le_bytes([a, b, c, d])).then_some(HEADER_BYTES + payload.len())
}

/// Returns whether a logical record starts here, either as a whole or with its first part.
fn begins_record(bytes: &[u8]) -> bool {
    matches!(bytes.get(HEADER_BYTES - 1), Some(1 | 2)) && record_bytes(bytes).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(log: &mut Vec<u8>, kind: u8, payload: &[u8]) {
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&[kind]), payload);
        let masked = checksum.rotate_right(15).wrapping_add(CHECKSUM_MASK);
        log.extend_from_slice(&masked.to_le_bytes());
        log.extend_from_slice(&u16::try_from(payload.len()).unwrap().to_le_bytes());
        log.push(kind);
        log.extend_from_slice(payload);
    }

    /// Returns a log with ten small records, one that spans three blocks, and another ten small ones.
    fn log() -> Vec<u8> {
        let mut log = Vec::new();
        for i in 0..10 {
            put(&mut log, 1, &[i; 100]);
        }
        let space = BLOCK_BYTES - log.len() - HEADER_BYTES;
        put(&mut log, 2, &vec![20; space]);
        put(&mut log, 3, &vec![21; BLOCK_BYTES - HEADER_BYTES]);
        put(&mut log, 4, &[22; 100]);
        for i in 30..40 {
            put(&mut log, 1, &[i; 100]);
        }
        log
    }

    #[test]
    fn valid_log_and_torn_tails_are_accepted() {
        let log = log();
        assert_eq!(read(&log[..]).unwrap(), Verdict::Whole);
        for cut in (0..log.len()).step_by(41) {
            let verdict = read(&log[..cut]).unwrap();
            assert!(!matches!(verdict, Verdict::Damaged { .. }), "cut at {cut}: {verdict:?}");
        }
    }

    #[test]
    fn flipped_bit_is_reported_at_its_record() {
        let log = log();
        let last = log.len() - HEADER_BYTES - 100;
        for position in (0..last).step_by(13) {
            for bit in [0, 7] {
                let mut damaged = log.clone();
                damaged[position] ^= 1 << bit;
                let Verdict::Damaged { offset, later } = read(&damaged[..]).unwrap() else {
                    panic!("the flip of bit {bit} in byte {position} was not detected");
                };
                assert!(
                    offset <= position as u64 && later > position as u64,
                    "{offset} {position} {later}"
                );
            }
        }
    }

    #[test]
    fn zeros_before_a_record_are_damage() {
        let mut log = log();
        let second = HEADER_BYTES + 100;
        log[second..second + 50].fill(0);
        let verdict = read(&log[..]).unwrap();
        assert!(
            matches!(verdict, Verdict::Damaged { offset, .. } if offset == second as u64),
            "{verdict:?}"
        );
    }

    #[test]
    fn zeros_at_the_end_are_a_torn_tail() {
        let mut log = log();
        let offset = log.len() as u64;
        log.extend_from_slice(&[0; 5_000]);
        assert_eq!(read(&log[..]).unwrap(), Verdict::Torn { offset });
    }
}
