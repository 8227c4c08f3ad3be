//! Tests disk failures. The store stops at the first error, without retrying or acknowledging any further writes. All
//! previously acknowledged writes must survive.

use std::{
    io::{BufRead, BufReader, Read, Write},
    path::Path,
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
    time::Duration,
};

use bytes::Bytes;
use roster_raft::storage::{
    DataDir, LogStorage as _, LogStore, Marker, RawEntry, SnapshotStore, StorageError, verify_no_gap,
};

use crate::support::*;

const LARGE_ENTRY_BYTES: usize = 16 << 10;

fn large_entry(index: u64) -> RawEntry {
    incompressible_entry(index, LARGE_ENTRY_BYTES)
}

/// The entry point for child processes spawned by other tests.
#[test]
#[ignore = "other tests run it as a separate process"]
fn child() {
    let Some((role, directory)) = child_role() else { return };
    match role.as_str() {
        "open" => match DataDir::open(&directory) {
            Ok(_) => print_line("opened"),
            Err(error) => print_line(&error.to_string()),
        },
        "write until it fails" => write_until_failure(&directory),
        "lose power" => simulate_power_loss(&directory),
        "fill the disk" => fill_disk(&directory),
        "close while the disk is full" => close_while_disk_is_full(&directory),
        "write until killed" => write_until_killed(&directory),
        "fail with queued writes" => fail_with_queued_writes(&directory),
        "receive a snapshot" => receive_snapshot(&directory),
        other => panic!("unknown role {other:?}"),
    }
}

fn print_line(text: &str) {
    writeln!(std::io::stdout(), "{text}").unwrap();
}

/// Appends entries until a write fails, then checks that the store rejects all further operations.
fn write_until_failure(directory: &Path) {
    let data_dir = DataDir::open(directory).unwrap();
    let fatal = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&fatal);
    let log = LogStore::open(&data_dir, move |error| {
        counter.fetch_add(1, Ordering::SeqCst);
        print_line(&format!("fatal: {error}"));
    })
    .unwrap();
    let first_failed = (0..10_000).find(|&index| append(&log, vec![large_entry(index)]).is_err());
    let first_failed = first_failed.expect("the disk fails eventually");
    print_line(&format!("confirmed {first_failed}."));

    let syncs = log.stats().syncs;
    for attempt in 0..3 {
        assert!(matches!(
            append(&log, vec![large_entry(first_failed + attempt)]),
            Err(StorageError::Stopped(_))
        ));
        assert!(matches!(
            set_marker(&log, Marker::Vote, b"late"),
            Err(StorageError::Stopped(_))
        ));
    }
    assert!(matches!(log.read(0..1, 1), Err(StorageError::Stopped(_))));
    assert!(matches!(log.truncate_from(0), Err(StorageError::Stopped(_))));
    assert!(matches!(
        log.purge_through(0, Bytes::new()),
        Err(StorageError::Stopped(_))
    ));
    assert!(log.flush_and_close().is_err());
    assert_eq!(log.stats().syncs, syncs);
    assert_eq!(fatal.load(Ordering::SeqCst), 1);
    print_line("stopped permanently");
}

/// Appends, truncates, votes and purges until killed, printing the number of acknowledged entries as it goes.
fn write_until_killed(directory: &Path) {
    let log = open_with(directory, SMALL_LIMITS);
    let mut next = log.bounds().1.map_or(0, |last| last + 1);
    loop {
        append(&log, test_entries(next..next + 20, 1)).unwrap();
        log.truncate_from(next + 15).unwrap();
        next += 15;
        set_marker(&log, Marker::Vote, b"a vote").unwrap();
        if next > 3_000 {
            log.purge_through(next - 3_000, Bytes::from((next - 3_000).to_string()))
                .unwrap();
        }
        print_line(&format!("confirmed {next}."));
    }
}

#[test]
fn acknowledged_entries_survive_sigkill() {
    let directory = tempfile::tempdir().unwrap();
    for round in 0..15 {
        let mut command = child_command("write until killed", directory.path(), r#"exec "$@""#);
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap())
            .lines()
            .map(|line| line.unwrap());
        let mut counts = lines.filter_map(|line| {
            Some(
                line.strip_prefix("confirmed ")?
                    .trim_end_matches('.')
                    .parse::<u64>()
                    .unwrap(),
            )
        });
        let mut confirmed = counts
            .by_ref()
            .take(20 + round * 17)
            .last()
            .expect("the child should confirm writes");
        child.kill().unwrap();
        confirmed = counts.last().unwrap_or(confirmed);
        child.wait().unwrap();

        let log = open_with(directory.path(), SMALL_LIMITS);
        let (first, last) = log.bounds();
        let (first, last) = (first.unwrap(), last.unwrap());
        assert!(
            last + 1 >= confirmed,
            "round {round}: {confirmed} entries were confirmed, but the last one is {last}"
        );
        assert_eq!(read_all(&log), test_entries(first..last + 1, 1), "round {round}");
        assert_eq!(log.marker(Marker::Vote), Some(Bytes::from_static(b"a vote")));
        let purged = log.purged_through().map(|purged| Bytes::from(purged.to_string()));
        assert_eq!(log.marker(Marker::Purged), purged, "round {round}");
    }
}

