//! Moves a quarantined node's data into a subdirectory, so that the node can join as a new member
//! (docs/design/members.md).
//!
//! Creating the directory `old-data` decides the move. [`DataDir::open`](super::DataDir::open) carries it out before it
//! reads anything else, and then renames that directory to `old-data-N`. A crash therefore never leaves a node with a
//! part of its data.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use super::error::{Context as _, OpenError};
use crate::files::sync_directory;

pub(super) const OLD_DATA_DIR: &str = "old-data";

/// Completes a pending move of `names` within the locked `directory`. Blocks on disk I/O.
pub(super) fn complete(directory: &Path, names: &[&str]) -> Result<(), OpenError> {
    let pending = directory.join(OLD_DATA_DIR);
    if !pending.try_exists().context("read", &pending)? {
        return Ok(());
    }
    for name in names {
        match fs::rename(directory.join(name), pending.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result.context("move", &directory.join(name))?,
        }
    }
    let target = unused_path(directory);
    let finish = || {
        sync_directory(&pending)?;
        sync_directory(directory)?;
        fs::rename(&pending, &target)?;
        sync_directory(directory)
    };
    finish().context("move", &pending)?;
    tracing::warn!(
        target: "roster::storage::data_dir",
        path = %target.display(),
        "quarantined data set aside: keep it until this node has been repaired and no write is missing"
    );
    Ok(())
}

fn unused_path(directory: &Path) -> PathBuf {
    let mut paths = (1_u64..).map(|number| directory.join(format!("{OLD_DATA_DIR}-{number}")));
    paths.find(|path| !path.exists()).expect("the numbers don't end")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{ClusterId, NodeId, NodeName},
        storage::{DataDir, Identity},
    };

    #[test]
    fn interrupted_move_completes_and_keeps_earlier_data() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        for number in 1..=2 {
            let identity = Identity {
                cluster_id: ClusterId::new(7).unwrap(),
                node_id: NodeId(number),
                name: NodeName::parse("n1").unwrap(),
            };
            let data_dir = DataDir::open(path).unwrap();
            data_dir.save_identity(&identity).unwrap();
            fs::create_dir(path.join("log")).unwrap();
            data_dir.set_aside_at_next_open().unwrap();
            fs::rename(path.join("log"), path.join(OLD_DATA_DIR).join("log")).unwrap();
            drop(data_dir);

            assert_eq!(DataDir::open(path).unwrap().identity(), None);
            let old = DataDir::open(&path.join(format!("old-data-{number}"))).unwrap();
            assert_eq!(old.identity(), Some(&identity));
            assert!(old.path().join("log").exists());
        }
    }
}
