//! Storage test helpers: log entries, blocking writes, simulated crashes and child processes.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
    time::{Duration, Instant, SystemTime},
};

use bytes::Bytes;
use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use roster_core::model::{ClusterId, NodeId, NodeName};
use roster_raft::storage::{
    DataDir, Identity, LogLimits, LogStorage as _, LogStore, Marker, OpenError, RawEntry, StorageError,
};

/// The timeout for all blocking operations.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// The environment variable that tells a child process which scenario to run.
const CHILD_ROLE_ENV: &str = "STORAGE_TEST_ROLE";
/// The environment variable that tells a child process which directory to use.
const CHILD_DIRECTORY_ENV: &str = "STORAGE_TEST_DIRECTORY";

/// Small memory limits that force reads to hit the disk and writes to be flushed to table files.
pub(crate) const SMALL_LIMITS: LogLimits = LogLimits {
    tail_max_bytes: 4 << 10,
    write_buffer_bytes: 64 << 10,
};

/// Returns a log entry whose contents are determined by `index` and `generation`.
pub(crate) fn test_entry(index: u64, generation: u8) -> RawEntry {
    let length = 20 + usize::try_from(index % 90).unwrap();
    let mut bytes = vec![generation; length];
    bytes[..8].copy_from_slice(&index.to_le_bytes());
    RawEntry {
        index,
        bytes: bytes.into(),
    }
}

/// Returns an entry filled with pseudo-random bytes, so that compression can't reduce its size on disk.
pub(crate) fn incompressible_entry(index: u64, length: usize) -> RawEntry {
    let mut bytes = vec![0; length];
    StdRng::seed_from_u64(index).fill_bytes(&mut bytes);
    RawEntry {
        index,
        bytes: bytes.into(),
    }
}

pub(crate) fn test_entries(range: std::ops::Range<u64>, generation: u8) -> Vec<RawEntry> {
    range.map(|index| test_entry(index, generation)).collect()
}

/// Opens a log with the default limits. Any fatal storage error causes a panic.
pub(crate) fn open(path: &Path) -> LogStore {
    open_with(path, LogLimits::default())
}

pub(crate) fn open_with(path: &Path, limits: LogLimits) -> LogStore {
    try_open(path, limits).unwrap()
}

pub(crate) fn try_open(path: &Path, limits: LogLimits) -> Result<LogStore, OpenError> {
    let data_dir = DataDir::open(path)?;
    LogStore::open_with(&data_dir, limits, |error| panic!("storage failed: {error}"))
}

/// Appends entries and waits until they are synced.
pub(crate) fn append(log: &LogStore, entries: Vec<RawEntry>) -> Result<(), StorageError> {
    let (sender, receiver) = mpsc::channel();
    log.append(entries, Box::new(move |result| sender.send(result).unwrap()));
    receiver.recv_timeout(TIMEOUT).unwrap()
}

/// Writes a Raft metadata value, such as the vote, and waits until it is synced.
pub(crate) fn set_marker(log: &LogStore, marker: Marker, bytes: &'static [u8]) -> Result<(), StorageError> {
    let (sender, receiver) = mpsc::channel();
    let done = Box::new(move |result| sender.send(result).unwrap());
    log.set_marker(marker, Bytes::from_static(bytes), Some(done));
    receiver.recv_timeout(TIMEOUT).unwrap()
}

/// Appends one entry and blocks the writer thread in its callback. Returns a sender that unblocks the writer and a
/// receiver that fires when the callback finishes.
pub(crate) fn block_writer(log: &LogStore, index: u64) -> (mpsc::Sender<()>, mpsc::Receiver<()>) {
    let (entered_tx, entered_rx) = mpsc::channel();
    let (release_tx, release_rx) = mpsc::channel();
    let (finished_tx, finished_rx) = mpsc::channel();
    let done = move |result: Result<(), StorageError>| {
        result.unwrap();
        entered_tx.send(()).unwrap();
        release_rx.recv().unwrap();
        finished_tx.send(()).unwrap();
    };
    log.append(test_entries(index..index + 1, 1), Box::new(done));
    entered_rx.recv_timeout(TIMEOUT).unwrap();
    (release_tx, finished_rx)
}

