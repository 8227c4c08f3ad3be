//! Tests a real power cut: a child process writes to a file system in an image file. As soon as the child reports that
//! its data is durable, the image is copied. The copy contains what a disk would contain after a power cut.
//!
//! This needs root, a loop device and ext4. If one of them is missing, the test reports that it couldn't run.

use std::{fs, io::Write as _, path::Path, time::Duration};

use roster::storage::{DataDir, SnapshotStore};
use rustix::process::Signal;

use super::{OUTPUT_LINES, directed::TestResult, single_node::SetupError, verdict::print_line};
use crate::simulate::child::{self, FAILPOINTS_VAR};

/// The mount point of the disk, within the directory.
const DISK: &str = "disk";
/// The directory for the files that survived the power cut.
const KEPT: &str = "kept";
/// The size of the snapshot. It is too large to reach the disk by chance.
const SNAPSHOT_BYTES: usize = 3_000_000;
/// The log index of the snapshot.
const INDEX: u64 = 42;
/// The maximum duration of the test, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Creates the disk, runs the child, copies the image immediately afterwards, and extracts the files of the copy.
/// `mount` sets up the loop devices, so the kernel removes them with their mounts, and the mounts end with the shell's
/// namespace.
const SCRIPT: &str = r#"
cd "$1" && mkdir disk cut || exit 1
truncate -s 64M disk.img && mkfs.ext4 -q disk.img || exit 1
trap 'exit 130' INT TERM HUP
trap 'umount disk' EXIT
mount -o loop,commit=300 disk.img disk && echo mounted || exit 1
"$2" injected-bugs --child power --folder "$1" || exit 1
cp --sparse=always disk.img cut.img
mount -o loop cut.img cut && cp -a cut kept && umount cut && echo cut
"#;

/// Rows 27 and 29 of `docs/reliability.md`: a snapshot that the store reports as durable survives a power cut. The log
/// behind it may already be purged.
pub(super) fn committed_snapshot_survives_power_cut(folder: &Path) -> TestResult {
    let mut command = child::command(Path::new("unshare"), Signal::TERM);
    command
        .args(["-m", "sh", "-c", SCRIPT, "sh"])
        .arg(folder)
        .arg(std::env::current_exe()?)
        .env_remove(FAILPOINTS_VAR)
        .envs(active_failpoints().map(|names| (FAILPOINTS_VAR, names)));
    let output = child::run_to_end(&mut command, folder, TIMEOUT)?;
    if !output.output.contains("mounted") || !output.output.lines().any(|line| line == "cut") {
        return Err(format!(
            "can't create a disk image, which needs root, a loop device and ext4: {}",
            output.describe_end(OUTPUT_LINES)
        )
        .into());
    }
    let kept = folder.join(KEPT);
    if kept.join("unsynced").exists() {
        return Err("invalid test: data that was never synced survived the power cut".into());
    }
    let found = read_back(&kept.join("data"));
    Ok(match found {
        Ok(bytes) if bytes == SNAPSHOT_BYTES as u64 => Ok(format!(
            "a committed snapshot of {bytes} bytes survived a power cut undamaged"
        )),
        Ok(bytes) => Err(format!(
            "the snapshot was committed, but after a power cut it has only {bytes} of {SNAPSHOT_BYTES} bytes"
        )),
        Err(problem) => Err(format!(
            "the snapshot was committed, so the log before it may be purged, but after a power cut it can't be read: \
             {problem}"
        )),
    })
}

/// Returns the bugs that are injected into this process, for the child.
fn active_failpoints() -> Option<String> {
    let names: Vec<String> = fail::list()
        .into_iter()
        .map(|(name, actions)| format!("{name}={actions}"))
        .collect();
    (!names.is_empty()).then(|| names.join(";"))
}

fn read_back(data: &Path) -> Result<u64, SetupError> {
    let data_dir = DataDir::open(data)?;
    let snapshots = SnapshotStore::open(&data_dir)?;
    let latest = snapshots
        .latest()
        .filter(|latest| latest.index == INDEX)
        .ok_or("there is no snapshot")?;
    Ok(std::io::copy(&mut latest.read(), &mut std::io::sink())?)
}

/// Runs the child's part: writes a snapshot to the disk and ends as soon as it is committed.
pub(super) fn write_snapshot(folder: &Path) -> Result<(), SetupError> {
    let disk = folder.join(DISK);
    let data_dir = DataDir::open(&disk.join("data"))?;
    data_dir.save_identity(&super::single_node::identity())?;
    let snapshots = SnapshotStore::open(&data_dir)?;
    let mut writer = snapshots.create(INDEX)?;
    writer.write_all(&vec![7; SNAPSHOT_BYTES])?;
    writer.commit()?;
    fs::write(disk.join("unsynced"), "never synced")?;
    print_line("committed");
    Ok(())
}
