//! Tests corrupt storage files. The store must recover from a torn write at the end of the log, and report the location
//! of any other corruption.

use std::{fs, path::Path};

use bytes::Bytes;
use rocksdb::{DB, Options};
use roster_raft::storage::{
    DataDir, LogLimits, LogStorage as _, LogStore, Marker, OpenError, RawEntry, SnapshotStore, verify_no_gap,
};

use crate::support::*;

const ENTRY_COUNT: u64 = 400;

/// Returns a log directory as a crash would leave it. Each entry was synced separately and is still in the WAL.
fn crashed_log() -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let log = open(directory.path());
    set_marker(&log, Marker::Vote, b"a vote").unwrap();
    for index in 0..ENTRY_COUNT {
        append(&log, vec![test_entry(index, 1)]).unwrap();
    }
    copy_as_if_crashed(directory.path())
}

fn wal_path(directory: &Path) -> std::path::PathBuf {
    non_empty_files(&directory.join("log"), "log")
        .pop()
        .expect("there is a write-ahead log with records")
}

/// Asserts that opening the log fails with a corruption error containing all of `substrings`. Returns the error
/// message.
fn assert_corrupt(directory: &Path, substrings: &[&str]) -> String {
    let result = try_open(directory, LogLimits::default());
    let error = result.expect_err("corruption should be detected");
    assert!(matches!(error, OpenError::Corrupt(_)), "{error:?}");
    let message = error.to_string();
    for substring in substrings {
        assert!(message.contains(substring), "{message:?} should contain {substring:?}");
    }
    assert!(
        message.contains("No files were modified") && message.contains("replace the node"),
        "{message}"
    );
    message
}

#[test]
#[ignore = "full tier: opens 400 databases"]
fn torn_tail_loses_no_earlier_records() {
    let template = crashed_log();
    let length = fs::metadata(wal_path(template.path())).unwrap().len();
    for removed_bytes in 1..=200 {
        let copy = copy_as_if_crashed(template.path());
        let wal = wal_path(copy.path());
        fs::OpenOptions::new()
            .write(true)
            .open(&wal)
            .unwrap()
            .set_len(length - removed_bytes)
            .unwrap();
        let log = open(copy.path());
        let (_, last) = log.bounds();
        let last = last.expect("most entries survive");
        // Each entry takes at least 60 bytes on disk.
        assert!(
            ENTRY_COUNT - 1 - last <= removed_bytes / 60 + 1,
            "removing {removed_bytes} bytes lost {} entries",
            ENTRY_COUNT - 1 - last
        );
        assert!(last < ENTRY_COUNT - 1);
        assert_eq!(read_all(&log), test_entries(0..last + 1, 1));
        assert_eq!(log.marker(Marker::Vote), Some(Bytes::from_static(b"a vote")));
        append(&log, test_entries(last + 1..ENTRY_COUNT + 5, 2)).unwrap();
        log.flush_and_close().unwrap();
        drop(log);
        assert_eq!(open(copy.path()).bounds(), (Some(0), Some(ENTRY_COUNT + 4)));
    }
}

#[test]
fn write_ahead_log_corruption_is_reported_with_offset() {
    let template = crashed_log();
    let wal = wal_path(template.path());
    let name = wal.file_name().unwrap().to_str().unwrap();
    let length = usize::try_from(fs::metadata(&wal).unwrap().len()).unwrap();
    let mut positions = 0;
    for position in (0..length - 300).step_by(97) {
        flip_bit(&wal, position);
        assert_corrupt(template.path(), &[name, "offset"]);
        flip_bit(&wal, position);
        positions += 1;
    }
    println!("checked {positions} positions");
    assert_eq!(open(template.path()).bounds(), (Some(0), Some(ENTRY_COUNT - 1)));
}

#[test]
fn corrupt_last_record_is_reported() {
    let template = crashed_log();
    let wal = wal_path(template.path());
    let name = wal.file_name().unwrap().to_str().unwrap();
    let length = usize::try_from(fs::metadata(&wal).unwrap().len()).unwrap();
    flip_bit(&wal, length - 10);
    assert_corrupt(template.path(), &[name, "offset"]);
}

/// Returns the offsets of the physical records in a RocksDB write-ahead log (32 KiB blocks, 7-byte headers).
fn record_offsets(wal: &[u8]) -> Vec<usize> {
    let mut starts = Vec::new();
    let mut position = 0;
    while position + 7 <= wal.len() {
        let left_in_block = 32_768 - position % 32_768;
        if left_in_block < 7 {
            position += left_in_block;
            continue;
        }
        starts.push(position);
        position += 7 + usize::from(u16::from_le_bytes([wal[position + 4], wal[position + 5]]));
    }
    starts
}

