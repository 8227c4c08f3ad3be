//! Tests that writing, receiving and replacing a snapshot are atomic: a partial snapshot is never visible.

use std::{
    fs,
    io::{self, Read, Write},
    path::Path,
};

use roster_raft::storage::{DataDir, OpenError, SnapshotFile, SnapshotStore, StorageError};

use crate::support::*;

fn open_snapshots(directory: &Path) -> SnapshotStore {
    SnapshotStore::open(&DataDir::open(directory).unwrap()).unwrap()
}

/// Returns a deterministic snapshot body that is larger than the read buffer.
fn snapshot_body(index: u64) -> Vec<u8> {
    (0..200_000_u64)
        .map(|position| u8::try_from((position * 7 + index) % 251).unwrap())
        .collect()
}

fn write_snapshot(snapshots: &SnapshotStore, index: u64) -> SnapshotFile {
    let mut writer = snapshots.create(index).unwrap();
    for chunk in snapshot_body(index).chunks(4_321) {
        writer.write_all(chunk).unwrap();
    }
    writer.commit().unwrap()
}

fn read_snapshot(snapshot: &SnapshotFile) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    snapshot.body_reader().read_to_end(&mut bytes).map(|_| bytes)
}

fn file_names(snapshots: &SnapshotStore) -> Vec<String> {
    let entries = fs::read_dir(snapshots.directory()).unwrap();
    let mut names: Vec<_> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

#[test]
fn snapshot_that_cannot_be_renamed_is_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let snapshots = open_snapshots(directory.path());
    let target_name = "00000000000000000005-state.snapshot";
    fs::create_dir(snapshots.directory().join(target_name)).unwrap();
    let mut writer = snapshots.create(5).unwrap();
    writer.write_all(&snapshot_body(5)).unwrap();
    writer.commit().unwrap_err();
    assert_eq!(file_names(&snapshots), [target_name]);
}

#[test]
fn partially_synced_snapshot_is_not_visible() {
    let directory = tempfile::tempdir().unwrap();
    let snapshots = open_snapshots(directory.path());
    let mut writer = snapshots.create(5).unwrap();
    for chunk in snapshot_body(5).chunks(43_210) {
        writer.write_all(chunk).unwrap();
        writer.sync_data().unwrap();
    }
    let [partial] = file_names(&snapshots).try_into().expect("one file");
    assert!(partial.ends_with(".partial"), "{partial}");
    assert_eq!(
        fs::read(snapshots.directory().join(&partial)).unwrap(),
        snapshot_body(5)
    );
    assert!(snapshots.latest().is_none());
    assert_eq!(read_snapshot(&writer.commit().unwrap()).unwrap(), snapshot_body(5));
}

#[test]
fn snapshot_is_unchanged_after_reopening() {
    let directory = tempfile::tempdir().unwrap();
    let snapshots = open_snapshots(directory.path());
    assert!(snapshots.latest().is_none());
    let written = write_snapshot(&snapshots, 5);
    assert_eq!(read_snapshot(&written).unwrap(), snapshot_body(5));
    drop((snapshots, written));
    let latest = open_snapshots(directory.path()).latest().unwrap();
    assert_eq!(latest.index, 5);
    assert_eq!(latest.size_bytes, fs::metadata(&latest.path).unwrap().len());
    assert_eq!(read_snapshot(&latest).unwrap(), snapshot_body(5));
}

#[test]
fn empty_snapshot_is_valid() {
    let directory = tempfile::tempdir().unwrap();
    let snapshots = open_snapshots(directory.path());
    let empty = snapshots.create(0).unwrap().commit().unwrap();
    assert_eq!(read_snapshot(&empty).unwrap(), b"");
    assert_eq!(read_snapshot(&snapshots.latest().unwrap()).unwrap(), b"");
}

