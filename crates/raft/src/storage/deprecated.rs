//! The names of release 9021821. See `docs/compatibility.md`.

use std::io::{self, Read};

use roster_api::renamed;

use super::{
    IncomingSnapshot, LogStore, OpenError, RawEntry, SnapshotFile, SnapshotStore, SnapshotWriter, StorageError,
    WriteCallback, verify_no_gap,
};

renamed! {
    type Done = WriteCallback;
    type ReceivedSnapshot = IncomingSnapshot;
    type Record = RawEntry;
}

renamed! {
    fn verify_whole(log: &LogStore, snapshots: &SnapshotStore) -> Result<(), OpenError> = verify_no_gap;
}

impl SnapshotFile {
    renamed! {
        fn read(self: &Self) -> impl Read + Send + use<> = Self::body_reader;
        fn bytes(self: &Self) -> impl Read + Send + use<> = Self::file_reader;
    }
}

impl SnapshotWriter {
    renamed! {
        fn sync_so_far(self: &mut Self) -> io::Result<()> = Self::sync_data;
    }
}

impl IncomingSnapshot {
    renamed! {
        fn verified(self: &mut Self) -> Result<SnapshotFile, StorageError> = Self::verify_and_sync;
    }
}