#[test]
fn corruption_that_rocksdb_ignores_is_reported() {
    let zero_header = |record: &mut [u8]| record[..7].fill(0);
    let inflate_length = |record: &mut [u8]| record[5] |= 0x40;
    for damage in [&zero_header as &dyn Fn(&mut [u8]), &inflate_length] {
        let copy = crashed_log();
        let wal = wal_path(copy.path());
        let mut bytes = fs::read(&wal).unwrap();
        let starts = record_offsets(&bytes);
        let fifth_last = starts[starts.len() - 5];
        damage(&mut bytes[fifth_last..]);
        fs::write(&wal, bytes).unwrap();
        assert_corrupt(copy.path(), &[&format!("offset {fifth_last}")]);

        // RocksDB opens this log and silently drops acknowledged entries, which is why we need our own check.
        let mut options = Options::default();
        options.set_wal_recovery_mode(rocksdb::DBRecoveryMode::TolerateCorruptedTailRecords);
        let db = DB::open_cf(&options, copy.path().join("log"), ["default", "log"]).unwrap();
        let remaining = db
            .iterator_cf(db.cf_handle("log").unwrap(), rocksdb::IteratorMode::Start)
            .count();
        assert_eq!(
            u64::try_from(remaining).unwrap(),
            ENTRY_COUNT - 5,
            "RocksDB now detects this damage itself"
        );
    }
}

/// Returns a closed log whose entries have mostly been flushed to table files.
fn log_with_tables() -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let log = open_with(directory.path(), SMALL_LIMITS);
    for start in (0..10_000).step_by(100) {
        append(&log, test_entries(start..start + 100, 1)).unwrap();
    }
    wait_until("there are tables", || {
        non_empty_files(&directory.path().join("log"), "sst").len() >= 2
    });
    log.flush_and_close().unwrap();
    directory
}

#[test]
fn corrupt_table_file_is_reported_by_name() {
    let template = log_with_tables();
    let tables = non_empty_files(&template.path().join("log"), "sst");
    assert!(!tables.is_empty());
    for table in tables {
        let length = usize::try_from(fs::metadata(&table).unwrap().len()).unwrap();
        for position in [10, length / 4, length / 2] {
            let copy = copy_as_if_crashed(template.path());
            let name = table.file_name().unwrap().to_str().unwrap();
            flip_bit(&copy.path().join("log").join(name), position);
            assert_corrupt(copy.path(), &[name]);
        }
    }
}

#[test]
fn missing_file_is_reported() {
    let template = log_with_tables();
    let log = template.path().join("log");
    let table = non_empty_files(&log, "sst").swap_remove(0);
    for (path, expected) in [
        (table.as_path(), table.file_name().unwrap().to_str().unwrap()),
        (&log.join("CURRENT"), "the log is missing"),
    ] {
        let copy = copy_as_if_crashed(template.path());
        fs::remove_file(copy.path().join("log").join(path.file_name().unwrap())).unwrap();
        assert_corrupt(copy.path(), &[expected]);
    }

    let copy = copy_as_if_crashed(template.path());
    for wal in fs::read_dir(copy.path().join("log")).unwrap() {
        let wal = wal.unwrap().path();
        if wal.extension().is_some_and(|extension| extension == "log") {
            fs::remove_file(wal).unwrap();
        }
    }
    assert_corrupt(copy.path(), &["the write-ahead log is missing"]);

    let copy = copy_as_if_crashed(template.path());
    fs::remove_dir_all(copy.path().join("log")).unwrap();
    assert_corrupt(copy.path(), &["the log is missing"]);
}

#[test]
fn node_with_identity_refuses_to_start_without_log() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = DataDir::open(directory.path()).unwrap();
    let log = LogStore::open(&data_dir, |error| panic!("{error}")).unwrap();
    data_dir.save_identity(&identity(1)).unwrap();
    log.flush_and_close().unwrap();
    drop((log, data_dir));
    fs::remove_dir_all(directory.path().join("log")).unwrap();
    fs::remove_file(directory.path().join("log-format")).unwrap();
    assert_corrupt(directory.path(), &["the log is missing"]);
}

/// Modifies the RocksDB database directly, bypassing the store.
fn modify_database(directory: &Path, change: impl FnOnce(&DB, &rocksdb::ColumnFamily)) {
    let options = Options::default();
    let db = DB::open_cf(&options, directory.join("log"), ["default", "log"]).unwrap();
    let log = db.cf_handle("log").unwrap();
    change(&db, log);
}

