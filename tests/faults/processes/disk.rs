//! Gives each node a disk that supports fault injection: an ext4 file system in an image file. If root privileges or
//! loop devices aren't available, uses a plain directory instead.
//!
//! The file system is mounted with a journal commit interval of 300 s, so unsynced data stays in memory. To simulate a
//! power failure, the harness kills the node and copies the image file, which contains only the synced data. Mounting
//! the copy replays the journal, as a reboot would.

use std::{
    fs, io,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use super::shell;

/// Disk sizes, assigned to nodes round-robin. A node rejects registrations when it has less than 96 MiB free, so the
/// sizes must be well above that. The image files are sparse.
const IMAGE_SIZES_MIB: [u64; 3] = [512, 448, 384];
const BALLAST_FILE: &str = "ballast";
const FILL_ATTEMPTS: u32 = 20;
const UNMOUNT_RETRIES: u32 = 40;
const UNMOUNT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The kind of disk this machine can provide.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DiskBackend {
    /// Loop-mounted disk images.
    Images,
    /// Plain directories, used if disk images are unavailable. The string explains why they are unavailable.
    Directories(String),
}

impl DiskBackend {
    /// Detects disk image support by creating a test image in `dir`.
    pub(crate) fn detect(dir: &Path) -> Self {
        let needed = ["mkfs.ext4", "mount", "umount", "fsfreeze", "fallocate"];
        if let Some(missing) = needed.iter().find(|program| !shell::is_installed(program)) {
            return Self::Directories(format!("{missing} is not installed"));
        }
        if !rustix::process::geteuid().is_root() {
            return Self::Directories("not root".to_owned());
        }
        let probed = Disk::create_image(dir, "probe", IMAGE_SIZES_MIB[0]).and_then(|mut disk| {
            let loses_data = loses_unsynced_data(&mut disk);
            disk.close();
            fs::remove_file(&disk.require_image()?.file)?;
            fs::remove_dir(&disk.mountpoint)?;
            loses_data
        });
        match probed {
            Ok(true) => Self::Images,
            Ok(false) => Self::Directories("a simulated power cut doesn't lose unsynced data".to_owned()),
            Err(error) => Self::Directories(error.to_string()),
        }
    }

    /// Creates an empty disk for a node. The size varies by node.
    pub(crate) fn create_disk(&self, dir: &Path, name: &str, node: usize) -> io::Result<Disk> {
        match self {
            Self::Images => Disk::create_image(dir, name, IMAGE_SIZES_MIB[node % IMAGE_SIZES_MIB.len()]),
            Self::Directories(_) => Disk::create_plain_dir(dir, name),
        }
    }
}

/// Returns true if a simulated power cut loses unsynced data. Power cut tests are meaningless unless it does.
fn loses_unsynced_data(disk: &mut Disk) -> io::Result<bool> {
    let (synced, unsynced) = (disk.mountpoint.join("synced"), disk.mountpoint.join("unsynced"));
    let file = fs::File::create(&synced)?;
    file.sync_all()?;
    fs::File::open(&disk.mountpoint)?.sync_all()?;
    fs::write(&unsynced, "lost")?;
    disk.cut_power()?;
    Ok(synced.exists() && !unsynced.exists())
}

/// A node's disk. Dropping it thaws and unmounts the file system, and keeps the image file.
#[derive(Debug)]
pub(crate) struct Disk {
    mountpoint: PathBuf,
    image: Option<Image>,
}

#[derive(Debug)]
struct Image {
    file: PathBuf,
    mounted: bool,
    frozen: bool,
    power_cuts: u32,
}

impl Disk {
    fn create_plain_dir(dir: &Path, name: &str) -> io::Result<Self> {
        let mountpoint = dir.join(format!("{name}-disk"));
        fs::create_dir_all(&mountpoint)?;
        Ok(Self {
            mountpoint,
            image: None,
        })
    }

    fn create_image(dir: &Path, name: &str, mib: u64) -> io::Result<Self> {
        let file = dir.join(format!("{name}.img"));
        fs::File::create(&file)?.set_len(mib << 20)?;
        let options = "lazy_itable_init=0,lazy_journal_init=0,nodiscard";
        // Don't reserve blocks for root. The nodes run as root and could otherwise keep writing to a full disk.
        shell::run("mkfs.ext4", &["-q", "-m", "0", "-E", options, path_str(&file)?])?;
        let mut disk = Self::create_plain_dir(dir, name)?;
        disk.image = Some(Image {
            file,
            mounted: false,
            frozen: false,
            power_cuts: 0,
        });
        disk.mount()?;
        Ok(disk)
    }

    /// Returns the node's data directory.
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.mountpoint.join("data")
    }

    /// Returns true if the disk is an image rather than a plain directory.
    pub(crate) fn is_image(&self) -> bool {
        self.image.is_some()
    }

    /// Returns true if writes are blocked.
    pub(crate) fn is_frozen(&self) -> bool {
        self.image.as_ref().is_some_and(|image| image.frozen)
    }

    /// Blocks all writes until [`Disk::thaw`]. Needs a disk image.
    pub(crate) fn freeze(&mut self) -> io::Result<()> {
        let mountpoint = self.mountpoint.clone();
        let image = self.require_image()?;
        shell::run("fsfreeze", &["-f", path_str(&mountpoint)?])?;
        image.frozen = true;
        Ok(())
    }

    /// Unblocks writes.
    pub(crate) fn thaw(&mut self) -> io::Result<()> {
        let mountpoint = self.mountpoint.clone();
        if let Some(image) = &mut self.image
            && std::mem::take(&mut image.frozen)
        {
            shell::run("fsfreeze", &["-u", path_str(&mountpoint)?])?;
        }
        Ok(())
    }

    /// Simulates a power failure: all data that wasn't synced is lost. Needs a disk image.
    ///
    /// The node must have been killed. If several nodes lose power at the same time, all of them must be killed first.
    pub(crate) fn cut_power(&mut self) -> io::Result<()> {
        let was_filled = self.mountpoint.join(BALLAST_FILE).exists();
        let image = self.require_image()?;
        image.power_cuts += 1;
        let (old, new) = (
            image.file.clone(),
            image.file.with_extension(format!("cut{}", image.power_cuts)),
        );
        shell::run("cp", &["--sparse=always", path_str(&old)?, path_str(&new)?])?;
        self.unmount()?;
        fs::remove_file(&old)?;
        self.require_image()?.file = new;
        self.mount()?;
        // If the ballast file was deleted recently, the power cut may have brought it back, so delete it again. Syncing
        // the original deletion isn't an option, because that would also flush the node's unsynced writes.
        if was_filled { Ok(()) } else { self.remove_ballast() }
    }

    /// Fills the disk until only `leave_bytes` are free. Needs a disk image.
    pub(crate) fn fill(&mut self, leave_bytes: u64) -> io::Result<()> {
        self.ballast()?.fill(leave_bytes)
    }

    /// Returns a handle to the ballast file, which is used to fill the disk. Needs a disk image.
    pub(crate) fn ballast(&mut self) -> io::Result<Ballast> {
        self.require_image()?;
        Ok(Ballast(self.mountpoint.clone()))
    }

    /// Deletes the ballast file, if any, to free up the disk.
    pub(crate) fn remove_ballast(&self) -> io::Result<()> {
        match fs::remove_file(self.mountpoint.join(BALLAST_FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Thaws and unmounts the file system. Ignores errors.
    pub(crate) fn close(&mut self) {
        // Best effort: `scripts/faults` cleans up leftover mounts on its next run.
        let _thawed = self.thaw();
        let _unmounted = self.unmount();
    }

    fn mount(&mut self) -> io::Result<()> {
        let mountpoint = self.mountpoint.clone();
        let image = self.require_image()?;
        // With `-o loop`, unmounting also releases the loop device.
        shell::run(
            "mount",
            &["-o", "loop,commit=300", path_str(&image.file)?, path_str(&mountpoint)?],
        )?;
        image.mounted = true;
        Ok(())
    }

    fn unmount(&mut self) -> io::Result<()> {
        let mountpoint = self.mountpoint.clone();
        let Some(image) = self.image.as_mut().filter(|image| image.mounted) else {
            return Ok(());
        };
        let path = path_str(&mountpoint)?;
        // A process that has just been killed may use the file system for a little longer.
        let mut unmounted = shell::run("umount", &[path]);
        for _ in 0..UNMOUNT_RETRIES {
            if unmounted.is_ok() {
                break;
            }
            thread::sleep(UNMOUNT_RETRY_INTERVAL);
            unmounted = shell::run("umount", &[path]);
        }
        if unmounted.is_err() {
            shell::run("umount", &["-l", path])?;
        }
        image.mounted = false;
        Ok(())
    }

    fn require_image(&mut self) -> io::Result<&mut Image> {
        let unsupported = || io::Error::new(io::ErrorKind::Unsupported, "this node has no disk image");
        self.image.as_mut().ok_or_else(unsupported)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.close();
    }
}

/// A handle to a file whose only purpose is to use up disk space. The path is the disk's mount point.
#[derive(Clone, Debug)]
pub(crate) struct Ballast(PathBuf);

impl Ballast {
    /// Returns the free space on the disk.
    pub(crate) fn free_bytes(&self) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(&self.0)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    /// Extends the file until only `leave_bytes` are free on the disk.
    pub(crate) fn fill(&self, leave_bytes: u64) -> io::Result<()> {
        let ballast = self.0.join(BALLAST_FILE);
        let mut filled = Ok(());
        // Retry, because the node may consume free space between the measurement and the allocation.
        for _ in 0..FILL_ATTEMPTS {
            let free = self.free_bytes()?;
            if free <= leave_bytes {
                return Ok(());
            }
            let current_size = fs::metadata(&ballast).map_or(0, |metadata| metadata.len());
            let length = free + current_size - leave_bytes;
            filled = shell::run("fallocate", &["-l", &length.to_string(), path_str(&ballast)?]).map(drop);
            if filled.is_ok() {
                break;
            }
        }
        filled
    }
}

fn path_str(path: &Path) -> io::Result<&str> {
    path.to_str()
        .ok_or_else(|| io::Error::other(format!("{}: the path is not valid UTF-8", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::processes::campaign::print_line;

    #[test]
    fn power_cut_does_not_refill_an_emptied_disk() {
        let dir = tempfile::tempdir().unwrap();
        let mut disk = DiskBackend::detect(dir.path())
            .create_disk(dir.path(), "n1", 0)
            .unwrap();
        if !disk.is_image() {
            return print_line("skipped 1: disk images need root and a loop device");
        }
        disk.fill(64 << 20).unwrap();
        disk.remove_ballast().unwrap();
        disk.cut_power().unwrap();
        assert!(disk.ballast().unwrap().free_bytes().unwrap() > 256 << 20);
    }
}
