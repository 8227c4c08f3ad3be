//! Reads the versions of a key that the cluster keeps regardless of compaction.

use roster_api::v1::{self, read_options::Consistency};
use roster_client::{Client, Error};

use crate::wire::etcd::KeyValue;

pub(super) struct Versions {
    key: Vec<u8>,
    /// The versions, oldest first.
    pub(super) list: Vec<v1::KeyVersion>,
    pub(super) is_versioned: bool,
    /// True if the old values are left out, because the caller may not write the key.
    pub(super) is_restricted: bool,
    /// The key's current revision, or 0 if it doesn't exist.
    mod_revision: i64,
}

impl Versions {
    pub(super) async fn read(client: &Client, key: &[u8], stale: bool) -> Result<Self, Error> {
        let consistency = if stale {
            Consistency::Stale
        } else {
            Consistency::Linearizable
        };
        let request = |max_revision| v1::ListKeyVersionsRequest {
            key: key.into(),
            read: Some(v1::ReadOptions {
                consistency: consistency.into(),
                ..Default::default()
            }),
            max_revision,
        };
        let mut all = client.list_key_versions(request(0)).await?;
        while all.more
            && let Some(oldest) = all.versions.last()
        {
            let page = client.list_key_versions(request(oldest.revision - 1)).await?;
            all.versions.extend(page.versions);
            all.more = page.more;
        }
        all.versions.reverse();
        Ok(Self {
            key: key.into(),
            list: all.versions,
            is_versioned: all.versioned,
            is_restricted: all.restricted,
            mod_revision: all.mod_revision,
        })
    }

    /// Returns the version that was current at `revision`, unless an unrecorded change may have replaced it by then.
    /// Puts with a lease aren't recorded, and one may also have followed a deletion.
    pub(super) fn at(&self, revision: i64) -> Option<&v1::KeyVersion> {
        let index = self.list.iter().rposition(|it| it.revision <= revision)?;
        let version = &self.list[index];
        let has_lasted = match self.list.get(index + 1) {
            _ if version.deleted || version.lease_id != 0 => false,
            Some(next) => follows(version, next),
            None => self.mod_revision == version.revision.max(version.rewritten_revision),
        };
        (has_lasted || version.revision == revision).then_some(version)
    }

    /// Converts a version. Its `create_revision` is 0 if the key's creation is no longer among the versions.
    pub(super) fn key_value(&self, version: &v1::KeyVersion) -> KeyValue {
        let until_now = &self.list[..self.list.partition_point(|it| it.revision <= version.revision)];
        let life = until_now
            .chunk_by(|earlier, later| later.version > 1 && follows(earlier, later))
            .next_back();
        let creation = life.and_then(<[_]>::first).filter(|it| it.version == 1);
        KeyValue {
            key: self.key.clone(),
            value: version.value.clone().into(),
            create_revision: creation.map_or(0, |it| it.revision),
            mod_revision: version.revision,
            version: version.version,
            lease: version.lease_id,
            ..Default::default()
        }
    }
}

/// Returns true if no put is missing between two versions.
fn follows(earlier: &v1::KeyVersion, later: &v1::KeyVersion) -> bool {
    later.deleted || later.version - 1 == earlier.version.saturating_add(earlier.rewrites)
}