/// Checks the output of `write_until_failure` and verifies that all acknowledged entries survived.
fn assert_stopped_without_data_loss(output: &str, cause: &str, directory: &Path) {
    assert!(output.contains("stopped permanently"), "{output}");
    assert!(
        output.contains("fatal: cannot write to") && output.contains(cause),
        "{output}"
    );
    let (_, confirmed) = output
        .split_once("confirmed ")
        .expect("the output has the number of entries");
    let confirmed: u64 = confirmed.split_once('.').unwrap().0.parse().unwrap();
    assert!(confirmed > 0, "{output}");
    let stored = read_all(&open(directory));
    assert!(
        stored.len() as u64 >= confirmed,
        "only {} of {confirmed} confirmed entries exist",
        stored.len()
    );
    assert!((0..).zip(&stored).all(|(index, stored)| *stored == large_entry(index)));
}

fn run_write_failure_test(wrapper: &str, cause: &str) {
    let directory = tempfile::tempdir().unwrap();
    let output = run_child("write until it fails", directory.path(), wrapper);
    assert_stopped_without_data_loss(&output, cause, directory.path());
}

#[test]
fn failed_write_stops_store_permanently() {
    // Ignore SIGXFSZ, so that exceeding the file size limit fails the write instead of killing the process.
    run_write_failure_test(r#"trap '' XFSZ; ulimit -f 2048; exec "$@""#, "File too large");
}

#[test]
fn failed_sync_stops_store_permanently() {
    if !is_installed("strace") {
        println!("skipped 1: strace isn't installed");
        return;
    }
    let wrapper = r#"exec strace -f -qq -o /dev/null -e trace=fdatasync -e inject=fdatasync:error=EIO:when=30+ "$@""#;
    run_write_failure_test(wrapper, "Input/output error");
}

/// Fills the disk twice with a large file. The first time, the log releases its reserved space and keeps accepting
/// writes. The second time, writes block until space is freed.
fn fill_disk(directory: &Path) {
    let data = directory.join("data");
    let data_dir = DataDir::open(&data).unwrap();
    let log = LogStore::open(&data_dir, |error| print_line(&format!("fatal: {error}"))).unwrap();
    for (disk_size, reserved_bytes) in [("9g", 0), ("200m", 32 << 20)] {
        let options = format!("remount,size={disk_size}");
        let mut mount = std::process::Command::new("mount");
        assert!(mount.args(["-o", &options]).arg(directory).status().unwrap().success());
        data_dir.allocate_reserve().unwrap();
        assert_eq!(data_dir.reserved_bytes(), reserved_bytes, "on a disk of {disk_size}");
    }
    append(&log, vec![large_entry(0)]).unwrap();

    let ballast = directory.join("ballast");
    let fill = || {
        let mut file = std::fs::File::options()
            .append(true)
            .create(true)
            .open(&ballast)
            .unwrap();
        while file.write_all(&[1; 4 << 10]).is_ok() {}
    };
    fill();
    for index in 1..500 {
        append(&log, vec![large_entry(index)]).unwrap();
    }
    assert_eq!(data_dir.reserved_bytes(), 0);

    fill();
    let (confirmed, results) = mpsc::channel();
    let (mut next, mut unconfirmed) = (500, 0);
    while !log.stats().is_disk_full {
        let confirmed = confirmed.clone();
        let done = move |result| confirmed.send(result).unwrap();
        log.append(vec![large_entry(next)], Box::new(done));
        next += 1;
        assert!(next < 5_000, "the disk never fills up");
        match results.recv_timeout(Duration::from_millis(100)) {
            Ok(result) => result.unwrap(),
            Err(_) => unconfirmed += 1,
        }
    }
    assert_eq!(log.read(0..1, usize::MAX).unwrap(), [large_entry(0)]);
    assert_eq!(log.stats().oldest_write_age, Duration::ZERO);
    std::fs::remove_file(&ballast).unwrap();
    for _ in 0..unconfirmed {
        results.recv_timeout(TIMEOUT).unwrap().unwrap();
    }
    assert!(!log.stats().is_disk_full);

    log.flush_and_close().unwrap();
    drop((log, data_dir));
    let stored = read_all(&open(&data));
    assert_eq!(stored.len() as u64, next);
    assert!((0..).zip(&stored).all(|(index, stored)| *stored == large_entry(index)));
    print_line("survived");
}

#[test]
fn full_disk_makes_the_log_wait_for_space() {
    let directory = tempfile::tempdir().unwrap();
    let wrapper = r#"unshare -m sh -c 'mount -t tmpfs -o size=200m none "$STORAGE_TEST_DIRECTORY" && echo mounted && "$@"' sh "$@""#;
    let output = run_child("fill the disk", directory.path(), wrapper);
    if !output.contains("mounted") {
        println!("skipped 1: cannot mount a file system in this environment");
        return;
    }
    assert!(output.contains("survived") && !output.contains("fatal"), "{output}");
}

fn close_while_disk_is_full(directory: &Path) {
    let log = LogStore::open(&DataDir::open(directory).unwrap(), |_full| {}).unwrap();
    let mut index = 0;
    wait_until("the log waits for space", || {
        log.append(vec![large_entry(index)], Box::new(|_result| {}));
        index += 1;
        log.stats().is_disk_full
    });
    assert!(log.flush_and_close().unwrap_err().is_disk_full());
    print_line("closed");
}

/// Injects ENOSPC while the file system still reports free space, as happens when a disk quota is exceeded.
#[test]
fn log_can_be_closed_while_disk_is_full() {
    if !is_installed("strace") {
        println!("skipped 1: strace isn't installed");
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let wrapper = r#"exec timeout 60 strace -f -qq -o /dev/null -e trace=fdatasync -e inject=fdatasync:error=ENOSPC:when=30+ "$@""#;
    let output = run_child("close while the disk is full", directory.path(), wrapper);
    assert!(output.contains("closed"), "{output}");
}

fn receive_snapshot(directory: &Path) {
    let snapshots = SnapshotStore::open(&DataDir::open(directory).unwrap()).unwrap();
    let source = snapshots.latest().unwrap();
    let mut receiver = snapshots.receive(2, source.size_bytes).unwrap();
    std::io::copy(&mut source.file_reader(), &mut receiver).unwrap();
    receiver.commit().unwrap();
}

#[test]
fn rename_of_received_snapshot_waits_for_space() {
    if !is_installed("strace") {
        println!("skipped 1: strace isn't installed");
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let snapshots = || SnapshotStore::open(&DataDir::open(directory.path()).unwrap()).unwrap();
    snapshots().create(1).unwrap().commit().unwrap();
    let wrapper = r#"exec strace -f -qq -e trace=/^rename -e inject=/^rename:error=ENOSPC:when=1..2 "$@""#;
    let output = run_child("receive a snapshot", directory.path(), wrapper);
    assert!(output.contains("ENOSPC"), "{output}");
    assert_eq!(snapshots().latest().unwrap().index, 2, "{output}");
}

#[test]
fn write_error_fails_all_queued_writes() {
    let directory = tempfile::tempdir().unwrap();
    let wrapper = r#"trap '' XFSZ; ulimit -f 2048; exec "$@""#;
    let output = run_child("fail with queued writes", directory.path(), wrapper);
    assert!(output.contains("all writes failed"), "{output}");
}

fn fail_with_queued_writes(directory: &Path) {
    let (fatal, on_fatal) = fatal_counter();
    let log = LogStore::open(&DataDir::open(directory).unwrap(), on_fatal).unwrap();
    let (release_tx, _finished_rx) = block_writer(&log, 0);
    // This entry fills a whole batch and exceeds the file size limit.
    let bytes = vec![0; 8 << 20].into();
    log.append(vec![RawEntry { index: 1, bytes }], Box::new(drop));
    let (tx, results) = mpsc::channel();
    for index in 2..12 {
        let tx = tx.clone();
        log.append(
            test_entries(index..index + 1, 1),
            Box::new(move |result| tx.send(result).unwrap()),
        );
    }
    release_tx.send(()).unwrap();
    for _ in 0..10 {
        let result = results.recv_timeout(TIMEOUT).unwrap();
        assert!(matches!(result, Err(StorageError::Stopped(_))), "{result:?}");
    }
    assert_eq!(fatal.load(Ordering::SeqCst), 1);
    assert!(log.flush_and_close().is_err());
    print_line("all writes failed");
}

const POWER_LOSS_ROUNDS: u64 = 5;

/// A shell script that mounts a disk image and runs the child process on it. The child saves copies of the image, and
/// the script then extracts the files from each copy.
const DISK_IMAGE_SCRIPT: &str = r#"unshare -m sh -c '
    cd "$STORAGE_TEST_DIRECTORY" && mkdir disk cut || exit 1
    truncate -s 64M disk.img && mkfs.ext4 -q disk.img || exit 1
    device=$(losetup -f --show --direct-io=on disk.img) || exit 1
    trap "umount disk; losetup -d $device" EXIT
    mount -o commit=300 $device disk && echo mounted || exit 1
    "$@"
    for image in cut-*.img; do
        mount -o loop $image cut && cp -a cut kept-${image%.img} && umount cut || exit 1
    done' sh "$@""#;

/// Simulates power loss by copying the disk image after each round of writes. The copy holds only fsynced data.
fn simulate_power_loss(directory: &Path) {
    let data_dir = DataDir::open(&directory.join("disk/data")).unwrap();
    let log = LogStore::open(&data_dir, |error| panic!("{error}")).unwrap();
    let snapshots = SnapshotStore::open(&data_dir).unwrap();
    data_dir.save_identity(&identity(1)).unwrap();
    for round in 0..POWER_LOSS_ROUNDS {
        append(&log, test_entries(round * 10..round * 10 + 10, 1)).unwrap();
        let mut writer = snapshots.create(round).unwrap();
        writer.write_all(&[7; 100_000]).unwrap();
        writer.commit().unwrap();
        if round > 2 {
            log.purge_through(round, Bytes::from(round.to_string())).unwrap();
        }
        set_marker(&log, Marker::Vote, b"a vote").unwrap();
        // These writes are still unsynced when the power fails.
        std::fs::write(directory.join(format!("disk/unsynced-{round}")), "not synced").unwrap();
        log.set_marker(Marker::Committed, Bytes::from_static(b"a hint"), None);
        let image = directory.join(format!("cut-{round}.img"));
        let status = Command::new("cp")
            .arg("--sparse=always")
            .arg(directory.join("disk.img"))
            .arg(image)
            .status();
        assert!(status.unwrap().success());
    }
    print_line("lost power");
}

#[test]
fn acknowledged_data_survives_power_loss() {
    let directory = tempfile::tempdir().unwrap();
    let output = run_child("lose power", directory.path(), DISK_IMAGE_SCRIPT);
    if !output.contains("mounted") {
        println!("skipped 1: cannot mount a file system in this environment");
        return;
    }
    assert!(output.contains("lost power"), "{output}");
    for round in 0..POWER_LOSS_ROUNDS {
        let disk = directory.path().join(format!("kept-cut-{round}"));
        assert!(
            !disk.join(format!("unsynced-{round}")).exists(),
            "the image contains data that was never synced"
        );
        let data_dir = DataDir::open(&disk.join("data")).unwrap();
        assert_eq!(data_dir.identity(), Some(&identity(1)));
        let log = LogStore::open(&data_dir, |error| panic!("{error}")).unwrap();
        let snapshots = SnapshotStore::open(&data_dir).unwrap();
        assert_eq!(log.marker(Marker::Vote), Some(Bytes::from_static(b"a vote")));
        let first = if round > 2 { round + 1 } else { 0 };
        assert_eq!(read_all(&log), test_entries(first..round * 10 + 10, 1));
        let snapshot = snapshots.latest().unwrap();
        assert_eq!(snapshot.index, round);
        let mut body = Vec::new();
        snapshot.body_reader().read_to_end(&mut body).unwrap();
        assert_eq!(body, [7; 100_000]);
        verify_no_gap(&log, &snapshots).unwrap();
    }
}

#[test]
fn failed_snapshot_keeps_previous_one() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = DataDir::open(directory.path()).unwrap();
    let snapshots = SnapshotStore::open(&data_dir).unwrap();
    let mut writer = snapshots.create(1).unwrap();
    writer.write_all(b"the first").unwrap();
    let first = writer.commit().unwrap();
    let mut writer = snapshots.create(2).unwrap();
    writer.write_all(b"the second").unwrap();
    // Move the directory away, so that the rename in `commit` fails.
    let moved_path = directory.path().join("away");
    std::fs::rename(snapshots.directory(), &moved_path).unwrap();
    let error = writer.commit().expect_err("the directory is missing");
    assert!(
        matches!(error, StorageError::Failed { action: "rename", .. }),
        "{error:?}"
    );
    std::fs::rename(&moved_path, snapshots.directory()).unwrap();
    assert_eq!(snapshots.latest().unwrap().path, first.path);
    drop((snapshots, data_dir));
    let data_dir = DataDir::open(directory.path()).unwrap();
    let snapshots = SnapshotStore::open(&data_dir).unwrap();
    assert_eq!(snapshots.latest().unwrap().index, 1);
    assert!(non_empty_files(snapshots.directory(), "partial").is_empty());
}
