//! Selects the datacenter that a list or a watch reads.
//!
//! The choice is a condition of the selector, so that a node without datacenters rejects it. It would ignore a new
//! field of the request, and return its own instances.

use crate::v1;

/// The name of the condition's field.
pub const FIELD: &str = "datacenter";
/// Stands for the local datacenter if a selected instance serves there, and otherwise for the first remote with one.
pub const ANY: &str = "any";

impl v1::Selector {
    /// Selects the instances in the datacenter `name`, which may be [`ANY`]. A list must then ask for `STALE`.
    #[must_use]
    pub fn in_datacenter(mut self, name: &str) -> Self {
        self.matches.retain(|condition| condition.field != FIELD);
        self.with_value(FIELD, name)
    }

    /// Returns the datacenter that the selector names.
    #[must_use]
    pub fn datacenter(&self) -> Option<&str> {
        let condition = self.matches.iter().find(|condition| condition.field == FIELD)?;
        condition.values.first().map(String::as_str)
    }
}

impl v1::ListRequest {
    /// Returns a request for the most recent state that a node can serve: a linearizable read, unless the selector
    /// names a datacenter.
    #[must_use]
    pub fn latest(selector: v1::Selector) -> Self {
        let consistency = v1::read_options::Consistency::Stale.into();
        Self {
            read: selector.datacenter().map(|_| v1::ReadOptions {
                consistency,
                ..Default::default()
            }),
            selector: Some(selector),
            ..Default::default()
        }
    }
}
