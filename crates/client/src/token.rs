//! The token that a client sends with each call.

use std::{
    fmt, fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use roster_api::input::text_file;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

/// The interval at which a token file is reloaded, so that the client picks up a new token before the old token is
/// revoked.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The grace period after a token change. A call that is rejected during this period may have been sent with the old
/// token.
const REPLACEMENT_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// A token, or a file that holds one. Clones share their state. `Debug` doesn't show the secret.
#[derive(Clone)]
pub struct Token(Arc<Mutex<State>>);

struct State {
    authorization: AsciiMetadataValue,
    file: Option<PathBuf>,
    read_at: Instant,
    replaced_at: Option<Instant>,
}

impl Token {
    /// Creates a token from its secret.
    pub fn new(secret: &str) -> io::Result<Self> {
        Ok(Self::with_source(authorization(secret)?, None))
    }

    /// Reads a token from a file. The client reloads the file to pick up changes. If the cluster rejects the token,
    /// watches and registrations keep retrying until the file contains a valid token. A registration that has succeeded
    /// before also keeps retrying if the new token lacks the required grant.
    pub fn from_file(path: &Path) -> io::Result<Self> {
        Ok(Self::with_source(read(path)?, Some(path.into())))
    }

    fn with_source(authorization: AsciiMetadataValue, file: Option<PathBuf>) -> Self {
        Self(Arc::new(Mutex::new(State {
            authorization,
            file,
            read_at: Instant::now(),
            replaced_at: None,
        })))
    }

    /// Adds the token to the metadata of a call.
    pub fn add_to(&self, metadata: &mut MetadataMap) {
        let mut state = self.state();
        if state.file.is_some() && state.read_at.elapsed() >= RELOAD_INTERVAL {
            state.reload();
        }
        metadata.insert("authorization", state.authorization.clone());
    }

    /// Reads the file again, because a node has rejected the token.
    pub(crate) fn on_rejection(&self) -> TokenReplacement {
        let mut state = self.state();
        state.reload();
        match state.replaced_at {
            Some(time) if time.elapsed() < REPLACEMENT_GRACE_PERIOD => TokenReplacement::Available,
            _ if state.file.is_some() => TokenReplacement::Possible,
            _ => TokenReplacement::Impossible,
        }
    }

    pub(crate) fn has_file(&self) -> bool {
        self.state().file.is_some()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Indicates whether a replacement for a rejected token is available, or may become available later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TokenReplacement {
    Impossible,
    Possible,
    Available,
}

impl State {
    fn reload(&mut self) {
        let Some(path) = &self.file else { return };
        self.read_at = Instant::now();
        match read(path) {
            Ok(authorization) if authorization == self.authorization => {}
            Ok(authorization) => (self.authorization, self.replaced_at) = (authorization, Some(self.read_at)),
            // The file may be in the middle of being replaced.
            Err(error) => tracing::debug!(%error, "cannot read the token file; keeping the previous token"),
        }
    }
}

fn read(path: &Path) -> io::Result<AsciiMetadataValue> {
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
    }
    authorization(&text_file::read(path)?)
}

fn authorization(secret: &str) -> io::Result<AsciiMetadataValue> {
    let secret = text_file::trim_secret(secret);
    if !(1..=1_024).contains(&secret.len()) || !secret.bytes().all(|byte| byte.is_ascii_graphic()) {
        let message = "expected a single token without spaces, as printed by `roster auth token create`";
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    let mut value: AsciiMetadataValue = format!("Bearer {secret}").parse().map_err(io::Error::other)?;
    value.set_sensitive(true);
    Ok(value)
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}
