//! Fuzzes everything a node reads from its data directory at startup: the identity file, database values, snapshot
//! files and the write-ahead log. Corrupt data must never be accepted.

use std::{fs::File, io::Read as _, os::unix::fs::FileExt as _, sync::Arc};

use roster_core::model::{ClusterId, NodeId, NodeName};

use super::{Verdict, input::FuzzInput};

#[path = "../../../crates/raft/src/storage/durable.rs"]
#[allow(dead_code, reason = "included from src/")]
mod durable;
#[path = "../../../crates/raft/src/storage/encoding.rs"]
#[allow(dead_code, unreachable_pub, reason = "included from src/")]
mod encoding;
#[path = "../../../crates/raft/src/storage/error.rs"]
#[allow(dead_code, unreachable_pub, reason = "included from src/")]
mod error;
#[path = "../../../crates/raft/src/storage/identity.rs"]
#[allow(unreachable_pub, reason = "included from src/")]
mod identity;
#[path = "../../../crates/raft/src/storage/snapshot_file.rs"]
#[allow(dead_code, unreachable_pub, reason = "included from src/")]
mod snapshot_file;
#[path = "../../../crates/raft/src/storage/wal.rs"]
#[allow(dead_code, reason = "included from src/")]
mod wal;

use identity::Identity;
use snapshot_file::{FOOTER_BYTES, Footer, SnapshotFile};

/// If an identity input starts with this byte, the target appends a valid checksum. Most mutations would otherwise fail
/// the checksum and never reach the parser.
const ADD_CHECKSUM_MARKER: u8 = 0;

pub(crate) fn run_identity(bytes: &[u8]) -> Verdict {
    let text = match bytes.split_first() {
        Some((&ADD_CHECKSUM_MARKER, body)) => durable::with_checksum(String::from_utf8_lossy(body).into_owned()),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    };
    let result = Identity::from_text("identity".as_ref(), &text);
    if let Ok(identity) = &result {
        assert_eq!(
            Identity::from_text("identity".as_ref(), &identity.to_text())
                .ok()
                .as_ref(),
            Some(identity)
        );
    }
    Verdict::from_result(&result)
}

pub(crate) fn identity_seeds() -> Vec<Vec<u8>> {
    let identity = Identity {
        cluster_id: ClusterId::new(0xc0ffee).expect("nonzero id"),
        node_id: NodeId(3),
        name: NodeName::parse("n3").expect("valid name"),
    };
    let text = identity.to_text();
    let body = durable::without_checksum(&text).expect("the text has a valid checksum");
    vec![
        text.clone().into_bytes(),
        [&[ADD_CHECKSUM_MARKER], body.as_bytes()].concat(),
    ]
}

/// Fuzzes the decoding of database values. The input is an eight-byte key followed by a value. Decoding must fail
/// unless the value was encoded for that key.
pub(crate) fn run_stored_value(bytes: &[u8]) -> Verdict {
    let Some((key, value)) = bytes.split_first_chunk::<8>() else {
        return Verdict::Rejected;
    };
    let result = encoding::decode(key, value);
    if let Ok(bytes) = result {
        let mut encoded = Vec::new();
        encoding::encode(&mut encoded, key, bytes);
        assert_eq!(encoded, value);
    }
    Verdict::from_result(&result)
}

pub(crate) fn stored_value_seeds() -> Vec<Vec<u8>> {
    let seed = |index: u64, bytes: &[u8]| {
        let key = encoding::log_key(index);
        assert_eq!(encoding::log_index(&key), Some(index));
        let mut value = Vec::new();
        encoding::encode(&mut value, &key, bytes);
        [key.as_slice(), &value].concat()
    };
    vec![seed(1, b""), seed(u64::MAX, b"log entry payload")]
}

thread_local! {
    /// A scratch file reused across runs, because creating a file would dominate the run time.
    static FILE: File = tempfile::tempfile().expect("temporary files can be created");
}

/// Fuzzes the snapshot file reader. If the first byte is 0, the rest of the input is a snapshot body and the target
/// appends a valid footer. Otherwise, the rest is a complete snapshot file.
pub(crate) fn run_snapshot_file(bytes: &[u8]) -> Verdict {
    let Some((&kind, bytes)) = bytes.split_first() else {
        return Verdict::Rejected;
    };
    let mut file_bytes = bytes.to_vec();
    if kind == 0 {
        file_bytes.extend(Footer::new(bytes.len() as u64, crc32c::crc32c(bytes)).to_bytes());
    }
    let Some((body, footer)) = file_bytes.split_last_chunk::<FOOTER_BYTES>() else {
        return Verdict::Rejected;
    };
    let Ok(footer) = Footer::from_bytes(footer, file_bytes.len() as u64) else {
        assert_ne!(kind, 0, "a valid footer was rejected");
        return Verdict::Rejected;
    };
    let file = FILE.with(|file| file.try_clone().expect("file handles can be duplicated"));
    file.set_len(0).expect("the file is writable");
    file.write_all_at(&file_bytes, 0).expect("the file is writable");
    let snapshot = SnapshotFile {
        index: 1,
        path: "snapshot".into(),
        size_bytes: file_bytes.len() as u64,
        footer,
        file: Arc::new(file),
    };
    let mut contents = Vec::new();
    match snapshot.body_reader().read_to_end(&mut contents) {
        Ok(_) => {
            assert!(
                footer.matches(crc32c::crc32c(body)) && contents == body,
                "corrupt data was accepted"
            );
            Verdict::Accepted
        }
        Err(_) => {
            assert_ne!(kind, 0, "a valid file was rejected");
            Verdict::Rejected
        }
    }
}

