//! A file with certificates or a key, and the errors that name such a file.

use std::{
    fmt::Display,
    path::{Path, PathBuf},
};

use roster_api::input::text_file;

#[derive(Debug, thiserror::Error)]
#[error("{}: {reason}", path.display())]
pub struct TlsError {
    path: PathBuf,
    reason: String,
}

impl TlsError {
    /// Returns a function that attributes an error to a file.
    pub fn at<E: Display>(path: &Path) -> impl FnOnce(E) -> Self {
        move |error| Self {
            path: path.to_owned(),
            reason: error.to_string(),
        }
    }
}

/// A file and its contents. It doesn't implement `Debug`, because it may hold a private key.
#[derive(PartialEq)]
pub struct PemFile {
    pub path: PathBuf,
    pub pem: Vec<u8>,
}

impl PemFile {
    pub fn read(path: PathBuf) -> Result<Self, TlsError> {
        let pem = text_file::read_bytes(&path).map_err(TlsError::at(&path))?;
        Ok(Self { path, pem })
    }
}
