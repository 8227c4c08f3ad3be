//! Corrupts a node's files: simulates a torn write in the write-ahead log, and flips a byte in each kind of file.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use super::{PAUSE, copy, kill, leader_and_followers, print_detail, restore, start_and_wait};
use crate::processes::{
    fault_kind::ChangedLink,
    findings::HARNESS,
    network::{End, Flow, Mode},
    test_run::TestRun,
};

/// RocksDB's write-ahead log consists of 32 KiB blocks. Each record's header holds a checksum (4 bytes), a length
/// (2 bytes) and a type (1 byte).
const BLOCK_BYTES: u64 = 32 << 10;
const HEADER_BYTES: u64 = 7;
/// The timeout for the node to take a snapshot. The scenario configures frequent snapshots.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// The expected reaction to a flipped byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequiredEffect {
    /// The node refuses to start, and names the damaged file.
    Refuse,
    /// The node doesn't depend on the file, so it may either start or refuse to.
    Any,
}

/// All kinds of files in a data directory. A run must flip a byte in at least one file of each kind.
const KINDS: [&str; 9] = [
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

/// A file to damage, relative to the data directory.
struct DamagedFile {
    kind: &'static str,
    file: PathBuf,
    expected: RequiredEffect,
}

/// Checks that a node recovers from a torn write-ahead log, and refuses to start if a critical file is corrupt.
pub(crate) async fn torn_and_flipped(test: &mut TestRun) -> io::Result<()> {
    let (_, node, _) = leader_and_followers(test).await;
    let data = test.cluster.servers[node].disk.data();

    let fault = kill(test, "damage_torn", &[node]).await;
    let log = newest_log(&data)?;
    tear(&log)?;
    restore(test, &[node], fault).await?;
    print_detail(&format!("{}: the node recovered from a torn log", log.display()));
    test.wait(PAUSE).await;

    let mut flipped = BTreeSet::new();
    // Cover both layouts: a kill leaves data in the write-ahead log, while a clean stop flushes it to SST files.
    for killed in [true, false] {
        if !killed {
            wait_snapshot(test, &data).await;
        }
        let from = test.recorder.now();
        let fault = if killed {
            kill(test, "damage_flipped", &[node]).await
        } else {
            test.cluster.stop(node);
            test.fault("damage_flipped", &[node], false, from, "damage_flipped".to_owned())
        };
        // Starting a node changes its files, so each file is damaged in a fresh copy.
        let backup = data.with_extension("kept");
        fs::rename(&data, &backup)?;
        // Isolate the node, or it could acknowledge entries that are lost when the backup is restored.
        let isolation = test.change_links(cut_off(test, node));
        for DamagedFile { kind, file, expected } in files(&backup)? {
            copy(&backup, &data)?;
            let file = data.join(file);
            let offset = fs::metadata(&file)?.len() / 2;
            flip(&file, offset)?;
            flipped.insert(kind);
            let exit_output = start_and_wait(test, node, &data).await?;
            check(test, node, (&file, offset), expected, exit_output.as_deref());
            test.cluster.kill(&[node]);
            fs::remove_dir_all(&data)?;
        }
        fs::rename(&backup, &data)?;
        test.restore_links(isolation);
        restore(test, &[node], fault).await?;
        test.wait(PAUSE).await;
    }
    let untested: Vec<_> = KINDS.into_iter().filter(|kind| !flipped.contains(kind)).collect();
    if !untested.is_empty() {
        let description = format!("found no file to corrupt for these file types: {}", untested.join(", "));
        test.findings.violation(HARNESS, description);
    }
    Ok(())
}

/// Waits for a snapshot file to appear. On timeout, the scenario later reports that no snapshot was corrupted.
async fn wait_snapshot(test: &mut TestRun, data: &Path) {
    let deadline = Instant::now() + SNAPSHOT_TIMEOUT;
    while newest_snapshot(data).is_none() && Instant::now() < deadline {
        test.wait(PAUSE / 4).await;
    }
}

/// Returns the changes that cut all links between a node and the others.
fn cut_off(test: &TestRun, node: usize) -> Vec<ChangedLink> {
    let cut = Flow {
        mode: Mode::Cut,
        ..Flow::default()
    };
    let others = test.cluster.all().into_iter().filter(|other| *other != node);
    let links = others.flat_map(|other| [(End::Node(node), End::Node(other)), (End::Node(other), End::Node(node))]);
    links.map(|link| (link, cut.clone())).collect()
}

fn check(
    test: &mut TestRun,
    node: usize,
    (file, offset): (&Path, u64),
    expected: RequiredEffect,
    exit_output: Option<&str>,
) {
    let name = file
        .file_name()
        .map(|name| name.to_string_lossy().into_owned())
        .unwrap_or_default();
    match (expected, exit_output) {
        (RequiredEffect::Refuse, None) => {
            let server = &test.cluster.servers[node];
            let description = format!(
                "{} started although byte {offset} was flipped in {}",
                server.name,
                file.display()
            );
            test.findings.violation("corruption-is-detected", description);
        }
        (_, Some(output)) => {
            let last = output
                .lines()
                .rev()
                .find(|line| !line.trim().is_empty())
                .unwrap_or_default();
            // RocksDB names some files only by their number.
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
                    "the node refuses to start after a byte was flipped in {}, but doesn't name the file: {last}",
                    file.display()
                );
                test.findings.violation("corrupt-file-is-named", description);
            }
            print_detail(&format!("{name}, byte {offset} flipped: {last}"));
        }
        (RequiredEffect::Any, None) => print_detail(&format!("{name}, byte {offset} flipped: the node starts")),
    }
}