pub(crate) fn snapshot_file_seeds() -> Vec<Vec<u8>> {
    let body = b"the state at one log index";
    let footer = Footer::new(body.len() as u64, crc32c::crc32c(body)).to_bytes();
    vec![
        [&[1], body.as_slice(), &footer].concat(),
        [&[0], body.as_slice()].concat(),
        vec![0],
        vec![0; 70_000],
    ]
}

/// Fuzzes the WAL reader. If the first byte is 0, the target generates a valid WAL from the input and then corrupts it,
/// so the expected result is known. Otherwise, the rest of the input is parsed as a WAL.
pub(crate) fn run_write_ahead_log(bytes: &[u8]) -> Verdict {
    let mut input = FuzzInput::new(bytes);
    if input.next_u8() != 0 {
        let log = input.rest();
        return match wal::scan(log).expect("reads from memory succeed") {
            wal::ScanResult::Intact => Verdict::Accepted,
            wal::ScanResult::Torn { offset } => {
                assert!(offset <= log.len() as u64);
                Verdict::Rejected
            }
            wal::ScanResult::Damaged { offset, next_valid } => {
                assert!(offset < next_valid && next_valid < log.len() as u64);
                Verdict::Rejected
            }
        };
    }
    let mut log = Vec::new();
    let mut last_record_offset = 0;
    while !input.is_empty() && log.len() < 100_000 {
        let step = usize::from(input.next_u8());
        last_record_offset = log.len();
        append_wal_record(&mut log, input.next_u8(), step * step);
    }
    assert_eq!(
        wal::scan(log.as_slice()).expect("reads from memory succeed"),
        wal::ScanResult::Intact
    );
    // Derive the corruption offset from a hash of the input.
    let offset = bytes.iter().fold(0_usize, |offset, &byte| {
        offset.wrapping_mul(31).wrapping_add(byte.into())
    }) % log.len().max(1);
    let truncated = wal::scan(&log[..offset]).expect("reads from memory succeed");
    assert!(
        !matches!(truncated, wal::ScanResult::Damaged { .. }),
        "WAL truncated at offset {offset} was reported as damaged: {truncated:?}"
    );
    if offset < last_record_offset {
        log[offset] ^= 1 << (offset % 8);
        let flipped = wal::scan(log.as_slice()).expect("reads from memory succeed");
        assert!(
            matches!(flipped, wal::ScanResult::Damaged { .. }),
            "bit flip at offset {offset} was not detected: {flipped:?}"
        );
    }
    Verdict::Accepted
}

/// Appends one logical record in RocksDB's WAL format. Records are fragmented at block boundaries, and a block is
/// zero-padded if its remaining space is too small for a header.
fn append_wal_record(log: &mut Vec<u8>, fill: u8, bytes: usize) {
    const BLOCK_BYTES: usize = 32 << 10;
    const HEADER_BYTES: usize = 7;
    let mut remaining = bytes;
    let mut first = true;
    loop {
        let block_space = BLOCK_BYTES - log.len() % BLOCK_BYTES;
        if block_space < HEADER_BYTES {
            log.resize(log.len() + block_space, 0);
            continue;
        }
        let fragment_len = remaining.min(block_space - HEADER_BYTES);
        let last = fragment_len == remaining;
        let kind = match (first, last) {
            (true, true) => 1,
            (true, false) => 2,
            (false, false) => 3,
            (false, true) => 4,
        };
        let payload = vec![fill; fragment_len];
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&[kind]), &payload);
        log.extend(checksum.rotate_right(15).wrapping_add(0xa282_ead8).to_le_bytes());
        log.extend(u16::try_from(fragment_len).expect("shorter than a block").to_le_bytes());
        log.push(kind);
        log.extend(payload);
        (remaining, first) = (remaining - fragment_len, false);
        if last {
            return;
        }
    }
}

pub(crate) fn write_ahead_log_seeds() -> Vec<Vec<u8>> {
    let (mut small, mut large) = (Vec::new(), Vec::new());
    append_wal_record(&mut small, 9, 100);
    append_wal_record(&mut small, 0, 5);
    append_wal_record(&mut large, 9, 40_000);
    append_wal_record(&mut large, 0, 5);
    vec![
        [&[1], small.as_slice()].concat(),
        [&[1], large.as_slice()].concat(),
        vec![0, 3, 9, 181, 0, 200, 7, 1, 1, 50, 255],
        vec![0, 255, 1, 255, 2, 3, 3],
    ]
}
