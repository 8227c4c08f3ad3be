//! Corrupts a node's files: simulates a torn write in the write-ahead log, and flips a byte in each kind of file.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use super::{
    FAULT_INTERVAL, copy_dir, kill_nodes, leader_and_followers, print_detail, restart_nodes, start_and_wait_for_exit,
};
use crate::processes::{
    fault_kind::LinkChange,
    network::{Flow, LinkEnd, Mode},
    results::HARNESS_FAILURE,
    test_run::TestRun,
};

/// RocksDB's write-ahead log consists of 32 KiB blocks. Each record's header holds a checksum (4 bytes), a length
/// (2 bytes) and a type (1 byte).
const WAL_BLOCK_BYTES: u64 = 32 << 10;
const WAL_HEADER_BYTES: u64 = 7;
/// The timeout for the node to take a snapshot. The scenario configures frequent snapshots.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// The expected behaviour of a node that starts with a corrupt file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExpectedStartup {
    /// The node must refuse to start, and its error must name the corrupt file.
    MustFail,
    /// The node doesn't depend on the file, so it may either start or refuse to.
    MayFail,
}

/// The types of files in a data directory. The scenario must corrupt at least one file of each type.
const FILE_TYPES: [&str; 9] = [
    "identity",
    "log-format",
    "write-ahead log",
    "CURRENT",
    "MANIFEST",
    "sst",
    "OPTIONS",
    "IDENTITY",
    "snapshot",
];

/// A file to corrupt. The path is relative to the data directory.
struct CorruptionTarget {
    kind: &'static str,
    file: PathBuf,
    expected: ExpectedStartup,
}

/// Checks that a node recovers from a torn write-ahead log, and refuses to start if a critical file is corrupt.
pub(crate) async fn corrupt_files(test: &mut TestRun) -> io::Result<()> {
    let (_, node, _) = leader_and_followers(test).await;
    let data = test.cluster.servers[node].disk.data_dir();

    let fault = kill_nodes(test, "damage_torn", &[node]).await;
    let log = newest_wal(&data)?;
    append_torn_record(&log)?;
    restart_nodes(test, &[node], fault).await?;
    print_detail(&format!("{}: the node recovered from a torn log", log.display()));
    test.wait(FAULT_INTERVAL).await;

    let mut flipped = BTreeSet::new();
    // Test after both a kill and a clean stop: a kill leaves the data in the write-ahead log, while a clean stop
    // flushes it to SST files.
    for killed in [true, false] {
        if !killed {
            wait_for_snapshot(test, &data).await;
        }
        let from = test.recorder.now();
        let fault = if killed {
            kill_nodes(test, "damage_flipped", &[node]).await
        } else {
            test.cluster.stop(node);
            test.begin_fault("damage_flipped", &[node], false, from, "damage_flipped".to_owned())
        };
        // Starting a node changes its files, so each file is damaged in a fresh copy.
        let backup = data.with_extension("kept");
        fs::rename(&data, &backup)?;
        // Isolate the node so that it can't acknowledge new entries, which would be lost when the backup is restored.
        let isolation = test.change_links(link_changes_to_isolate(test, node));
        for CorruptionTarget { kind, file, expected } in corruption_targets(&backup)? {
            copy_dir(&backup, &data)?;
            let file = data.join(file);
            let offset = fs::metadata(&file)?.len() / 2;
            flip_byte(&file, offset)?;
            flipped.insert(kind);
            let exit_output = start_and_wait_for_exit(test, node, &data).await?;
            check_startup_result(test, node, (&file, offset), expected, exit_output.as_deref());
            test.cluster.kill(&[node]);
            fs::remove_dir_all(&data)?;
        }
        fs::rename(&backup, &data)?;
        test.restore_links(isolation);
        restart_nodes(test, &[node], fault).await?;
        test.wait(FAULT_INTERVAL).await;
    }
    let untested: Vec<_> = FILE_TYPES.into_iter().filter(|kind| !flipped.contains(kind)).collect();
    if !untested.is_empty() {
        let description = format!("found no file to corrupt for these file types: {}", untested.join(", "));
        test.results.add_violation(HARNESS_FAILURE, description);
    }
    Ok(())
}

/// Waits for the node to write a snapshot file. A timeout isn't an error here, because the caller reports any file type
/// that it couldn't corrupt.
async fn wait_for_snapshot(test: &mut TestRun, data: &Path) {
    let deadline = Instant::now() + SNAPSHOT_TIMEOUT;
    while newest_snapshot(data).is_none() && Instant::now() < deadline {
        test.wait(FAULT_INTERVAL / 4).await;
    }
}

/// Returns the changes that cut all links between a node and the others.
fn link_changes_to_isolate(test: &TestRun, node: usize) -> Vec<LinkChange> {
    let cut = Flow {
        mode: Mode::Cut,
        ..Flow::default()
    };
    let others = test.cluster.all_nodes().into_iter().filter(|other| *other != node);
    let links = others.flat_map(|other| {
        [
            (LinkEnd::Node(node), LinkEnd::Node(other)),
            (LinkEnd::Node(other), LinkEnd::Node(node)),
        ]
    });
    links.map(|link| (link, cut.clone())).collect()
}

