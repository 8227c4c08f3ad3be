//! Tests the log store. Acknowledged entries must be durable, ordered and intact.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use rand::{Rng, SeedableRng, rngs::StdRng};
use roster_raft::storage::{LogLimits, LogStorage as _, LogStore, Marker, RawEntry, StorageError};

use crate::support::*;

#[test]
fn new_log_is_empty() {
    let directory = tempfile::tempdir().unwrap();
    let log = open(directory.path());
    assert_eq!(log.bounds(), (None, None));
    assert_eq!(log.stats().durable_index, None);
    assert_eq!(log.purged_through(), None);
    assert!(
        [Marker::Vote, Marker::Committed, Marker::Purged, Marker::Acknowledged]
            .iter()
            .all(|&marker| log.marker(marker).is_none())
    );
    assert!(read_all(&log).is_empty());
}

#[test]
fn every_write_survives_restart_and_crash() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let check = |log: &LogStore, expected: &[RawEntry]| {
        assert_eq!(read_all(log), expected);
        assert_eq!(log.stats().durable_index, expected.last().map(|record| record.index));
    };
    let check_recovery = |log: LogStore, expected: &[RawEntry]| {
        check(&log, expected);
        let copy = copy_as_if_crashed(path);
        check(&open(copy.path()), expected);
        log.flush_and_close().unwrap();
        drop(log);
        let log = open(path);
        check(&log, expected);
        log
    };

    let log = check_recovery(open(path), &[]);
    set_marker(&log, Marker::Vote, b"term 1").unwrap();
    let log = check_recovery(log, &[]);
    assert_eq!(log.marker(Marker::Vote), Some(Bytes::from_static(b"term 1")));

    append(&log, test_entries(0..10, 1)).unwrap();
    let log = check_recovery(log, &test_entries(0..10, 1));
    log.truncate_from(6).unwrap();
    append(&log, test_entries(6..8, 2)).unwrap();
    let expected = [test_entries(0..6, 1), test_entries(6..8, 2)].concat();
    let log = check_recovery(log, &expected);
    log.truncate_from(0).unwrap();
    append(&log, test_entries(0..20, 3)).unwrap();
    let log = check_recovery(log, &test_entries(0..20, 3));

    log.purge_through(4, Bytes::from_static(b"purged 4")).unwrap();
    set_marker(&log, Marker::Acknowledged, b"19").unwrap();
    let log = check_recovery(log, &test_entries(5..20, 3));
    assert_eq!(log.marker(Marker::Purged), Some(Bytes::from_static(b"purged 4")));
    assert_eq!(log.marker(Marker::Acknowledged), Some(Bytes::from_static(b"19")));
    assert_eq!((log.bounds(), log.purged_through()), ((Some(5), Some(19)), Some(4)));

    // Purge past the end of the log, as happens after installing a snapshot.
    log.purge_through(99, Bytes::from_static(b"purged 99")).unwrap();
    set_marker(&log, Marker::Vote, b"term 2").unwrap();
    let log = check_recovery(log, &[]);
    assert_eq!((log.bounds(), log.purged_through()), ((None, None), Some(99)));
    append(&log, test_entries(100..103, 4)).unwrap();
    let log = check_recovery(log, &test_entries(100..103, 4));
    assert_eq!(log.marker(Marker::Vote), Some(Bytes::from_static(b"term 2")));
}

#[test]
fn unsynced_commit_index_survives_close() {
    let directory = tempfile::tempdir().unwrap();
    let log = open(directory.path());
    append(&log, test_entries(0..1, 1)).unwrap();
    let syncs = log.stats().syncs;
    for committed in 0..1_000_u64 {
        log.set_marker(
            Marker::Committed,
            Bytes::copy_from_slice(&committed.to_le_bytes()),
            None,
        );
    }
    assert_eq!(log.stats().syncs, syncs);
    assert!(log.stats().queued_writes <= 1);
    log.flush_and_close().unwrap();
    drop(log);
    let log = open(directory.path());
    assert_eq!(
        log.marker(Marker::Committed),
        Some(Bytes::copy_from_slice(&999_u64.to_le_bytes()))
    );
}

