//! A source as the place to which `--copy-back` writes.
//!
//! Each copy carries its import's id at the source itself. Any run therefore recognizes it, even without the journal.

use std::{fmt, time::Duration};

use crate::{cli::failure::Failure, model::Instance, mount::Mounts};

/// The name under which a copy has its [`ImportId`].
pub(super) const MARK: &str = "roster-copy";
/// The time for which copies outlive a killed import, at the sources that can expire them.
pub(super) const COPY_TTL: Duration = Duration::from_hours(1);
pub(in crate::cli::import) const CONCURRENT_WRITES: usize = 8;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::cli::import) struct ImportId(pub(in crate::cli::import) u32);

impl ImportId {
    pub(in crate::cli::import) fn parse(text: &str) -> Option<Self> {
        u32::from_str_radix(text, 16).ok().map(Self)
    }
}

impl fmt::Display for ImportId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

/// Every write is safe to repeat.
#[tonic::async_trait]
pub(in crate::cli::import) trait CopyHost: Send + Sync {
    /// Returns the name and the content of each entry that shows the instance to the source's clients.
    fn render(&self, id: ImportId, instance: &Instance, node_mounts: &Mounts) -> Vec<(String, String)>;

    /// Describes what the copies of an instance lack, because the source can't store it.
    fn omissions(&self, _instance: &Instance) -> Option<String> {
        None
    }

    /// Fails if the source lets the import write nothing. The first copy would only show that once a service has moved.
    async fn check_permission(&self, _id: ImportId) -> Result<(), Failure> {
        Ok(())
    }

    /// Creates or updates a copy. Returns false if somebody else has an entry with that name.
    async fn put_copy(&self, id: ImportId, name: &str, content: &str) -> Result<bool, Failure>;

    /// Removes a copy, unless somebody else has replaced it.
    async fn remove_copy(&self, id: ImportId, name: &str) -> Result<(), Failure>;

    /// Keeps the copies from expiring. It is also called before the first one is written.
    async fn renew_copies(&self, _id: ImportId, _names: Vec<String>) -> Result<(), Failure> {
        Ok(())
    }

    /// Removes what the copies have needed, once they are all gone.
    async fn clean_up(&self, _id: ImportId) -> Result<(), Failure> {
        Ok(())
    }
}