fn check_startup_result(
    test: &mut TestRun,
    node: usize,
    (file, offset): (&Path, u64),
    expected: ExpectedStartup,
    exit_output: Option<&str>,
) {
    let name = file
        .file_name()
        .map(|name| name.to_string_lossy().into_owned())
        .unwrap_or_default();
    match (expected, exit_output) {
        (ExpectedStartup::MustFail, None) => {
            let server = &test.cluster.servers[node];
            let description = format!(
                "{} started although byte {offset} was flipped in {}",
                server.name,
                file.display()
            );
            test.results.add_violation("corruption-is-detected", description);
        }
        (_, Some(output)) => {
            let last = output
                .lines()
                .rev()
                .find(|line| !line.trim().is_empty())
                .unwrap_or_default();
            // RocksDB's errors refer to some files by their number only, without the extension.
            let stem = file
                .file_stem()
                .map(|stem| stem.to_string_lossy().into_owned())
                .unwrap_or_default();
            let names_file = output.contains(&name)
                || output.contains(&stem)
                || output.contains("log: ")
                || output.contains("/log ");
            if !names_file {
                let description = format!(
                    "the node's startup error does not name the corrupt file {}: {last}",
                    file.display()
                );
                test.results.add_violation("corrupt-file-is-named", description);
            }
            print_detail(&format!("{name}, byte {offset} flipped: {last}"));
        }
        (ExpectedStartup::MayFail, None) => {
            print_detail(&format!("{name}, byte {offset} flipped: the node started normally"));
        }
    }
}

/// Returns one non-empty file of each type in the data directory.
fn corruption_targets(data: &Path) -> io::Result<Vec<CorruptionTarget>> {
    let mut found = vec![
        ("identity", data.join("identity"), ExpectedStartup::MustFail),
        ("log-format", data.join("log-format"), ExpectedStartup::MustFail),
        ("write-ahead log", newest_wal(data)?, ExpectedStartup::MustFail),
    ];
    for entry in fs::read_dir(data.join("log"))? {
        let path = entry?.path();
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned());
        let (kind, expected) = match name.unwrap_or_default().as_str() {
            "CURRENT" => ("CURRENT", ExpectedStartup::MustFail),
            name if name.starts_with("MANIFEST") => ("MANIFEST", ExpectedStartup::MustFail),
            name if name.ends_with(".sst") => ("sst", ExpectedStartup::MustFail),
            name if name.starts_with("OPTIONS") => ("OPTIONS", ExpectedStartup::MayFail),
            "IDENTITY" => ("IDENTITY", ExpectedStartup::MayFail),
            _ => continue,
        };
        found.push((kind, path, expected));
    }
    found.extend(newest_snapshot(data).map(|newest| ("snapshot", newest, ExpectedStartup::MustFail)));
    let mut targets: Vec<CorruptionTarget> = Vec::new();
    for (kind, path, expected) in found {
        let empty = fs::metadata(&path)?.len() == 0;
        if empty || targets.iter().any(|target| target.kind == kind) {
            continue;
        }
        let file = path.strip_prefix(data).map_err(io::Error::other)?.to_owned();
        targets.push(CorruptionTarget { kind, file, expected });
    }
    Ok(targets)
}

/// Returns the newest complete snapshot, other than the one with which the cluster started.
fn newest_snapshot(data: &Path) -> Option<PathBuf> {
    let all = fs::read_dir(data.join("snapshots")).ok()?.flatten();
    all.map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "snapshot"))
        .filter(|path| !path.ends_with("00000000000000000000-state.snapshot"))
        .max()
}

/// Returns the newest write-ahead log.
fn newest_wal(data: &Path) -> io::Result<PathBuf> {
    let mut logs: Vec<PathBuf> = fs::read_dir(data.join("log"))?
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .collect();
    logs.sort();
    logs.pop()
        .ok_or_else(|| io::Error::other(format!("no write-ahead log in {}", data.display())))
}

fn flip_byte(path: &Path, offset: u64) -> io::Result<()> {
    let mut file = fs::OpenOptions::new().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.seek(SeekFrom::Start(offset))?;
    file.read_exact(&mut byte)?;
    file.seek(SeekFrom::Start(offset))?;
    file.write_all(&[byte[0] ^ 0xff])?;
    file.sync_all()
}

/// Appends a partial WAL record, as a crash during a write would.
fn append_torn_record(log: &Path) -> io::Result<()> {
    let block_remaining = WAL_BLOCK_BYTES - fs::metadata(log)?.len() % WAL_BLOCK_BYTES;
    let mut torn = Vec::new();
    if block_remaining < WAL_HEADER_BYTES {
        // If a header doesn't fit in the current block, RocksDB pads the block with zeros.
        torn.resize(usize::try_from(block_remaining).unwrap_or_default(), 0);
    }
    torn.extend([0x12, 0x34, 0x56, 0x78]);
    torn.extend(1_000_u16.to_le_bytes());
    torn.push(1);
    torn.extend([b't'; 50]);
    let mut file = fs::OpenOptions::new().append(true).open(log)?;
    file.write_all(&torn)?;
    file.sync_all()
}