#[test]
fn commit_marker_is_written_within_50_ms() {
    let directory = tempfile::tempdir().unwrap();
    let log = open(directory.path());
    let (mut active_delays, mut idle_delays) = (Vec::new(), Vec::new());
    for index in 0..10_u64 {
        append(&log, test_entries(index..index + 1, 1)).unwrap();
        let delays = if index % 2 == 0 {
            &mut active_delays
        } else {
            // Let the writer thread go idle.
            thread::sleep(Duration::from_millis(60));
            &mut idle_delays
        };
        let marker = format!("committed through {index}");
        let started_at = SystemTime::now();
        log.set_marker(Marker::Committed, Bytes::from(marker.clone()), None);
        wait_until("the marker is written", || {
            let written = non_empty_files(&directory.path().join("log"), "log");
            let contains = |bytes: Vec<u8>| bytes.windows(marker.len()).any(|part| part == marker.as_bytes());
            written.iter().any(|file| contains(std::fs::read(file).unwrap()))
        });
        // Measure the delay with the file's mtime, since polling can lag far behind on a busy machine.
        let written = non_empty_files(&directory.path().join("log"), "log");
        let written = written.iter().map(|file| file.metadata().unwrap().modified().unwrap());
        delays.push(written.max().unwrap().duration_since(started_at).unwrap_or_default());
    }
    for mut delays in [active_delays, idle_delays] {
        delays.sort();
        assert!(delays[delays.len() / 2] < Duration::from_millis(50), "{delays:?}");
    }
    let log = open(copy_as_if_crashed(directory.path()).path());
    assert_eq!(log.marker(Marker::Committed), Some(Bytes::from("committed through 9")));
}

#[test]
fn entries_are_readable_before_they_are_durable() {
    let directory = tempfile::tempdir().unwrap();
    let log = open_with(directory.path(), SMALL_LIMITS);
    let (release_tx, finished_rx) = block_writer(&log, 0);
    log.append(test_entries(1..500, 1), Box::new(|result| result.unwrap()));
    assert_eq!(log.bounds(), (Some(0), Some(499)));
    assert_eq!(log.stats().durable_index, Some(0));
    assert_eq!(log.read(100..300, usize::MAX).unwrap(), test_entries(100..300, 1));
    assert_eq!(
        log.read_cached(1..500, usize::MAX).unwrap(),
        Some(test_entries(1..500, 1))
    );
    release_tx.send(()).unwrap();
    finished_rx.recv().unwrap();
    wait_until("all entries are durable", || log.stats().durable_index == Some(499));
    // Once durable, older entries are evicted from the in-memory tail and must be read from disk.
    assert_eq!(log.read_cached(1..500, usize::MAX).unwrap(), None);
    assert_eq!(log.read(1..500, usize::MAX).unwrap(), test_entries(1..500, 1));
}

#[test]
fn one_sync_acknowledges_queued_writes_in_order() {
    let directory = tempfile::tempdir().unwrap();
    let log = open(directory.path());
    let (release_tx, _finished_rx) = block_writer(&log, 0);
    let before = log.stats().syncs;
    assert!(before >= 1);
    let confirmed = Arc::new(Mutex::new(Vec::new()));
    for index in 1..=1_000 {
        let sink = Arc::clone(&confirmed);
        log.append(test_entries(index..index + 1, 1), {
            Box::new(move |result| {
                result.unwrap();
                sink.lock().unwrap().push(format!("record {index}"));
            })
        });
        if index % 100 == 0 {
            let sink = Arc::clone(&confirmed);
            let done = Box::new(move |result: Result<(), StorageError>| {
                result.unwrap();
                sink.lock().unwrap().push(format!("vote {index}"));
            });
            log.set_marker(Marker::Vote, Bytes::from(index.to_string()), Some(done));
        }
    }
    assert!(confirmed.lock().unwrap().is_empty());
    release_tx.send(()).unwrap();
    wait_until("all writes are acknowledged", || {
        confirmed.lock().unwrap().len() == 1_010
    });
    assert_eq!(log.stats().syncs, before + 1);
    let expected = (1..=1_000_u64).flat_map(|index| {
        let vote = (index % 100 == 0).then(|| format!("vote {index}"));
        [Some(format!("record {index}")), vote].into_iter().flatten()
    });
    assert_eq!(*confirmed.lock().unwrap(), expected.collect::<Vec<_>>());
}

