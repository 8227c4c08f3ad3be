//! Loads and reloads the CA and the client certificate of `--check-tls`.

use std::{
    convert::Infallible,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;
use roster_api::tls::parse_roots;

use super::tls::Connectors;
use crate::{
    blocking,
    tls::{CERTIFICATE_FILE, KEY_FILE, KeyPairFiles, PemFile, ReloadSchedule, TlsError, path_expiry},
};

const CA_FILE: &str = "ca.crt";

#[derive(Default, PartialEq)]
struct Files {
    ca: Option<PemFile>,
    pair: Option<KeyPairFiles>,
}

impl Files {
    /// Reads the files that exist. Those in `previous` are required, so that checks don't fail while one is replaced.
    fn read(directory: &Path, previous: &Self) -> Result<Self, TlsError> {
        let exists = |name| directory.join(name).try_exists().map_err(TlsError::at(directory));
        let has_ca = previous.ca.is_some() || exists(CA_FILE)?;
        let has_pair = previous.pair.is_some() || exists(CERTIFICATE_FILE)? || exists(KEY_FILE)?;
        if !has_ca && !has_pair {
            let reason = format!("expected a directory with {CA_FILE}, or with {CERTIFICATE_FILE} and {KEY_FILE}");
            return Err(TlsError::at(directory)(reason));
        }
        Ok(Self {
            ca: has_ca.then(|| PemFile::read(directory.join(CA_FILE))).transpose()?,
            pair: has_pair.then(|| KeyPairFiles::read(directory)).transpose()?,
        })
    }
}

pub(super) struct Loaded {
    files: Files,
    expires_at: Option<SystemTime>,
    pub(super) connectors: Connectors,
}

impl Loaded {
    fn new(files: Files) -> Result<Self, TlsError> {
        let parse_ca = |ca: &PemFile| parse_roots(&ca.pem).map_err(TlsError::at(&ca.path));
        let roots = files.ca.as_ref().map(parse_ca).transpose()?;
        let pair = files.pair.as_ref().map(KeyPairFiles::parse).transpose()?;
        Ok(Self {
            files,
            expires_at: pair.as_ref().map(|pair| path_expiry(&pair.cert, &[])),
            connectors: Connectors::new(roots, pair),
        })
    }
}

pub(crate) struct Credentials {
    directory: PathBuf,
    current: Mutex<Arc<Loaded>>,
}

impl Credentials {
    pub(crate) fn load(directory: &Path) -> Result<Self, TlsError> {
        let loaded = Loaded::new(Files::read(directory, &Files::default())?)?;
        Ok(Self {
            directory: directory.into(),
            current: Mutex::new(Arc::new(loaded)),
        })
    }

    pub(super) fn current(&self) -> Arc<Loaded> {
        Arc::clone(&self.current.lock())
    }

    pub(crate) async fn reload_periodically(self: Arc<Self>) -> Infallible {
        let mut schedule = ReloadSchedule::default();
        let time_until = |end: SystemTime| end.duration_since(SystemTime::now()).unwrap_or_default();
        loop {
            let expires_at = self.current().expires_at;
            schedule.wait(expires_at.map_or(Duration::MAX, time_until)).await;
            let credentials = Arc::clone(&self);
            if let Ok(result) = blocking::run(move || credentials.reload()).await {
                schedule.report(&[result]);
            }
        }
    }

    /// Returns true if the files have changed. Blocks on disk I/O.
    fn reload(&self) -> Result<bool, TlsError> {
        let previous = self.current();
        let files = Files::read(&self.directory, &previous.files)?;
        if files == previous.files {
            return Ok(false);
        }
        *self.current.lock() = Arc::new(Loaded::new(files)?);
        Ok(true)
    }
}
