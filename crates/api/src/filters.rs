//! Adds the common conditions to a selector.

use crate::v1::{self, r#match::Op};

impl v1::Selector {
    /// Selects only instances with this tag. Repeat it to require several.
    #[must_use]
    pub fn with_tag(self, tag: &str) -> Self {
        self.with_value("tag", tag)
    }

    /// Selects only instances of exactly this version.
    #[must_use]
    pub fn with_version(self, version: &str) -> Self {
        self.with_value("version", version)
    }

    /// Selects only instances with this metadata entry.
    #[must_use]
    pub fn with_metadata(self, key: &str, value: &str) -> Self {
        self.with_value(&format!("metadata.{key}"), value)
    }

    pub(crate) fn with_value(mut self, field: &str, value: &str) -> Self {
        self.matches.push(v1::Match {
            field: field.into(),
            op: Op::In.into(),
            values: vec![value.into()],
        });
        self
    }
}
