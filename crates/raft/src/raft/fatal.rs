//! Reports fatal errors, which require the process to exit.

use tokio::sync::watch;

use super::codec::CodecError;

/// A shared slot for the first fatal error. The process must exit once the slot holds an error.
#[derive(Clone, Debug, Default)]
pub struct FatalErrorSlot(watch::Sender<Option<String>>);

impl FatalErrorSlot {
    /// Stores `reason`, unless an error has already been reported.
    pub fn report(&self, reason: String) {
        self.0.send_if_modified(|first| {
            let is_first = first.is_none();
            first.get_or_insert(reason);
            is_first
        });
    }

    /// Reports `error` as fatal if a newer version wrote the data, because this node can never read that data. Returns
    /// `error`.
    pub(super) fn report_if_newer_version(&self, error: CodecError) -> CodecError {
        if matches!(error, CodecError::NewerVersion(_)) {
            self.report(error.to_string());
        }
        error
    }

    pub fn reason(&self) -> Option<String> {
        self.0.borrow().clone()
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Option<String>> {
        self.0.subscribe()
    }
}