#[test]
fn vote_is_acknowledged_only_after_sync() {
    let directory = tempfile::tempdir().unwrap();
    let log = Arc::new(open(directory.path()));
    for _ in 0..20 {
        let before = log.stats().syncs;
        let (sender, receiver) = mpsc::channel();
        let handle = Arc::clone(&log);
        let done = Box::new(move |result: Result<(), StorageError>| {
            result.unwrap();
            sender.send(handle.stats().syncs).unwrap();
        });
        log.set_marker(Marker::Vote, Bytes::from_static(b"vote"), Some(done));
        assert!(receiver.recv_timeout(TIMEOUT).unwrap() > before);
        // Wait for the callback to drop its handle. If the callback held the last handle, the store would close in the
        // background and race with process exit, which can make RocksDB abort.
        wait_until("the callback has dropped its handle", || Arc::strong_count(&log) == 1);
    }
}

#[test]
fn empty_append_waits_for_earlier_writes() {
    let directory = tempfile::tempdir().unwrap();
    let log = open(directory.path());
    append(&log, test_entries(0..10, 1)).unwrap();
    // Truncation doesn't fsync by itself. It becomes durable with the next fsync.
    log.truncate_from(6).unwrap();
    append(&log, Vec::new()).unwrap();
    assert_eq!(
        read_all(&open(copy_as_if_crashed(directory.path()).path())),
        test_entries(0..6, 1)
    );
}

#[test]
fn full_queue_blocks_appends_and_shows_in_stats() {
    let directory = tempfile::tempdir().unwrap();
    let log = open(directory.path());
    let (release_tx, _finished_rx) = block_writer(&log, 0);
    let appender = thread::spawn({
        let log = log.clone();
        move || {
            for index in 1..=70_000 {
                log.append(test_entries(index..index + 1, 1), Box::new(|result| result.unwrap()));
            }
        }
    });
    wait_until("the queue is full", || log.stats().queued_writes == 65_536);
    wait_until("the stats report the write delay", || {
        log.stats().oldest_write_age.as_millis() >= 50
    });
    assert_eq!(log.bounds().1, Some(65_536));
    release_tx.send(()).unwrap();
    appender.join().unwrap();
    wait_until("all entries are durable", || log.stats().durable_index == Some(70_000));
    assert_eq!(log.stats().queued_writes, 0);
}

#[test]
fn size_limited_read_returns_at_least_one_entry() {
    let directory = tempfile::tempdir().unwrap();
    let log = open_with(directory.path(), SMALL_LIMITS);
    append(&log, test_entries(0..1_000, 1)).unwrap();
    for start in [0, 500, 995, 999] {
        assert_eq!(log.read(start..1_000, 0).unwrap(), test_entries(start..start + 1, 1));
    }
    let limited = log.read(900..1_000, 3_000).unwrap();
    let bytes: usize = limited.iter().map(|record| record.bytes.len()).sum();
    assert!((2_900..=3_000).contains(&bytes), "{bytes}");
    assert_eq!(limited, test_entries(900..900 + limited.len() as u64, 1));
    assert!(log.read(1_000..2_000, 3_000).unwrap().is_empty());
    assert!(log.read(7..7, 3_000).unwrap().is_empty());
}

#[test]
fn out_of_order_entries_are_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let log = open(directory.path());
    append(&log, test_entries(0..3, 1)).unwrap();
    for range in [2..4, 4..5] {
        let result = append(&log, test_entries(range, 2));
        assert!(
            matches!(result, Err(StorageError::OutOfOrder { expected: 3, .. })),
            "{result:?}"
        );
    }
    assert!(matches!(
        set_marker(&log, Marker::Purged, b"no"),
        Err(StorageError::InvalidOperation(_))
    ));
    append(&log, test_entries(3..4, 1)).unwrap();
    assert_eq!(read_all(&log), test_entries(0..4, 1));
}

#[test]
fn unpurged_log_may_start_at_any_index() {
    let directory = tempfile::tempdir().unwrap();
    let log = open(directory.path());
    append(&log, test_entries(2..6, 1)).unwrap();
    log.flush_and_close().unwrap();
    drop(log);
    let log = open(directory.path());
    assert_eq!(read_all(&log), test_entries(2..6, 1));
    log.purge_through(1, Bytes::from_static(b"1")).unwrap();
    log.truncate_from(2).unwrap();
    log.flush_and_close().unwrap();
    drop(log);
    let log = open(directory.path());
    assert_eq!((log.bounds(), log.purged_through()), ((None, None), Some(1)));
    assert!(matches!(
        append(&log, test_entries(3..4, 1)),
        Err(StorageError::OutOfOrder { .. })
    ));
    append(&log, test_entries(2..3, 2)).unwrap();
    assert_eq!(read_all(&log), test_entries(2..3, 2));
}