#[test]
fn replaced_snapshot_stays_readable_for_open_readers() {
    let directory = tempfile::tempdir().unwrap();
    let snapshots = open_snapshots(directory.path());
    let first = write_snapshot(&snapshots, 1);
    let mut reader = first.body_reader();
    let mut bytes = vec![0; 1_000];
    reader.read_exact(&mut bytes).unwrap();
    let second = write_snapshot(&snapshots, 2);
    assert!(!first.path.exists());
    reader.read_to_end(&mut bytes).unwrap();
    assert_eq!(bytes, snapshot_body(1));
    assert_eq!(
        file_names(&snapshots),
        [second.path.file_name().unwrap().to_str().unwrap()]
    );
}

#[test]
fn older_snapshot_never_replaces_newer_one() {
    let directory = tempfile::tempdir().unwrap();
    let snapshots = open_snapshots(directory.path());
    let mut late = snapshots.create(1).unwrap();
    late.write_all(b"overtaken").unwrap();
    write_snapshot(&snapshots, 2);
    let late = late.commit().unwrap();
    assert_eq!(read_snapshot(&late).unwrap(), b"overtaken");
    assert_eq!(snapshots.latest().unwrap().index, 2);
    assert_eq!(file_names(&snapshots).len(), 1);
}

#[test]
fn abandoned_snapshot_leaves_no_file() {
    let directory = tempfile::tempdir().unwrap();
    let snapshots = open_snapshots(directory.path());
    let mut writer = snapshots.create(1).unwrap();
    writer.write_all(&snapshot_body(1)).unwrap();
    assert_eq!(file_names(&snapshots).len(), 1);
    drop(writer);
    assert!(file_names(&snapshots).is_empty());
}

#[test]
fn crash_leaves_old_or_new_snapshot() {
    let directory = tempfile::tempdir().unwrap();
    let snapshots = open_snapshots(directory.path());
    write_snapshot(&snapshots, 1);
    let previous = fs::read(snapshots.latest().unwrap().path).unwrap();
    let previous_name = file_names(&snapshots).remove(0);
    write_snapshot(&snapshots, 2);
    let complete = fs::read(snapshots.latest().unwrap().path).unwrap();
    let complete_name = file_names(&snapshots).remove(0);
    drop(snapshots);

    // Simulate crashes at various points before the rename.
    for length in [
        0,
        1,
        100_000,
        complete.len() - 25,
        complete.len() - 24,
        complete.len() - 1,
        complete.len(),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let snapshot_dir = directory.path().join("snapshots");
        fs::create_dir(&snapshot_dir).unwrap();
        fs::write(snapshot_dir.join(&previous_name), &previous).unwrap();
        fs::write(
            snapshot_dir.join("00000000000000000002-id-2.0.partial"),
            &complete[..length],
        )
        .unwrap();
        let snapshots = open_snapshots(directory.path());
        assert_eq!(snapshots.latest().unwrap().index, 1);
        assert_eq!(read_snapshot(&snapshots.latest().unwrap()).unwrap(), snapshot_body(1));
        assert_eq!(file_names(&snapshots), std::slice::from_ref(&previous_name));
    }

    // Simulate a crash after the rename, but before the old snapshot is deleted.
    let directory = tempfile::tempdir().unwrap();
    let snapshot_dir = directory.path().join("snapshots");
    fs::create_dir(&snapshot_dir).unwrap();
    fs::write(snapshot_dir.join(&previous_name), &previous).unwrap();
    fs::write(snapshot_dir.join(&complete_name), &complete).unwrap();
    let snapshots = open_snapshots(directory.path());
    assert_eq!(read_snapshot(&snapshots.latest().unwrap()).unwrap(), snapshot_body(2));
    assert_eq!(file_names(&snapshots), [complete_name]);
}

#[test]
fn corrupt_snapshot_error_names_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = write_snapshot(&open_snapshots(directory.path()), 1).path;
    for position in [0, 1_000, 100_000, 199_999] {
        flip_bit(&path, position);
        let error = read_snapshot(&open_snapshots(directory.path()).latest().unwrap())
            .expect_err("corruption should be detected");
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert!(error.to_string().contains(path.to_str().unwrap()), "{error}");
        flip_bit(&path, position);
    }
    assert_eq!(
        read_snapshot(&open_snapshots(directory.path()).latest().unwrap()).unwrap(),
        snapshot_body(1)
    );
}

