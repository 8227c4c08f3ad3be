//! The time at which a client last confirmed a backup to this node. It isn't replicated, so that a cluster whose disks
//! are full can still record one.

use std::{
    fs, io,
    path::PathBuf,
    sync::OnceLock,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use parking_lot::Mutex;

#[derive(Default)]
pub(crate) struct LastBackup {
    time: Mutex<Option<SystemTime>>,
    /// A file with the time in Unix seconds.
    file: OnceLock<PathBuf>,
}

impl LastBackup {
    /// Reads the time that an earlier process has saved, and saves later ones there. Blocks on disk I/O.
    pub(crate) fn keep_in(&self, file: PathBuf) {
        let seconds = fs::read_to_string(&file).ok().and_then(|text| text.trim().parse().ok());
        *self.time.lock() = seconds.and_then(|seconds| UNIX_EPOCH.checked_add(Duration::from_secs(seconds)));
        self.file.get_or_init(|| file);
    }

    pub(crate) fn age(&self) -> Option<Duration> {
        self.time.lock().map(|time| time.elapsed().unwrap_or_default())
    }

    /// If the file can't be written, the time is still known until a restart. Blocks on disk I/O.
    pub(super) fn record(&self, now: SystemTime) -> io::Result<()> {
        *self.time.lock() = Some(now);
        let Some(file) = self.file.get() else { return Ok(()) };
        let text = format!("{}\n", now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs());
        fs::write(file, text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_outlasts_the_process() {
        let directory = tempfile::tempdir().unwrap();
        let open = || {
            let last_backup = LastBackup::default();
            last_backup.keep_in(directory.path().join("time"));
            last_backup
        };
        assert_eq!(open().age(), None);
        open().record(SystemTime::now() - Duration::from_hours(5)).unwrap();
        assert_eq!(open().age().map(|age| age.as_secs() / 3_600), Some(5));
        fs::write(directory.path().join("time"), u64::MAX.to_string()).unwrap();
        assert_eq!(open().age(), None);
    }
}
