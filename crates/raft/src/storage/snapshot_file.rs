//! The file format of snapshots, and readers for it.
//!
//! ```text
//! ┌────────┬──────────┬──────────┬────────┬──────────┐
//! │ body … │ length   │ checksum │ format │ magic    │
//! │        │ of body  │          │        │          │
//! └────────┴──────────┴──────────┴────────┴──────────┘
//!            8          4          4        8 bytes      numbers little-endian
//! ```
//!
//! The checksum is CRC-32C over body, length and format. A file without a complete footer isn't a snapshot.

use std::{
    fs::File,
    io::{self, BufReader, Read, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Buf as _;

use super::error::Corruption;

pub(super) const FOOTER_BYTES: usize = 24;
const MAGIC: [u8; 8] = *b"RosterSn";
const FORMAT: u32 = 1;
const READ_BUFFER_BYTES: usize = 64 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Footer {
    pub(super) body_bytes: u64,
    pub(super) checksum: u32,
}

impl Footer {
    pub(super) fn new(body_bytes: u64, body_checksum: u32) -> Self {
        let checksum = crc32c::crc32c_append(body_checksum, &body_bytes.to_le_bytes());
        let checksum = crc32c::crc32c_append(checksum, &FORMAT.to_le_bytes());
        Self { body_bytes, checksum }
    }

    pub(super) fn to_bytes(self) -> [u8; FOOTER_BYTES] {
        let mut bytes = [0; FOOTER_BYTES];
        bytes[..8].copy_from_slice(&self.body_bytes.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.checksum.to_le_bytes());
        bytes[12..16].copy_from_slice(&FORMAT.to_le_bytes());
        bytes[16..].copy_from_slice(&MAGIC);
        bytes
    }

    /// Parses a footer and checks it against the file's size, `file_bytes`.
    pub(super) fn from_bytes(bytes: &[u8; FOOTER_BYTES], file_bytes: u64) -> Result<Self, String> {
        let mut rest = &bytes[..];
        let footer = Self {
            body_bytes: rest.get_u64_le(),
            checksum: rest.get_u32_le(),
        };
        let format = rest.get_u32_le();
        if rest != MAGIC {
            return Err("missing footer".to_owned());
        }
        if format != FORMAT {
            return Err(format!("unsupported format {format}: expected {FORMAT}"));
        }
        if footer.body_bytes.checked_add(FOOTER_BYTES as u64) != Some(file_bytes) {
            return Err(format!(
                "wrong size: expected {} bytes plus a {FOOTER_BYTES}-byte footer, but the file has {file_bytes} bytes",
                footer.body_bytes
            ));
        }
        Ok(footer)
    }

    pub(super) fn matches(self, body_checksum: u32) -> bool {
        self == Self::new(self.body_bytes, body_checksum)
    }
}

/// A complete snapshot. Its file stays open, so it remains readable after a newer snapshot has replaced it.
#[derive(Clone, Debug)]
pub struct SnapshotFile {
    /// The last log index that the snapshot covers.
    pub index: u64,
    /// The path of the file, which may have been deleted since it was opened.
    pub path: PathBuf,
    /// The size of the whole file, including the footer.
    pub size_bytes: u64,
    pub(super) footer: Footer,
    pub(super) file: Arc<File>,
}

impl SnapshotFile {
    /// Opens a snapshot file and validates its footer. Returns `Ok(Err(reason))` if the footer is invalid.
    pub(super) fn open(index: u64, path: &Path) -> io::Result<Result<Self, String>> {
        let file = File::open(path)?;
        let size_bytes = file.metadata()?.len();
        let mut footer = [0; FOOTER_BYTES];
        if let Some(position) = size_bytes.checked_sub(FOOTER_BYTES as u64) {
            file.read_exact_at(&mut footer, position)?;
        }
        Ok(Footer::from_bytes(&footer, size_bytes).map(|footer| Self {
            index,
            path: path.to_owned(),
            size_bytes,
            footer,
            file: Arc::new(file),
        }))
    }

    /// Opens a backup file outside a data directory, and verifies its checksum. The returned snapshot's `index` is 0.
    pub fn open_backup(path: &Path) -> io::Result<Self> {
        let invalid = |reason| io::Error::other(format!("the file is incomplete, or not a backup: {reason}"));
        let file = Self::open(0, path)?.map_err(invalid)?;
        match file.verify_checksum() {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                Err(io::Error::other("the file is damaged: checksum mismatch"))
            }
            result => result.map(|()| file),
        }
    }

    /// Reads the whole body. Fails with [`io::ErrorKind::InvalidData`] if it is damaged.
    pub(crate) fn verify_checksum(&self) -> io::Result<()> {
        io::copy(&mut self.body_reader(), &mut io::sink()).map(drop)
    }

    pub fn checksum(&self) -> u32 {
        self.footer.checksum
    }

    /// Returns a blocking reader for the body. The checksum is verified only at the end, so after an error, the caller
    /// must discard everything that it has read.
    pub fn body_reader(&self) -> impl Read + Send + use<> {
        let reader = BodyReader {
            snapshot: self.clone(),
            position: 0,
            checksum: 0,
        };
        BufReader::with_capacity(READ_BUFFER_BYTES, reader)
    }

    /// Returns a blocking reader for the whole file, including the footer, for sending the snapshot to another node.
    /// The receiver verifies the checksum.
    pub fn file_reader(&self) -> impl Read + Send + use<> {
        FileReader {
            file: Arc::clone(&self.file),
            position: 0,
        }
    }
}

/// Writes a snapshot file to any destination: passes the body through, and appends the footer.
pub struct SnapshotEncoder<W> {
    out: W,
    body_bytes: u64,
    checksum: u32,
}

impl<W: Write> SnapshotEncoder<W> {
    pub fn new(out: W) -> Self {
        Self {
            out,
            body_bytes: 0,
            checksum: 0,
        }
    }

    /// Writes the footer, and flushes the destination.
    pub fn finish(mut self) -> io::Result<()> {
        let footer = Footer::new(self.body_bytes, self.checksum);
        self.out.write_all(&footer.to_bytes())?;
        self.out.flush()
    }
}

impl<W: Write> Write for SnapshotEncoder<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.out.write(bytes)?;
        self.checksum = crc32c::crc32c_append(self.checksum, &bytes[..length]);
        self.body_bytes += length as u64;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

struct BodyReader {
    snapshot: SnapshotFile,
    position: u64,
    checksum: u32,
}

impl Read for BodyReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let footer = self.snapshot.footer;
        let remaining = usize::try_from(footer.body_bytes - self.position).unwrap_or(usize::MAX);
        let length = remaining.min(buffer.len());
        self.snapshot.file.read_exact_at(&mut buffer[..length], self.position)?;
        self.checksum = crc32c::crc32c_append(self.checksum, &buffer[..length]);
        self.position += length as u64;
        if length == remaining && !footer.matches(self.checksum) {
            let corruption = Corruption::new(self.snapshot.path.display(), "snapshot checksum mismatch");
            return Err(io::Error::new(io::ErrorKind::InvalidData, corruption));
        }
        Ok(length)
    }
}

struct FileReader {
    file: Arc<File>,
    position: u64,
}

impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.file.read_at(buffer, self.position)?;
        self.position += bytes as u64;
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn footer_matches_only_its_own_file() {
        let body = b"the state at one log index";
        let footer = Footer::new(body.len() as u64, crc32c::crc32c(body));
        let file_bytes = (body.len() + FOOTER_BYTES) as u64;
        assert_eq!(Footer::from_bytes(&footer.to_bytes(), file_bytes), Ok(footer));
        assert!(footer.matches(crc32c::crc32c(body)));
        assert!(!footer.matches(crc32c::crc32c(b"another state at that index")));
        assert!(Footer::from_bytes(&footer.to_bytes(), file_bytes + 1).is_err());
        for bit in 0..FOOTER_BYTES * 8 {
            let mut damaged = footer.to_bytes();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let read = Footer::from_bytes(&damaged, file_bytes);
            assert!(
                read.is_err() || read.is_ok_and(|read| !read.matches(crc32c::crc32c(body))),
                "bit {bit}"
            );
        }
    }
}
