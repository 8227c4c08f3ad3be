//! Checks RocksDB's write-ahead logs before RocksDB replays them.
//!
//! RocksDB detects most corruption itself, but doesn't report its location. In the last 32 KiB of a file, it also
//! misses two kinds of corruption: a record length that points past the end of the file, and zeros where a record
//! should start. RocksDB treats either as the end of the file, and silently drops the rest.
//!
//! This module therefore scans the files first. An incomplete record at the end is harmless: it was never acknowledged,
//! and RocksDB drops it. A corrupt record followed by a valid one is reported with its file and offset.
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
    path::Path,
};

use super::error::{Context as _, OpenError};

const BLOCK_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 7;
const CHECKSUM_MASK_DELTA: u32 = 0xa282_ead8;

/// Checks all write-ahead logs of a database. Returns the location of the newest log's torn tail, if any.
///
/// # Errors
/// [`OpenError::Corrupt`] if a log is damaged anywhere but at its end, or if `must_exist` is set and there is no log.
pub(super) fn verify(directory: &Path, must_exist: bool) -> Result<Option<String>, OpenError> {
    let file_number = |path: &Path| path.file_name()?.to_str()?.strip_suffix(".log")?.parse::<u64>().ok();
    let mut files = Vec::new();
    if directory.try_exists().context("access", directory)? {
        for entry in fs::read_dir(directory).context("list", directory)? {
            let path = entry.context("list", directory)?.path();
            files.extend(file_number(&path).map(|number| (number, path)));
        }
    }
    // RocksDB creates a new write-ahead log before it removes the old one, so a database always has at least one.
    if must_exist && files.is_empty() {
        let reason = "the write-ahead log is missing: there is no *.log file";
        return Err(OpenError::corrupt(directory.display(), reason));
    }
    files.sort();
    let mut torn_tail = None;
    for (_, path) in files {
        let location = |offset| format!("{}, offset {offset}", path.display());
        torn_tail = match File::open(&path).and_then(scan).context("read", &path)? {
            ScanResult::Intact => None,
            ScanResult::Torn { offset } => Some(location(offset)),
            ScanResult::Damaged { offset, next_valid } => {
                let reason = format!("damaged write-ahead log record, followed by a valid one at offset {next_valid}");
                return Err(OpenError::corrupt(location(offset), reason));
            }
        };
    }
    Ok(torn_tail)
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum ScanResult {
    Intact,
    /// The first unreadable record starts at `offset`, and no readable one starts after it.
    Torn {
        offset: u64,
    },
    /// The first unreadable record starts at `offset`, but a readable one starts at `next_valid`.
    Damaged {
        offset: u64,
        next_valid: u64,
    },
}

/// Checks one write-ahead log.
pub(super) fn scan(mut file: impl Read) -> io::Result<ScanResult> {
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    let mut block_offset = 0_u64;
    let mut first_invalid: Option<u64> = None;
    loop {
        block.clear();
        file.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block)?;
        if block.is_empty() {
            return Ok(first_invalid.map_or(ScanResult::Intact, |offset| ScanResult::Torn { offset }));
        }
        let record_start = match first_invalid {
            // Record boundaries are unknown in the rest of a corrupt block, but each later block starts at a record
            // boundary.
            Some(_) => scan_block(&block).0,
            None => match scan_block(&block) {
                (_, None) => None,
                (_, Some(position)) => {
                    first_invalid = Some(block_offset + position as u64);
                    (position + 1..block.len()).find(|&next_valid| is_record_start(&block[next_valid..]))
                }
            },
        };
        if let (Some(offset), Some(next_valid)) = (first_invalid, record_start) {
            return Ok(ScanResult::Damaged {
                offset,
                next_valid: block_offset + next_valid as u64,
            });
        }
        block_offset += block.len() as u64;
    }
}

