//! Atomic and durable writes of small files.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

/// The extension of incomplete files. They are never read, and a crash can leave them behind.
pub(super) const PARTIAL: &str = "partial";

/// Makes the creation, renaming and removal of files in a directory durable.
pub(super) fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// Creates a file that only its owner can read and write. It must not exist yet.
pub(super) fn create_private(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .write(true)
        .read(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
}

/// Writes a small file atomically and durably. A crash leaves either the old file or the new one.
pub(super) fn write_atomically(directory: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let partial = directory.join(format!("{name}.{PARTIAL}"));
    remove_if_exists(&partial)?;
    let mut file = create_private(&partial)?;
    file.write_all(content)?;
    file.sync_all()?;
    drop(file);
    fs::rename(&partial, directory.join(name))?;
    sync_directory(directory)
}

pub(super) fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Appends a line with the checksum of all previous lines.
pub(super) fn with_checksum(mut text: String) -> String {
    let checksum = crc32c::crc32c(text.as_bytes());
    text.push_str(&format!("crc32c {checksum:08x}\n"));
    text
}

/// Returns the text without its checksum line, or `None` if that line is missing or wrong.
pub(super) fn without_checksum(text: &str) -> Option<&str> {
    let body_bytes = text.strip_suffix('\n')?.rfind('\n')? + 1;
    let (body, last) = text.split_at_checked(body_bytes)?;
    let stored = u32::from_str_radix(last.strip_prefix("crc32c ")?.trim_end_matches('\n'), 16).ok()?;
    (stored == crc32c::crc32c(body.as_bytes())).then_some(body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_detects_every_flipped_bit() {
        let text = with_checksum("roster identity 1\nnode 1\n".to_owned());
        assert_eq!(without_checksum(&text), Some("roster identity 1\nnode 1\n"));
        for position in 0..text.len() {
            let mut bytes = text.clone().into_bytes();
            bytes[position] ^= 1;
            let damaged = String::from_utf8(bytes).expect("still ASCII");
            assert_eq!(without_checksum(&damaged), None, "{damaged:?}");
        }
        for cut in 0..text.len() {
            assert_eq!(without_checksum(&text[..cut]), None);
        }
    }
}
