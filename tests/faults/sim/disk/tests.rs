//! Tests of the simulated disk.

use roster_core::wire::internal::{LogRecord, PeerLog};
use tokio::sync::oneshot;

use super::*;

fn record(index: u64) -> RawEntry {
    RawEntry {
        index,
        bytes: Bytes::from(format!("record {index}")),
    }
}

/// Appends one entry and returns a receiver for the result.
fn append(log: &SimulatedLog, index: u64) -> oneshot::Receiver<Result<(), StorageError>> {
    let (done, outcome) = oneshot::channel();
    let done: WriteCallback = Box::new(move |result| drop(done.send(result)));
    log.append(vec![record(index)], done);
    outcome
}

#[tokio::test(start_paused = true)]
async fn acknowledged_entries_survive_a_crash() {
    let mut survived = 0;
    for seed in 0..40 {
        let disk = Disk::new(seed);
        let log = disk.open();
        append(&log, 1).await.unwrap().unwrap();
        let _never_confirmed = append(&log, 2);
        assert_eq!(
            log.bounds(),
            (Some(1), Some(2)),
            "the record must be readable immediately"
        );
        disk.crash(CrashKind::Power, Duration::ZERO);
        let log = disk.open();
        assert_eq!(log.read(1..2, 100).unwrap(), [record(1)], "seed {seed}");
        survived += u32::from(log.bounds().1 == Some(2));
    }
    assert!((1..40).contains(&survived), "{survived} of 40");
}

#[tokio::test(start_paused = true)]
async fn process_kill_preserves_older_unsynced_writes() {
    let marker = Bytes::from_static(b"committed");
    for seed in 0..40 {
        let disk = Disk::new(seed);
        let log = disk.open();
        log.set_marker(Marker::Committed, marker.clone(), None);
        assert!(disk.crash(CrashKind::Process, WRITE_DELAY_MAX));
        let log = disk.open();
        assert_eq!(log.marker(Marker::Committed), Some(marker.clone()), "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn commit_marker_is_written_without_further_operations() {
    let disk = Disk::new(1);
    let log = disk.open();
    log.set_marker(Marker::Committed, Bytes::from_static(b"committed"), None);
    tokio::time::sleep(2 * WRITE_DELAY_MAX).await;
    assert_eq!(disk.sync_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn writes_fail_after_a_failed_sync() {
    let disk = Disk::new(1);
    let log = disk.open();
    append(&log, 1).await.unwrap().unwrap();
    disk.fail_next_sync();
    disk.cancel_sync_failure();
    append(&log, 2).await.unwrap().unwrap();
    disk.fail_next_sync();
    append(&log, 3).await.unwrap().unwrap_err();
    append(&log, 4).await.unwrap().unwrap_err();
    log.truncate_from(1).unwrap_err();
    disk.wait_for_failure().await;
    disk.crash(CrashKind::Power, Duration::ZERO);
    let log = disk.open();
    let next = log.bounds().1.unwrap() + 1;
    append(&log, next).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn frozen_disk_completes_writes_after_thaw() {
    let disk = Disk::new(1);
    let log = disk.open();
    let (one, two) = (disk.freeze(), disk.freeze());
    let mut outcome = append(&log, 1);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(outcome.try_recv().is_err());
    assert_eq!(disk.durable_record(1), DurableRecord::Missing);
    disk.thaw(one);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(outcome.try_recv().is_err(), "another fault still freezes the disk");
    disk.thaw(two);
    outcome.await.unwrap().unwrap();
    assert_eq!(disk.durable_record(1), DurableRecord::Record(record(1).bytes));
}

#[tokio::test(start_paused = true)]
async fn purge_archives_only_committed_entries() {
    let marker = |term: u64, index: u64| {
        let log_id = roster_core::wire::internal::LogId { term, index };
        let marked = PeerLog {
            node_id: 0,
            log_id: Some(log_id),
        };
        Bytes::from(marked.encode_to_vec())
    };
    let of_term = |term: u64, index: u64| RawEntry {
        index,
        bytes: LogRecord {
            term,
            index,
            ..LogRecord::default()
        }
        .encode_to_vec()
        .into(),
    };
    for (purged_term, kept) in [(1, vec![1, 2, 3]), (2, vec![1])] {
        let disk = Disk::new(1);
        let log = disk.open();
        log.set_marker(Marker::Committed, marker(1, 1), None);
        let (done, outcome) = oneshot::channel();
        let done: WriteCallback = Box::new(move |result| drop(done.send(result)));
        log.append((1..=3).map(|index| of_term(1, index)).collect(), done);
        outcome.await.unwrap().unwrap();
        log.purge_through(3, marker(purged_term, 3)).unwrap();
        append(&log, 4).await.unwrap().unwrap();
        let archived: Vec<u64> = disk.entries_through(3).into_keys().collect();
        assert_eq!(archived, kept);
    }
}
