//! The file in which a node keeps its record of deleted keys, for the watches that resume after a restart
//! (docs/design/watches.md).
//!
//! ```text
//! file = "roster deletions 1 CLUSTER_ID\n", body, CRC-32C of both (u32, little-endian)
//! ```

use std::{fs, io};

use super::{DataDir, data_dir::DELETIONS_FILE, durable};

const FORMAT: u32 = 1;

impl DataDir {
    /// Replaces the file atomically. Blocks on disk I/O.
    pub(crate) fn save_deletions(&self, body: &[u8]) -> io::Result<()> {
        let mut content = [self.deletions_header().as_bytes(), body].concat();
        content.extend(crc32c::crc32c(&content).to_le_bytes());
        durable::write_atomically(self.path(), DELETIONS_FILE, &content)
    }

    /// Returns the body of the file, or `None` if there is no file. Blocks on disk I/O.
    pub(crate) fn read_deletions(&self) -> io::Result<Option<Vec<u8>>> {
        let content = match fs::read(self.path().join(DELETIONS_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            result => result?,
        };
        let (content, _) = content
            .split_last_chunk()
            .filter(|(content, checksum)| crc32c::crc32c(content) == u32::from_le_bytes(**checksum))
            .ok_or_else(|| io::Error::other("checksum mismatch"))?;
        let body = content.strip_prefix(self.deletions_header().as_bytes());
        let body = body.ok_or_else(|| io::Error::other("the file is from another cluster or a newer version"))?;
        Ok(Some(body.to_vec()))
    }

    fn deletions_header(&self) -> String {
        let cluster_id = self.identity().map_or(0, |identity| identity.cluster_id.as_u64());
        format!("roster deletions {FORMAT} {cluster_id:016x}\n")
    }
}
