//! Tests a power cut on a real file system. A child process writes to a mounted disk image. Once the child reports that
//! its data is durable, the image is copied, which captures what a disk would hold after losing power.
//!
//! Requires root, a loop device and ext4. Without them, the test reports that it couldn't run.

use std::{fs, io::Write as _, path::Path, time::Duration};

use roster_raft::storage::{DataDir, SnapshotStore};
use rustix::process::Signal;

use super::{MAX_OUTPUT_LINES, directed::TestResult, single_node::SetupError, verdict::print_line};
use crate::simulate::child::{self, FAILPOINTS_VAR};

/// The mount point of the disk, relative to the test directory.
const MOUNT_DIR: &str = "disk";
/// The directory for the files that survived the power cut.
const RECOVERED_DIR: &str = "kept";
/// The snapshot size, large enough that the data won't reach the disk by accident without an fsync.
const SNAPSHOT_BYTES: usize = 3_000_000;
/// The log index of the snapshot.
const SNAPSHOT_INDEX: u64 = 42;
/// The test timeout. It is generous to allow for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Mounts a disk image, runs the child on it, copies the image as soon as the child exits, and extracts the files from
/// the copy. The script runs in its own mount namespace, so the kernel removes the mounts and loop devices when it
/// exits.
const POWER_CUT_SCRIPT: &str = r#"
cd "$1" && mkdir disk cut || exit 1
truncate -s 64M disk.img && mkfs.ext4 -q disk.img || exit 1
trap 'exit 130' INT TERM HUP
trap 'umount disk' EXIT
mount -o loop,commit=300 disk.img disk && echo mounted || exit 1
"$2" injected-bugs --child power --folder "$1" || exit 1
cp --sparse=always disk.img cut.img
mount -o loop cut.img cut && cp -a cut kept && umount cut && echo cut
"#;

/// Checks that a committed snapshot survives a power cut. Once a snapshot is committed, the log entries that it covers
/// may be purged, so losing it would lose data (`tests/failure-modes.md`, rows 27 and 29).
pub(super) fn committed_snapshot_survives_power_cut(dir: &Path) -> TestResult {
    let mut command = child::command(Path::new("unshare"), Signal::TERM);
    command
        .args(["-m", "sh", "-c", POWER_CUT_SCRIPT, "sh"])
        .arg(dir)
        .arg(std::env::current_exe()?)
        .env_remove(FAILPOINTS_VAR)
        .envs(active_failpoints().map(|names| (FAILPOINTS_VAR, names)));
    let output = child::run_with_timeout(&mut command, dir, TIMEOUT)?;
    if !output.stdout.contains("mounted") || !output.stdout.lines().any(|line| line == "cut") {
        return Err(format!(
            "can't create a disk image, which needs root, a loop device and ext4: {}",
            output.describe_exit(MAX_OUTPUT_LINES)
        )
        .into());
    }
    let recovered_dir = dir.join(RECOVERED_DIR);
    if recovered_dir.join("unsynced").exists() {
        return Err("invalid test: data that was never synced survived the power cut".into());
    }
    let found = recovered_snapshot_size(&recovered_dir.join("data"));
    Ok(match found {
        Ok(bytes) if bytes == SNAPSHOT_BYTES as u64 => Ok(format!(
            "a committed snapshot of {bytes} bytes survived a power cut undamaged"
        )),
        Ok(bytes) => Err(format!(
            "the snapshot was committed, but after a power cut it has only {bytes} of {SNAPSHOT_BYTES} bytes"
        )),
        Err(error) => Err(format!("can't read the committed snapshot after a power cut: {error}")),
    })
}

/// Returns this process's active failpoints in `FAILPOINTS` format, to pass on to the child.
fn active_failpoints() -> Option<String> {
    let names: Vec<String> = fail::list()
        .into_iter()
        .map(|(name, actions)| format!("{name}={actions}"))
        .collect();
    (!names.is_empty()).then(|| names.join(";"))
}

fn recovered_snapshot_size(data: &Path) -> Result<u64, SetupError> {
    let data_dir = DataDir::open(data)?;
    let snapshots = SnapshotStore::open(&data_dir)?;
    let latest = snapshots
        .latest()
        .filter(|latest| latest.index == SNAPSHOT_INDEX)
        .ok_or("snapshot not found")?;
    Ok(std::io::copy(&mut latest.body_reader(), &mut std::io::sink())?)
}

/// Writes and commits a snapshot. Runs in the child process, which exits right afterwards.
pub(super) fn write_snapshot(dir: &Path) -> Result<(), SetupError> {
    let disk = dir.join(MOUNT_DIR);
    let data_dir = DataDir::open(&disk.join("data"))?;
    data_dir.save_identity(&super::single_node::identity())?;
    let snapshots = SnapshotStore::open(&data_dir)?;
    let mut writer = snapshots.create(SNAPSHOT_INDEX)?;
    writer.write_all(&vec![7; SNAPSHOT_BYTES])?;
    writer.commit()?;
    fs::write(disk.join("unsynced"), "never synced")?;
    print_line("committed");
    Ok(())
}