#[test]
fn missing_record_is_reported_with_index() {
    for (missing, next) in [(0_u64..3, 3), (117..118, 118), (117..300, 300)] {
        let copy = crashed_log();
        modify_database(copy.path(), |db, log| {
            db.delete_range_cf(log, missing.start.to_be_bytes(), missing.end.to_be_bytes())
                .unwrap();
        });
        let next = format!("the next one is {next}");
        assert_corrupt(copy.path(), &[&format!("log index {}", missing.start), &next]);
    }
}

#[test]
fn wrong_record_checksum_is_reported_with_index() {
    let copy = crashed_log();
    modify_database(copy.path(), |db, log| {
        let mut value = db.get_cf(log, 117_u64.to_be_bytes()).unwrap().unwrap();
        *value.last_mut().unwrap() ^= 1;
        db.put_cf(log, 117_u64.to_be_bytes(), value).unwrap();
    });
    assert_corrupt(copy.path(), &["log index 117", "checksum"]);

    let copy = crashed_log();
    modify_database(copy.path(), |db, log| {
        let another = db.get_cf(log, 118_u64.to_be_bytes()).unwrap().unwrap();
        db.put_cf(log, 117_u64.to_be_bytes(), another).unwrap();
    });
    assert_corrupt(copy.path(), &["log index 117", "checksum"]);
}

#[test]
fn corrupt_vote_is_reported() {
    let copy = crashed_log();
    modify_database(copy.path(), |db, _| db.put(b"v", b"\x01\0\0\0\0another vote").unwrap());
    assert_corrupt(copy.path(), &["marker 'v'", "checksum"]);
}

#[test]
fn corruption_detected_on_read_stops_store() {
    let template = log_with_tables();
    let data_dir = DataDir::open(template.path()).unwrap();
    let (fatal, on_fatal) = fatal_counter();
    let log = LogStore::open_with(&data_dir, SMALL_LIMITS, on_fatal).unwrap();
    // Opening the log verified every block. Simulate corruption that appears afterwards.
    for table in non_empty_files(&template.path().join("log"), "sst") {
        let length = fs::metadata(&table).unwrap().len();
        let file = fs::OpenOptions::new().write(true).open(&table).unwrap();
        let garbage = vec![0xa5; usize::try_from(length / 2).unwrap()];
        std::os::unix::fs::FileExt::write_all_at(&file, &garbage, 100).unwrap();
    }
    let error = log
        .read(0..9_000, usize::MAX)
        .expect_err("corruption should be detected");
    assert!(error.to_string().contains("log index"), "{error}");
    assert_eq!(fatal.load(std::sync::atomic::Ordering::SeqCst), 1);
    let result = append(&log, test_entries(10_000..10_001, 1));
    assert!(
        result
            .expect_err("the store has stopped")
            .to_string()
            .contains("earlier failure")
    );
}

#[test]
fn purged_log_without_snapshot_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = DataDir::open(directory.path()).unwrap();
    let log = LogStore::open(&data_dir, |error| panic!("{error}")).unwrap();
    let snapshots = SnapshotStore::open(&data_dir).unwrap();
    verify_no_gap(&log, &snapshots).unwrap();
    append(
        &log,
        (0..10)
            .map(|index| RawEntry {
                index,
                bytes: Bytes::new(),
            })
            .collect(),
    )
    .unwrap();
    log.purge_through(5, Bytes::new()).unwrap();
    let error = verify_no_gap(&log, &snapshots).expect_err("the first six entries are missing");
    assert!(error.to_string().contains("there is no snapshot"), "{error}");
    snapshots.create(4).unwrap().commit().unwrap();
    let error = verify_no_gap(&log, &snapshots).expect_err("entry 5 is missing");
    assert!(error.to_string().contains("ends at index 4"), "{error}");
    snapshots.create(7).unwrap().commit().unwrap();
    verify_no_gap(&log, &snapshots).unwrap();
}

#[test]
fn newer_or_corrupt_format_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    drop(open(directory.path()));
    let file = directory.path().join("log-format");
    let original = fs::read_to_string(&file).unwrap();
    fs::write(&file, original.replace("log 1", "log 2")).unwrap();
    assert_corrupt(directory.path(), &["log-format", "checksum"]);

    let body = "roster log 2\n";
    fs::write(&file, format!("{body}crc32c {:08x}\n", crc32c::crc32c(body.as_bytes()))).unwrap();
    let error = try_open(directory.path(), LogLimits::default()).expect_err("the format is newer");
    assert!(
        matches!(
            error,
            OpenError::NewerFormat {
                found: 2,
                supported: 1,
                ..
            }
        ),
        "{error:?}"
    );
}
