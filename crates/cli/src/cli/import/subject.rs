//! The source and the target of an import, which name its journal and the marks on its copies.

use std::fmt;

use super::{source::copy_host::ImportId, verdict::digest};

const SEPARATOR: &str = ", into cluster ";

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Subject {
    /// The source, and the selection from it.
    source: String,
    pub(super) cluster_id: u64,
}

/// Returns the part of a cluster's id that a restore keeps (docs/design/storage.md).
pub(super) fn lineage(cluster_id: u64) -> u64 {
    cluster_id >> 32
}

impl Subject {
    pub(super) fn new(source_name: &str, prefix: &[u8], cluster_id: u64) -> Self {
        Self {
            source: format!("{source_name}, prefix \"{}\"", prefix.escape_ascii()),
            cluster_id,
        }
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let (source, cluster_id) = text.rsplit_once(SEPARATOR)?;
        Some(Self {
            source: source.into(),
            cluster_id: u64::from_str_radix(cluster_id, 16).ok()?,
        })
    }

    /// Returns true for the same import, into the same cluster or into one that restores relate to it.
    pub(super) fn is_related_to(&self, other: &Self) -> bool {
        self.source == other.source && lineage(self.cluster_id) == lineage(other.cluster_id)
    }

    /// Returns an id that is only valid for one cluster. Version 0.3.0 marks its copies with it.
    pub(super) fn id_in(&self, cluster_id: u64, namespace: &str) -> ImportId {
        let source = self.source.clone();
        let text = Self { source, cluster_id }.to_string();
        let [a, b, c, d, ..] = digest(&[text.as_bytes(), namespace.as_bytes()]).to_be_bytes();
        ImportId(u32::from_be_bytes([a, b, c, d]))
    }

    /// Returns an id that outlasts restores.
    pub(super) fn lasting_id(&self, namespace: &str) -> ImportId {
        self.id_in(lineage(self.cluster_id), namespace)
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{SEPARATOR}{:x}", self.source, self.cluster_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_restore_keeps_the_lasting_id() {
        let [first, restored, other] = [0x1_0000_0002, 0x1_0000_0003, 0x2_0000_0002]
            .map(|cluster_id| Subject::new("etcd 7", SEPARATOR.as_bytes(), cluster_id));
        assert_eq!(Subject::parse(&first.to_string()).as_ref(), Some(&first));
        assert!(first.is_related_to(&restored) && !first.is_related_to(&other));
        assert_eq!(first.lasting_id("a"), restored.lasting_id("a"));
        assert_ne!(first.lasting_id("a"), other.lasting_id("a"));
        assert_ne!(first.lasting_id("a"), first.lasting_id("b"));
    }
}