/// Returns one file of each kind that exists and isn't empty.
fn files(data: &Path) -> io::Result<Vec<DamagedFile>> {
    let mut found = vec![
        ("identity", data.join("identity"), RequiredEffect::Refuse),
        ("log-format", data.join("log-format"), RequiredEffect::Refuse),
        ("write-ahead log", newest_log(data)?, RequiredEffect::Refuse),
    ];
    for entry in fs::read_dir(data.join("log"))? {
        let path = entry?.path();
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned());
        let (kind, expected) = match name.unwrap_or_default().as_str() {
            "CURRENT" => ("CURRENT", RequiredEffect::Refuse),
            name if name.starts_with("MANIFEST") => ("MANIFEST", RequiredEffect::Refuse),
            name if name.ends_with(".sst") => ("sst", RequiredEffect::Refuse),
            name if name.starts_with("OPTIONS") => ("OPTIONS", RequiredEffect::Any),
            "IDENTITY" => ("IDENTITY", RequiredEffect::Any),
            _ => continue,
        };
        found.push((kind, path, expected));
    }
    found.extend(newest_snapshot(data).map(|newest| ("snapshot", newest, RequiredEffect::Refuse)));
    let mut victims: Vec<DamagedFile> = Vec::new();
    for (kind, path, expected) in found {
        let empty = fs::metadata(&path)?.len() == 0;
        if empty || victims.iter().any(|victim| victim.kind == kind) {
            continue;
        }
        let file = path.strip_prefix(data).map_err(io::Error::other)?.to_owned();
        victims.push(DamagedFile { kind, file, expected });
    }
    Ok(victims)
}

/// Returns the newest complete snapshot.
fn newest_snapshot(data: &Path) -> Option<PathBuf> {
    let all = fs::read_dir(data.join("snapshots")).ok()?.flatten();
    all.map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "snapshot"))
        .max()
}

/// Returns the newest write-ahead log.
fn newest_log(data: &Path) -> io::Result<PathBuf> {
    let mut logs: Vec<PathBuf> = fs::read_dir(data.join("log"))?
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .collect();
    logs.sort();
    logs.pop()
        .ok_or_else(|| io::Error::other(format!("no write-ahead log in {}", data.display())))
}

fn flip(path: &Path, offset: u64) -> io::Result<()> {
    let mut file = fs::OpenOptions::new().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.seek(SeekFrom::Start(offset))?;
    file.read_exact(&mut byte)?;
    file.seek(SeekFrom::Start(offset))?;
    file.write_all(&[byte[0] ^ 0xff])?;
    file.sync_all()
}

/// Appends a partial WAL record, as a crash during a write would.
fn tear(log: &Path) -> io::Result<()> {
    let block_remaining = BLOCK_BYTES - fs::metadata(log)?.len() % BLOCK_BYTES;
    let mut torn = Vec::new();
    if block_remaining < HEADER_BYTES {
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