#[test]
fn closed_log_rejects_all_operations() {
    let directory = tempfile::tempdir().unwrap();
    let log = open(directory.path());
    append(&log, test_entries(0..3, 1)).unwrap();
    log.flush_and_close().unwrap();
    assert!(matches!(append(&log, test_entries(3..4, 1)), Err(StorageError::Closed)));
    assert!(matches!(
        set_marker(&log, Marker::Vote, b"late"),
        Err(StorageError::Closed)
    ));
    assert!(matches!(log.read(0..3, 1), Err(StorageError::Closed)));
    assert!(matches!(log.truncate_from(0), Err(StorageError::Closed)));
    assert!(matches!(log.purge_through(0, Bytes::new()), Err(StorageError::Closed)));
    assert!(log.stats().syncs > 0);
    log.flush_and_close().unwrap();
}

#[test]
fn reads_have_no_gaps_during_purge_and_truncation() {
    const ENTRY_COUNT: u64 = 60_000;
    let directory = tempfile::tempdir().unwrap();
    let log = open_with(directory.path(), SMALL_LIMITS);
    append(&log, test_entries(0..ENTRY_COUNT, 1)).unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let readers: Vec<_> = (0..3_u64)
        .map(|seed| {
            let (log, stop) = (log.clone(), Arc::clone(&stop));
            thread::spawn(move || {
                let mut rng = StdRng::seed_from_u64(seed);
                let mut reads = 0_u64;
                while !stop.load(Ordering::Relaxed) || reads < 50 {
                    let start = rng.random_range(0..ENTRY_COUNT);
                    let actual = log.read(start..start + 500, usize::MAX).unwrap();
                    let Some(first) = actual.first().map(|record| record.index) else {
                        continue;
                    };
                    assert!(first >= start);
                    for (index, actual) in (first..).zip(&actual) {
                        let generation = *actual.bytes.last().unwrap();
                        assert_eq!(*actual, test_entry(index, generation));
                    }
                    reads += 1;
                }
            })
        })
        .collect();
    for round in 1..=20_u64 {
        log.purge_through(round * 2_500, Bytes::from(round.to_string()))
            .unwrap();
        log.truncate_from(ENTRY_COUNT - 2_000).unwrap();
        let generation = u8::try_from(round).unwrap() + 1;
        append(&log, test_entries(ENTRY_COUNT - 2_000..ENTRY_COUNT, generation)).unwrap();
    }
    stop.store(true, Ordering::Relaxed);
    readers.into_iter().for_each(|reader| reader.join().unwrap());
    assert_eq!(log.bounds(), (Some(50_001), Some(ENTRY_COUNT - 1)));
}

#[test]
fn table_files_are_compressed() {
    let directory = tempfile::tempdir().unwrap();
    let log = open(directory.path());
    let entries = (0..100).map(|index| RawEntry {
        index,
        bytes: vec![7; 4_000].into(),
    });
    append(&log, entries.collect()).unwrap();
    log.flush_and_close().unwrap();
    drop(log);
    // Opening the log moves the entries from the write-ahead log into a table file.
    assert_eq!(read_all(&open(directory.path())).len(), 100);
    let tables = non_empty_files(&directory.path().join("log"), "sst");
    let bytes: u64 = tables.iter().map(|table| table.metadata().unwrap().len()).sum();
    assert!((1..40_000).contains(&bytes), "{bytes}");
}

