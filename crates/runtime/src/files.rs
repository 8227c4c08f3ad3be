//! Replaces files atomically and durably. A crash leaves either the old file or the new one. Blocks on disk I/O.

use std::{
    fs::{self, File, Permissions},
    io::{self, Write as _},
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
    path::Path,
};

/// The mode of a file that only its owner can read and write.
pub const PRIVATE_MODE: u32 = 0o600;

/// Writes a small file. Until it is complete, its name also has `partial_extension`. Writers that don't hold a lock on
/// the directory must each choose another extension.
pub fn write_atomically(path: &Path, partial_extension: &str, contents: &[u8], mode: u32) -> io::Result<()> {
    let partial = path.with_added_extension(partial_extension);
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(PRIVATE_MODE)
        .open(&partial)?;
    let mut write = || {
        file.write_all(contents)?;
        if mode != PRIVATE_MODE {
            file.set_permissions(Permissions::from_mode(mode))?;
        }
        persist(&file, &partial, path)
    };
    write().inspect_err(|_| drop(fs::remove_file(&partial)))
}

/// Returns an extension for [`write_atomically`] that no other writer uses.
pub fn unique_extension() -> String {
    format!("{:016x}.partial", rand::random::<u64>())
}

/// Syncs `file`, and renames it from `partial` to `path`, which must be in the same directory.
pub fn persist(file: &File, partial: &Path, path: &Path) -> io::Result<()> {
    file.sync_all()?;
    fs::rename(partial, path)?;
    let directory = path.parent().filter(|parent| *parent != Path::new(""));
    sync_directory(directory.unwrap_or(Path::new(".")))
}

/// Makes the creation, renaming and removal of files in a directory durable.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_files_remain() {
        let directory = tempfile::tempdir().unwrap();
        let [path, blocked] = ["tls.crt", "blocked"].map(|name| directory.path().join(name));
        for (contents, mode) in [("longer", 0o644), ("new", PRIVATE_MODE)] {
            write_atomically(&path, "partial", contents.as_bytes(), mode).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), contents);
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, mode);
        }
        fs::create_dir(&blocked).unwrap();
        write_atomically(&blocked, "partial", b"secret", PRIVATE_MODE).unwrap_err();
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 2);
    }
}