pub(crate) fn read_all(log: &LogStore) -> Vec<RawEntry> {
    log.read(0..u64::MAX, usize::MAX).unwrap()
}

/// Polls until a condition holds.
pub(crate) fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let started_at = Instant::now();
    while !condition() {
        assert!(started_at.elapsed() < TIMEOUT, "timed out waiting until {description}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Copies the directory as a `kill -9` would leave it. Retries if RocksDB's background threads modify a file during the
/// copy.
pub(crate) fn copy_as_if_crashed(path: &Path) -> tempfile::TempDir {
    let started_at = Instant::now();
    loop {
        let copy = tempfile::tempdir().unwrap();
        let before = file_states(path);
        copy_tree(path, copy.path());
        if before == file_states(path) {
            return copy;
        }
        assert!(started_at.elapsed() < TIMEOUT, "{} keeps changing", path.display());
    }
}

/// Returns the path, size and modification time of all files below a directory.
fn file_states(path: &Path) -> Vec<(PathBuf, u64, SystemTime)> {
    let mut file_states = Vec::new();
    let mut directories = vec![path.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            match fs::metadata(&path) {
                Ok(metadata) if metadata.is_dir() => directories.push(path),
                Ok(metadata) => file_states.push((path, metadata.len(), metadata.modified().unwrap())),
                Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{error}"),
            }
        }
    }
    file_states.sort();
    file_states
}

fn copy_tree(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            fs::create_dir_all(&target).unwrap();
            copy_tree(&entry.path(), &target);
        } else {
            // RocksDB may delete a file that it no longer needs.
            match fs::copy(entry.path(), target) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                result => drop(result.unwrap()),
            }
        }
    }
}

/// Returns the non-empty files with the given extension in a directory, sorted by name.
pub(crate) fn non_empty_files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = entries
        .filter(|path| path.extension().is_some_and(|actual| actual == extension))
        .collect();
    files.retain(|path| fs::metadata(path).unwrap().len() > 0);
    files.sort();
    files
}

pub(crate) fn flip_bit(path: &Path, position: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[position] ^= 0x10;
    fs::write(path, bytes).unwrap();
}

/// Returns a counter, and an `on_fatal` callback that increments it.
pub(crate) fn fatal_counter() -> (Arc<AtomicUsize>, impl Fn(StorageError) + Send + Sync + 'static) {
    let count = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&count);
    (count, move |_| {
        counter.fetch_add(1, Ordering::SeqCst);
    })
}

/// Runs the `failure::child` test in a subprocess, and returns its stdout followed by its stderr. `wrapper` is a shell
/// script that sets up the environment and runs the test binary as `"$@"`.
pub(crate) fn run_child(role: &str, directory: &Path, wrapper: &str) -> String {
    let output = child_command(role, directory, wrapper).output().unwrap();
    let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.push_str(&String::from_utf8_lossy(&output.stderr));
    text
}

/// Builds the command that `run_child` runs.
pub(crate) fn child_command(role: &str, directory: &Path, wrapper: &str) -> Command {
    let mut command = Command::new("sh");
    command
        .args(["-c", wrapper, "sh"])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", "failure::child", "--ignored", "--nocapture"])
        .env(CHILD_ROLE_ENV, role)
        .env(CHILD_DIRECTORY_ENV, directory);
    command
}

/// Returns this process's role and directory if it was spawned through `child_command`.
pub(crate) fn child_role() -> Option<(String, PathBuf)> {
    Some((
        std::env::var(CHILD_ROLE_ENV).ok()?,
        std::env::var_os(CHILD_DIRECTORY_ENV)?.into(),
    ))
}

/// Returns whether a program is installed.
pub(crate) fn is_installed(program: &str) -> bool {
    Command::new(program).arg("--version").output().is_ok()
}

pub(crate) fn is_root() -> bool {
    rustix::process::getuid().is_root()
}

/// Returns the identity of a node in the tests' cluster.
pub(crate) fn identity(node_id: u64) -> Identity {
    Identity {
        cluster_id: ClusterId::new(0xc0ffee).unwrap(),
        node_id: NodeId(node_id),
        name: NodeName::parse(&format!("n{node_id}")).unwrap(),
    }
}
