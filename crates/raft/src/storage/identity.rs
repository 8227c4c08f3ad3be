//! The identity file, which names the node and cluster that a data directory belongs to.
//!
//! ```text
//! roster identity 1
//! cluster 00c0ffee00c0ffee        16 hex digits
//! node 1
//! name n1
//! crc32c 89abcdef                 of all lines above
//! ```

use std::path::Path;

use super::{durable, error::OpenError};
use crate::model::{ClusterId, NodeId, NodeName};

const HEADER_PREFIX: &str = "roster identity ";
/// The newest supported format.
const FORMAT: u32 = 1;

/// The node and cluster that a data directory belongs to. It never changes once it has been saved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster_id: ClusterId,
    pub node_id: NodeId,
    pub name: NodeName,
}

impl Identity {
    pub(super) fn to_text(&self) -> String {
        durable::with_checksum(format!(
            "{HEADER_PREFIX}{FORMAT}\ncluster {}\nnode {}\nname {}\n",
            self.cluster_id, self.node_id, self.name
        ))
    }

    /// Parses the contents of the identity file at `path`.
    pub(super) fn from_text(path: &Path, text: &str) -> Result<Self, OpenError> {
        let mut lines = durable::parse(path, text, HEADER_PREFIX, FORMAT)?;
        let mut field = |prefix: &str| lines.next()?.strip_prefix(prefix);
        let invalid = || OpenError::corrupt(path.display(), "cannot parse the identity file");
        Ok(Self {
            cluster_id: field("cluster ").and_then(ClusterId::parse).ok_or_else(invalid)?,
            node_id: NodeId(field("node ").and_then(|id| id.parse().ok()).ok_or_else(invalid)?),
            name: field("name ")
                .and_then(|name| NodeName::parse(name).ok())
                .ok_or_else(invalid)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Identity, OpenError> {
        Identity::from_text(Path::new("identity"), text)
    }

    fn identity() -> Identity {
        Identity {
            cluster_id: ClusterId::new(0xc0ffee).unwrap(),
            node_id: NodeId(3),
            name: NodeName::parse("n3").unwrap(),
        }
    }

    #[test]
    fn identity_round_trips() {
        assert_eq!(parse(&identity().to_text()).unwrap(), identity());
    }

    #[test]
    fn newer_format_is_not_reported_as_corruption() {
        let newer = durable::with_checksum("roster identity 2\nanything\n".to_owned());
        assert!(matches!(parse(&newer), Err(OpenError::NewerFormat { found: 2, .. })));
        let damaged = identity().to_text().replace("node 3", "node 4");
        assert!(matches!(parse(&damaged), Err(OpenError::Corrupt(_))));
        let short = durable::with_checksum("roster identity 1\nnode 3\n".to_owned());
        assert!(matches!(parse(&short), Err(OpenError::Corrupt(_))));
    }
}
