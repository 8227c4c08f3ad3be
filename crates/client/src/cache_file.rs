//! A file that keeps the last result of a discovery or of a watched key, for a start without the cluster.

use std::{
    fs::{self, File},
    io::{self, Read as _, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

use tempfile::NamedTempFile;
use tokio::{sync::watch, task::spawn_blocking, time::sleep};

const SAVE_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The contents of one kind of cache file.
pub(crate) trait CacheFormat: Clone + Send + Sync + 'static {
    type Value: Clone + Send + Sync + 'static;

    /// The first line of the file.
    const MAGIC: &[u8];

    fn encode(&self, value: &Self::Value) -> Vec<u8>;

    /// Returns `None` if the contents are damaged, or belong to another selector or key.
    fn decode(&self, contents: &[u8]) -> Option<Self::Value>;
}

/// A cache file that can't be read or written, or has other contents.
#[derive(Debug, thiserror::Error)]
#[error("cannot use the cache file {}: {source}", path.display())]
pub(crate) struct CacheError {
    pub(crate) path: PathBuf,
    pub(crate) source: io::Error,
}

#[derive(Clone)]
pub(crate) struct CacheFile<F> {
    path: PathBuf,
    format: F,
}

impl<F: CacheFormat> CacheFile<F> {
    pub(crate) fn new(path: PathBuf, format: F) -> Self {
        Self { path, format }
    }

    /// Returns the cached value, if there is one. Fails for a file that is no cache, so that a wrong path doesn't
    /// destroy it.
    pub(crate) async fn load(&self) -> Result<Option<F::Value>, CacheError> {
        self.on_blocking_thread(|cache| {
            let Some(contents) = read_after_magic(&cache.path, F::MAGIC)? else {
                return Ok(None);
            };
            let value = cache.format.decode(&contents);
            if value.is_none() {
                let path = cache.path.display();
                tracing::warn!(%path, "ignoring the cache file: it is damaged, or belongs to another selector or key");
            }
            Ok(value)
        })
        .await
    }

    /// Returns the time since the file was written, or the maximum if that is unknown.
    pub(crate) async fn age(&self) -> Duration {
        let written_at = self
            .on_blocking_thread(|cache| fs::metadata(&cache.path)?.modified())
            .await;
        written_at
            .ok()
            .and_then(|at| at.elapsed().ok())
            .unwrap_or(Duration::MAX)
    }

    pub(crate) async fn save(&self, value: F::Value) -> Result<(), CacheError> {
        self.on_blocking_thread(move |cache| {
            replace_file(&cache.path, &[F::MAGIC, &cache.format.encode(&value)].concat())
        })
        .await
    }

    /// Saves each change, and retries until a failed one is saved.
    pub(crate) async fn follow(self, mut changes: watch::Receiver<F::Value>) {
        let mut is_failing = false;
        while is_failing || changes.changed().await.is_ok() {
            let value = changes.borrow_and_update().clone();
            let result = self.save(value).await;
            if let (Err(error), false) = (&result, is_failing) {
                tracing::warn!(%error, "cannot update the cache file");
            }
            is_failing = result.is_err();
            sleep(SAVE_INTERVAL_MIN).await;
        }
    }

    async fn on_blocking_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> Result<T, CacheError> {
        let cache = self.clone();
        let result = spawn_blocking(move || work(&cache)).await;
        let result = result.unwrap_or_else(|error| Err(io::Error::other(error)));
        let path = self.path.clone();
        result.map_err(|source| CacheError { path, source })
    }
}

/// Returns `None` if the file is missing or empty.
fn read_after_magic(path: &Path, magic: &[u8]) -> io::Result<Option<Vec<u8>>> {
    let mut file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result?,
    };
    let mut start = Vec::new();
    (&file).take(magic.len() as u64).read_to_end(&mut start)?;
    if !file.metadata()?.is_file() || !(start.is_empty() || start == magic) {
        return Err(io::Error::other("it exists, and isn't a cache of this library"));
    }
    let mut contents = Vec::new();
    file.read_to_end(&mut contents)?;
    Ok((start == magic).then_some(contents))
}

/// Replaces a file atomically. Several processes may do so at once. Only the owner can read the new file, which matters
/// because the value of a key may be a secret.
fn replace_file(path: &Path, contents: &[u8]) -> io::Result<()> {
    let directory = path.parent().unwrap_or(path);
    fs::create_dir_all(directory)?;
    let mut file = NamedTempFile::new_in(directory)?;
    file.write_all(contents)?;
    file.as_file().sync_data()?;
    file.persist(path)?;
    Ok(())
}
