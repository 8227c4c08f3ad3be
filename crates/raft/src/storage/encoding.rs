//! The encoding of log entries and Raft metadata (markers) in the database.
//!
//! ```text
//! column family "log"       key    log index, 8 bytes, big-endian: keys sort as the log does
//!                           value  ┌────────┬──────────┬─────────┐
//!                                  │ format │ checksum │ bytes … │
//!                                  └────────┴──────────┴─────────┘
//!                                   1 byte   4, little   opaque
//! column family "default"   key    one byte: 'v' vote, 'c' committed, 'p' purged, 'a' acknowledged,
//!                                  's' start = the index where the log begins (8 bytes, big-endian)
//!                           value  as above
//! ```
//!
//! The checksum is a CRC-32C of the format, the key and the bytes, so it also detects a value stored under the wrong
//! key. Unlike RocksDB's block checksums, it detects corruption that occurs before a block is written.

use bytes::Bytes;

/// The newest supported format.
const FORMAT: u8 = 1;
const HEADER_BYTES: usize = 5;

/// A log entry: opaque bytes with a log index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawEntry {
    pub index: u64,
    pub bytes: Bytes,
}

/// A small metadata value that is stored alongside the log. Markers and entries reach the disk in the order in which
/// they were submitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Marker {
    Vote,
    /// The last index known to be committed. This is only a hint, and is written without a sync.
    Committed,
    /// The last purged entry. Only `purge_through` writes it.
    Purged,
    /// For each peer, the id of the last committed entry that it has acknowledged. Used to detect data loss on the
    /// peer.
    Acknowledged,
}

impl Marker {
    /// All markers, in declaration order.
    pub(super) const ALL: [Self; 4] = [Self::Vote, Self::Committed, Self::Purged, Self::Acknowledged];

    pub(super) fn key(self) -> [u8; 1] {
        match self {
            Self::Vote => *b"v",
            Self::Committed => *b"c",
            Self::Purged => *b"p",
            Self::Acknowledged => *b"a",
        }
    }
}

pub(super) const START_INDEX_KEY: [u8; 1] = *b"s";

pub(super) fn log_key(index: u64) -> [u8; 8] {
    index.to_be_bytes()
}

pub(super) fn log_index(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.try_into().ok()?))
}

/// Encodes a value into `buffer`, replacing its contents.
pub(super) fn encode(buffer: &mut Vec<u8>, key: &[u8], bytes: &[u8]) {
    buffer.clear();
    buffer.reserve(HEADER_BYTES + bytes.len());
    buffer.push(FORMAT);
    buffer.extend_from_slice(&checksum(FORMAT, key, bytes).to_le_bytes());
    buffer.extend_from_slice(bytes);
}

/// Verifies a value's checksum and format. Returns the payload, or a description of the corruption.
pub(super) fn decode<'a>(key: &[u8], value: &'a [u8]) -> Result<&'a [u8], &'static str> {
    let Some((&[format, a, b, c, d], bytes)) = value.split_first_chunk::<HEADER_BYTES>() else {
        return Err("value is shorter than its header");
    };
    if u32::from_le_bytes([a, b, c, d]) != checksum(format, key, bytes) {
        return Err("checksum mismatch");
    }
    if format == FORMAT {
        Ok(bytes)
    } else {
        Err("written by a newer release")
    }
}

fn checksum(format: u8, key: &[u8], bytes: &[u8]) -> u32 {
    let head = crc32c::crc32c_append(crc32c::crc32c(&[format]), key);
    crc32c::crc32c_append(head, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_decodes_only_under_its_key() {
        let mut value = Vec::new();
        encode(&mut value, &log_key(7), b"seven");
        assert_eq!(decode(&log_key(7), &value), Ok(&b"seven"[..]));
        assert!(decode(&log_key(8), &value).is_err());
    }

    #[test]
    fn flipped_bits_and_truncation_are_detected() {
        let mut value = Vec::new();
        encode(&mut value, &log_key(7), b"seven");
        for bit in 0..value.len() * 8 {
            let mut damaged = value.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&log_key(7), &damaged).is_err(), "bit {bit}");
        }
        for cut in 0..value.len() {
            assert!(decode(&log_key(7), &value[..cut]).is_err(), "cut at {cut}");
        }
    }

    #[test]
    fn keys_sort_by_log_index() {
        let indexes = [0, 1, 255, 256, 65_535, 65_536, u64::MAX - 1, u64::MAX];
        assert!(indexes.map(log_key).is_sorted());
        assert!(indexes.iter().all(|&index| log_index(&log_key(index)) == Some(index)));
        assert_eq!(log_index(b"short"), None);
    }
}
