//! Keeps what a client wrote beyond a record's fields in the record's annotations, for the readers of the same mount
//! (docs/design/agent.md).

use serde_json::Value as Json;

use crate::model::{InstanceSpec, Text};

/// The maximum size of what one mount keeps for an instance.
pub(super) const KEPT_MAX_BYTES: usize = 32 << 10;
const PREFIX: &str = "mount.";

/// The names of one mount's annotations. They are stored, so the way to derive them must never change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AnnotationNames {
    prefix: String,
    /// The value as it was written, if the mount maps all of it.
    pub(super) text: String,
    /// A value that the mount can't do without, such as JSON with members that it doesn't map.
    pub(super) rest: String,
    /// The checksum of the mapped fields at the time of the write. Only a value that is kept whole has one.
    pub(super) checksum: String,
    /// Present if the written value says that the instance is down.
    pub(super) down: String,
    /// The path as it was written, if the record's fields don't give it.
    pub(super) path: String,
    /// For the adapter's own use.
    pub(super) adapter: String,
}

impl AnnotationNames {
    pub(super) fn new(adapter: &Json, path: &str) -> Self {
        let prefix = format!("{PREFIX}{}", checksum(&format!("{adapter}{path}")));
        Self {
            text: format!("{prefix}.text"),
            rest: format!("{prefix}.rest"),
            checksum: format!("{prefix}.sum"),
            down: format!("{prefix}.down"),
            path: format!("{prefix}.path"),
            adapter: format!("{prefix}.adapter"),
            prefix,
        }
    }

    pub(super) fn kept_value<'a>(&self, spec: &'a InstanceSpec) -> Option<&'a Text> {
        spec.annotations.get(&self.rest).or(spec.annotations.get(&self.text))
    }

    pub(super) fn is_of_other_mount(&self, name: &str) -> bool {
        name.starts_with(PREFIX) && !name.starts_with(&self.prefix)
    }
}

pub(super) fn checksum(text: &str) -> String {
    format!("{:08x}", crc32c::crc32c(text.as_bytes()))
}

/// Adds or replaces an annotation.
pub fn annotate(spec: &mut InstanceSpec, name: &str, value: &str) {
    let others = spec.annotations.iter().cloned();
    spec.annotations = others.chain([(name.into(), value.into())]).collect();
}
