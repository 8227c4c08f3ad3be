//! Tests the data directory's identity file, locking and error messages.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, symlink},
    path::Path,
};

use roster_raft::storage::{DataDir, LogStore, OpenError, SnapshotStore, StorageError};

use crate::support::*;

fn permission_bits(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn new_directory_is_private() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("a/b/data");
    let data_dir = DataDir::open(&path).unwrap();
    assert_eq!(data_dir.path(), path);
    assert_eq!(permission_bits(&path), 0o700);
    assert!(data_dir.identity().is_none());
    assert!(data_dir.free_bytes().unwrap() > 0);
    data_dir.save_identity(&identity(1)).unwrap();
    assert_eq!(permission_bits(&path.join("identity")), 0o600);
}

#[test]
fn directory_with_other_files_keeps_permissions() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("log-format.partial"), "left by a crash").unwrap();
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755)).unwrap();
    drop(DataDir::open(directory.path()).unwrap());
    assert_eq!(permission_bits(directory.path()), 0o700);

    fs::write(directory.path().join("homework.txt"), "mine").unwrap();
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755)).unwrap();
    drop(DataDir::open(directory.path()).unwrap());
    assert_eq!(permission_bits(directory.path()), 0o755);
}

#[test]
fn identity_cannot_be_changed() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = DataDir::open(directory.path()).unwrap();
    data_dir.save_identity(&identity(1)).unwrap();
    data_dir.save_identity(&identity(1)).unwrap();
    assert!(matches!(
        data_dir.save_identity(&identity(2)),
        Err(StorageError::InvalidOperation(_))
    ));
    drop(data_dir);
    let data_dir = DataDir::open(directory.path()).unwrap();
    assert_eq!(data_dir.identity(), Some(&identity(1)));
}

#[test]
fn only_one_concurrent_identity_save_succeeds() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = DataDir::open(directory.path()).unwrap();
    let results = std::thread::scope(|scope| {
        let data_dir = &data_dir;
        let threads = [1, 2, 3, 4].map(|id| scope.spawn(move || data_dir.save_identity(&identity(id))));
        threads.map(|thread| thread.join().unwrap())
    });
    let rejections = results
        .iter()
        .filter(|result| matches!(result, Err(StorageError::InvalidOperation(_))));
    assert_eq!(rejections.count(), 3, "{results:?}");
    let winner = data_dir.identity().unwrap().clone();
    drop(data_dir);
    assert_eq!(DataDir::open(directory.path()).unwrap().identity(), Some(&winner));
}

#[test]
fn partial_identity_is_ignored_and_corrupt_one_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let partial = directory.path().join("identity.partial");
    fs::write(&partial, "roster identity 1\nclus").unwrap();
    let data_dir = DataDir::open(directory.path()).unwrap();
    assert!(data_dir.identity().is_none());
    assert!(!partial.exists());
    data_dir.save_identity(&identity(1)).unwrap();
    drop(data_dir);

    flip_bit(&directory.path().join("identity"), 30);
    let error = DataDir::open(directory.path()).expect_err("corruption should be detected");
    assert!(matches!(error, OpenError::Corrupt(_)), "{error:?}");
    assert!(error.to_string().contains("identity is corrupt"), "{error}");
}

#[test]
fn directory_stays_locked_until_all_stores_close() {
    let directory = tempfile::tempdir().unwrap();
    let assert_in_use = || {
        let error = DataDir::open(directory.path()).expect_err("the directory should be locked");
        assert!(matches!(error, OpenError::InUse { .. }), "{error:?}");
        let message = error.to_string();
        assert!(
            message.contains(&format!("process {}", std::process::id())),
            "{message}"
        );
        assert!(message.contains(directory.path().to_str().unwrap()), "{message}");
    };
    let data_dir = DataDir::open(directory.path()).unwrap();
    assert_in_use();
    let log = LogStore::open(&data_dir, |error| panic!("{error}")).unwrap();
    let snapshots = SnapshotStore::open(&data_dir).unwrap();
    drop(data_dir);
    assert_in_use();
    log.flush_and_close().unwrap();
    drop(log);
    assert_in_use();
    drop(snapshots);
    DataDir::open(directory.path()).unwrap();
}

#[test]
fn other_process_cannot_open_locked_directory() {
    let directory = tempfile::tempdir().unwrap();
    let _data_dir = DataDir::open(directory.path()).unwrap();
    let output = run_child("open", directory.path(), r#"exec "$@""#);
    assert!(
        output.contains(&format!("is in use by process {}", std::process::id())),
        "{output}"
    );
    assert!(output.contains("stop that process"), "{output}");
}

#[test]
fn opening_log_twice_fails() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = DataDir::open(directory.path()).unwrap();
    let _log = LogStore::open(&data_dir, |error| panic!("{error}")).unwrap();
    let second = LogStore::open(&data_dir, |error| panic!("{error}"));
    let error = second.expect_err("the log is in use");
    assert!(matches!(error, OpenError::InUse { .. }), "{error:?}");
}

#[test]
fn path_that_is_not_a_directory_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("file");
    fs::write(&file, "").unwrap();
    let dangling = directory.path().join("dangling");
    symlink("/nowhere", &dangling).unwrap();
    for path in [&file, &file.join("below")] {
        let error = DataDir::open(path).expect_err("a file should be rejected");
        assert!(matches!(error, OpenError::NotADirectory { .. }), "{error:?}");
        assert!(error.to_string().contains(path.to_str().unwrap()), "{error}");
    }
    let error = DataDir::open(&dangling).expect_err("the link is dangling");
    assert!(error.to_string().contains("dangling"), "{error}");
}

#[test]
fn directory_without_permission_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let read_only = directory.path().join("closed");
    fs::create_dir(&read_only).unwrap();
    fs::set_permissions(&read_only, fs::Permissions::from_mode(0o500)).unwrap();
    let output = if !is_root() {
        let error = DataDir::open(&read_only).expect_err("a read-only directory should be rejected");
        error.to_string()
    } else if is_installed("setpriv") {
        // Root bypasses permission checks, so run a readable copy of the binary as an unprivileged user.
        let program = directory.path().join("program");
        fs::copy(std::env::current_exe().unwrap(), &program).unwrap();
        fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755)).unwrap();
        fs::set_permissions(&read_only, fs::Permissions::from_mode(0o555)).unwrap();
        let wrapper = format!(
            r#"cd /; shift; exec setpriv --reuid=65534 --regid=65534 --clear-groups {} "$@""#,
            program.display()
        );
        run_child("open", &read_only, &wrapper)
    } else {
        println!("skipped 1: setpriv isn't installed");
        return;
    };
    assert!(output.contains("permission denied; grant access"), "{output}");
    assert!(
        output.contains("closed") && output.contains("choose another data directory"),
        "{output}"
    );
}

#[test]
fn read_only_file_system_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let wrapper = r#"unshare -m sh -c 'mount -t tmpfs -o ro none "$STORAGE_TEST_DIRECTORY" && echo mounted && exec "$@"' sh "$@""#;
    let output = run_child("open", directory.path(), wrapper);
    if !output.contains("mounted") {
        println!("skipped 1: cannot mount a file system in this environment");
        return;
    }
    assert!(
        output.contains("is on a read-only file system: remount it read-write"),
        "{output}"
    );
}
