//! Small text files that are written atomically and have a format number and a checksum.

use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::OpenOptionsExt,
    path::Path,
    str::Lines,
};

use super::error::{Context as _, OpenError};
use crate::files;

/// The extension of incomplete files. They are never read, and a crash can leave them behind.
pub(super) const PARTIAL_EXTENSION: &str = "partial";

/// Creates a file that only its owner can read and write. Fails if the file exists.
pub(super) fn create_private(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .write(true)
        .read(true)
        .create_new(true)
        .mode(files::PRIVATE_MODE)
        .open(path)
}

/// Writes a small file atomically and durably. A crash leaves either the old file or the new one.
pub(super) fn write_atomically(directory: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let partial = directory.join(format!("{name}.{PARTIAL_EXTENSION}"));
    remove_if_exists(&partial)?;
    files::write_atomically(&directory.join(name), PARTIAL_EXTENSION, content, files::PRIVATE_MODE)
}

pub(super) fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

pub(super) fn read_if_exists(path: &Path) -> Result<Option<String>, OpenError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).context("read", path),
    }
}

/// Verifies a file's checksum, and checks that its first line is `header_prefix` followed by the format number
/// `supported`. Returns the remaining lines.
pub(super) fn parse<'a>(
    path: &Path,
    text: &'a str,
    header_prefix: &str,
    supported: u32,
) -> Result<Lines<'a>, OpenError> {
    let body = without_checksum(text).ok_or_else(|| OpenError::corrupt(path.display(), "checksum mismatch"))?;
    let mut lines = body.lines();
    match lines
        .next()
        .and_then(|line| line.strip_prefix(header_prefix)?.parse().ok())
    {
        Some(found) if found > supported => Err(OpenError::NewerFormat {
            path: path.to_owned(),
            found,
            supported,
        }),
        Some(found) if found == supported => Ok(lines),
        _ => Err(OpenError::corrupt(path.display(), "invalid header line")),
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
    let (body, last_line) = text.split_at_checked(body_bytes)?;
    let checksum = u32::from_str_radix(last_line.strip_prefix("crc32c ")?.trim_end_matches('\n'), 16).ok()?;
    (checksum == crc32c::crc32c(body.as_bytes())).then_some(body)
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
        for length in 0..text.len() {
            assert_eq!(without_checksum(&text[..length]), None);
        }
    }
}