/// Scans the records in a block. Returns the offset of the first logical record that starts in the block, and the
/// offset of the first invalid record. Each offset is `None` if no such record is found.
fn scan_block(block: &[u8]) -> (Option<usize>, Option<usize>) {
    let mut record_start = None;
    let mut position = 0;
    while position < block.len() {
        let rest = &block[position..];
        if BLOCK_BYTES - position < HEADER_BYTES {
            let padding = rest.iter().all(|&byte| byte == 0);
            return (record_start, (!padding).then_some(position));
        }
        let Some(bytes) = record_length(rest) else {
            return (record_start, Some(position));
        };
        if is_record_start(rest) {
            record_start = record_start.or(Some(position));
        }
        position += bytes;
    }
    (record_start, None)
}

/// Returns the length of the valid physical record at the start of `bytes`, including its header.
fn record_length(bytes: &[u8]) -> Option<usize> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
    let &[a, b, c, d, low, high, kind] = header;
    let payload = rest.get(..usize::from(u16::from_le_bytes([low, high])))?;
    if kind == 0 {
        return None;
    }
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&[kind]), payload);
    let masked_checksum = checksum.rotate_right(15).wrapping_add(CHECKSUM_MASK_DELTA);
    (masked_checksum == u32::from_le_bytes([a, b, c, d])).then_some(HEADER_BYTES + payload.len())
}

/// Returns true if a logical record starts here, either as a full record or as a first fragment.
fn is_record_start(bytes: &[u8]) -> bool {
    matches!(bytes.get(HEADER_BYTES - 1), Some(1 | 2)) && record_length(bytes).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append_record(log: &mut Vec<u8>, kind: u8, payload: &[u8]) {
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&[kind]), payload);
        let masked_checksum = checksum.rotate_right(15).wrapping_add(CHECKSUM_MASK_DELTA);
        log.extend_from_slice(&masked_checksum.to_le_bytes());
        log.extend_from_slice(&u16::try_from(payload.len()).unwrap().to_le_bytes());
        log.push(kind);
        log.extend_from_slice(payload);
    }

    /// Returns a log with ten small records, one that spans three blocks, and another ten small ones.
    fn log() -> Vec<u8> {
        let mut log = Vec::new();
        for i in 0..10 {
            append_record(&mut log, 1, &[i; 100]);
        }
        let space = BLOCK_BYTES - log.len() - HEADER_BYTES;
        append_record(&mut log, 2, &vec![20; space]);
        append_record(&mut log, 3, &vec![21; BLOCK_BYTES - HEADER_BYTES]);
        append_record(&mut log, 4, &[22; 100]);
        for i in 30..40 {
            append_record(&mut log, 1, &[i; 100]);
        }
        log
    }

    #[test]
    fn valid_log_and_torn_tails_are_accepted() {
        let log = log();
        assert_eq!(scan(&log[..]).unwrap(), ScanResult::Intact);
        for cut in (0..log.len()).step_by(41) {
            let result = scan(&log[..cut]).unwrap();
            assert!(
                !matches!(result, ScanResult::Damaged { .. }),
                "cut at {cut}: {result:?}"
            );
        }
    }

    #[test]
    #[ignore = "full tier: scans the log once for each flip"]
    fn flipped_bit_is_reported_at_its_record() {
        let log = log();
        let last = log.len() - HEADER_BYTES - 100;
        for position in (0..last).step_by(13) {
            for bit in [0, 7] {
                let mut damaged = log.clone();
                damaged[position] ^= 1 << bit;
                let ScanResult::Damaged { offset, next_valid } = scan(&damaged[..]).unwrap() else {
                    panic!("the flip of bit {bit} in byte {position} was not detected");
                };
                assert!(
                    offset <= position as u64 && next_valid > position as u64,
                    "{offset} {position} {next_valid}"
                );
            }
        }
    }

    #[test]
    fn zeros_before_valid_record_are_reported_as_corruption() {
        let mut log = log();
        let second = HEADER_BYTES + 100;
        log[second..second + 50].fill(0);
        let result = scan(&log[..]).unwrap();
        assert!(
            matches!(result, ScanResult::Damaged { offset, .. } if offset == second as u64),
            "{result:?}"
        );
    }

    #[test]
    fn zeros_at_the_end_are_a_torn_tail() {
        let mut log = log();
        let offset = log.len() as u64;
        log.extend_from_slice(&[0; 5_000]);
        assert_eq!(scan(&log[..]).unwrap(), ScanResult::Torn { offset });
    }
}