#[test]
fn purge_frees_disk_space() {
    let directory = tempfile::tempdir().unwrap();
    let limits = LogLimits {
        tail_max_bytes: 1 << 20,
        write_buffer_bytes: 1 << 20,
    };
    let log = open_with(directory.path(), limits);
    let large_entry = |index| incompressible_entry(index, 4_000);
    for batch in 0..100_u64 {
        append(&log, (batch * 100..batch * 100 + 100).map(large_entry).collect()).unwrap();
    }
    let size = || -> u64 {
        let tables = non_empty_files(&directory.path().join("log"), "sst");
        tables
            .iter()
            .filter_map(|path| std::fs::metadata(path).ok())
            .map(|metadata| metadata.len())
            .sum()
    };
    wait_until("tables are written", || size() > 20 << 20);
    log.purge_through(9_899, Bytes::from_static(b"9899")).unwrap();
    // Write more to trigger the flush and compactions that reclaim the remaining space.
    for batch in 100..110_u64 {
        append(&log, (batch * 100..batch * 100 + 100).map(large_entry).collect()).unwrap();
    }
    wait_until("the disk space is reclaimed", || size() < 10 << 20);
    assert_eq!(log.read(0..u64::MAX, usize::MAX).unwrap().len(), 1_100);
}

#[test]
fn purge_keeps_table_containing_first_retained_entry() {
    const ENTRY_COUNT: u64 = 24;
    // Each entry fills the write buffer, so it gets a table file of its own.
    let entry = |index| incompressible_entry(index, SMALL_LIMITS.write_buffer_bytes);
    let template = tempfile::tempdir().unwrap();
    let log = open_with(template.path(), SMALL_LIMITS);
    for index in 0..ENTRY_COUNT {
        append(&log, vec![entry(index)]).unwrap();
    }
    for last_purged in 0..ENTRY_COUNT / 2 {
        let copy = copy_as_if_crashed(template.path());
        let purged = open_with(copy.path(), SMALL_LIMITS);
        purged
            .purge_through(last_purged, Bytes::from_static(b"purged"))
            .unwrap();
        purged.flush_and_close().unwrap();
        drop(purged);
        let kept: Vec<_> = (last_purged + 1..ENTRY_COUNT).map(entry).collect();
        assert!(read_all(&open(copy.path())) == kept, "purged through {last_purged}");
    }
}

#[test]
fn log_matches_model_after_random_operations() {
    (0..2).for_each(run_random_operations);
}

#[test]
#[ignore = "full tier: more seeds"]
fn log_matches_model_with_more_seeds() {
    (2..8).for_each(run_random_operations);
}

/// Runs random writes, restarts and crashes, and compares the log with an in-memory model after each step.
fn run_random_operations(seed: u64) {
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut directory = tempfile::tempdir().unwrap();
    let mut log = open_with(directory.path(), SMALL_LIMITS);
    let mut model: BTreeMap<u64, RawEntry> = BTreeMap::new();
    let mut next = 0;
    let mut purged = None;
    for step in 0..300_u16 {
        let generation = u8::try_from(step % 250).unwrap();
        match rng.random_range(0..100) {
            0..60 => {
                let new = test_entries(next..next + rng.random_range(1..40), generation);
                next += new.len() as u64;
                model.extend(new.iter().map(|record| (record.index, record.clone())));
                log.append(new, Box::new(|result| result.unwrap()));
            }
            60..75 => {
                let from = next
                    .saturating_sub(rng.random_range(0..60))
                    .max(purged.map_or(0, |purged| purged + 1));
                log.truncate_from(from).unwrap();
                model.split_off(&from);
                next = next.min(from);
            }
            75..85 => {
                let through = next.saturating_sub(rng.random_range(0..200)) + rng.random_range(0..3);
                log.purge_through(through, Bytes::from(through.to_string())).unwrap();
                model = model.split_off(&(through + 1));
                purged = purged.max(Some(through));
                next = next.max(through + 1);
            }
            85..93 => {
                set_marker(&log, Marker::Vote, b"a vote").unwrap();
                let copy = copy_as_if_crashed(directory.path());
                drop(log);
                directory = copy;
                log = open_with(directory.path(), SMALL_LIMITS);
            }
            _ => {
                log.flush_and_close().unwrap();
                drop(log);
                log = open_with(directory.path(), SMALL_LIMITS);
            }
        }
        let expected: Vec<_> = model.values().cloned().collect();
        assert_eq!(read_all(&log), expected, "step {step}");
        let start = rng.random_range(0..next + 2);
        let expected: Vec<_> = model
            .range(start..start + 50)
            .map(|(_, record)| record.clone())
            .collect();
        assert_eq!(
            log.read(start..start + 50, usize::MAX).unwrap(),
            expected,
            "step {step}"
        );
        assert_eq!(log.purged_through(), purged, "step {step}");
    }
}