#[test]
fn snapshot_without_footer_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let path = write_snapshot(&open_snapshots(directory.path()), 1).path;
    let whole = fs::read(&path).unwrap();
    for length in [0, 10, 1_000, whole.len() - 1] {
        fs::write(&path, &whole[..length]).unwrap();
        let result = SnapshotStore::open(&DataDir::open(directory.path()).unwrap());
        let error = result.expect_err("the footer is missing");
        assert!(matches!(error, OpenError::Corrupt(_)), "{error:?}");
        assert!(error.to_string().contains(path.to_str().unwrap()), "{error}");
    }
}

/// Feeds `bytes` to the store as if a peer had sent them.
fn receive(snapshots: &SnapshotStore, bytes: &[u8], size_bytes: u64) -> Result<SnapshotFile, StorageError> {
    let mut receiver = snapshots.receive(9, size_bytes)?;
    for chunk in bytes.chunks(10_001) {
        receiver
            .write_all(chunk)
            .map_err(|_| StorageError::InvalidOperation("rejected during the transfer"))?;
    }
    receiver.commit()
}

#[test]
fn incomplete_or_corrupt_peer_snapshot_is_rejected() {
    let from = tempfile::tempdir().unwrap();
    let sent = write_snapshot(&open_snapshots(from.path()), 9);
    let mut file = Vec::new();
    sent.file_reader().read_to_end(&mut file).unwrap();
    assert_eq!(file.len() as u64, sent.size_bytes);

    let to = tempfile::tempdir().unwrap();
    let snapshots = open_snapshots(to.path());
    write_snapshot(&snapshots, 1);
    let damaged = |position: usize| {
        let mut damaged = file.clone();
        damaged[position] ^= 1;
        damaged
    };
    for position in [0, 12_345, 199_999, 200_000, 200_008, 200_012, file.len() - 1] {
        let error = receive(&snapshots, &damaged(position), sent.size_bytes).expect_err("a bit was flipped");
        assert!(
            matches!(error, StorageError::DamagedSnapshot { .. }),
            "{position}: {error:?}"
        );
    }
    for length in [0, 100, file.len() - 1] {
        let error = receive(&snapshots, &file[..length], sent.size_bytes).expect_err("the end is missing");
        assert!(
            matches!(error, StorageError::DamagedSnapshot { .. }),
            "{length}: {error:?}"
        );
        let error = receive(&snapshots, &file[..length], length as u64).expect_err("the end is missing");
        assert!(
            matches!(error, StorageError::DamagedSnapshot { .. }),
            "{length}: {error:?}"
        );
    }
    let error = receive(&snapshots, &[&file[..], b"more"].concat(), sent.size_bytes).expect_err("too many bytes");
    assert!(matches!(error, StorageError::InvalidOperation(_)), "{error:?}");
    assert_eq!(file_names(&snapshots).len(), 1);
    assert_eq!(snapshots.latest().unwrap().index, 1);

    let received = receive(&snapshots, &file, sent.size_bytes).unwrap();
    assert_eq!(read_snapshot(&received).unwrap(), snapshot_body(9));
    drop((snapshots, received));
    assert_eq!(
        read_snapshot(&open_snapshots(to.path()).latest().unwrap()).unwrap(),
        snapshot_body(9)
    );
}

#[test]
fn snapshot_with_same_index_replaces_previous_one() {
    let directory = tempfile::tempdir().unwrap();
    let path = write_snapshot(&open_snapshots(directory.path()), 5).path;
    // Earlier versions used a different file name suffix.
    fs::rename(&path, path.with_file_name("00000000000000000005-term-1.snapshot")).unwrap();
    let snapshots = open_snapshots(directory.path());
    for _ in 0..2 {
        let previous = snapshots.latest().unwrap();
        write_snapshot(&snapshots, 5);
        assert_eq!(file_names(&snapshots), ["00000000000000000005-state.snapshot"]);
        assert_eq!(read_snapshot(&previous).unwrap(), snapshot_body(5));
    }
}
