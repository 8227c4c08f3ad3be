//! A minimal error type that holds a human-readable message.

use std::fmt::Display;

/// An error message.
#[derive(Debug)]
pub(crate) struct Error(pub(crate) String);

impl<E: Display> From<E> for Error {
    fn from(error: E) -> Self {
        Self(error.to_string())
    }
}

/// Adds context to errors.
pub(crate) trait ResultExt<T> {
    /// Prefixes the error message with the action that failed.
    fn context(self, action: impl Display) -> Result<T, Error>;
}

impl<T, E: Into<Error>> ResultExt<T> for Result<T, E> {
    fn context(self, action: impl Display) -> Result<T, Error> {
        self.map_err(|error| Error(format!("{action}: {}", error.into().0)))
    }
}
