//! Keeps a discovery's list in a file: [`MAGIC`], the `Selector` with its length, and a `ListResponse` with its length.

use std::{
    fs::{self, File},
    io::{self, Read as _, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use prost::Message as _;
use roster_api::v1;
use tokio::{sync::watch, task::spawn_blocking, time::sleep};

use super::{DiscoveryError, Instances};
use crate::{View, random::random_u64};

const MAGIC: &[u8] = b"roster instances 1\n";
const SAVE_INTERVAL_MIN: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Cache {
    path: PathBuf,
    selector: v1::Selector,
}

impl Cache {
    pub(super) fn new(path: PathBuf, selector: v1::Selector) -> Self {
        Self { path, selector }
    }

    /// Returns the cached list, if there is one for this selector. Fails for a file that is no cache, so that a wrong
    /// path doesn't destroy it.
    pub(super) async fn load(&self) -> Result<Option<Instances>, DiscoveryError> {
        self.on_blocking_thread(|cache| {
            let Some(contents) = read_after_magic(&cache.path)? else {
                return Ok(None);
            };
            let instances = cache.decode(&contents);
            if instances.is_none() {
                let path = cache.path.display();
                tracing::warn!(%path, "ignoring the cache file: it is damaged, or belongs to another selector");
            }
            Ok(instances)
        })
        .await
    }

    /// Returns the time since the file was written, or the maximum if that is unknown.
    pub(super) async fn age(&self) -> Duration {
        let written_at = self
            .on_blocking_thread(|cache| fs::metadata(&cache.path)?.modified())
            .await;
        written_at
            .ok()
            .and_then(|at| at.elapsed().ok())
            .unwrap_or(Duration::MAX)
    }

    pub(super) async fn save(&self, instances: Instances) -> Result<(), DiscoveryError> {
        self.on_blocking_thread(move |cache| replace_file(&cache.path, &cache.encode(&instances)))
            .await
    }

    /// Saves each change, and retries until a failed one is saved.
    pub(super) async fn follow(self, mut changes: watch::Receiver<Instances>) {
        let mut is_failing = false;
        while is_failing || changes.changed().await.is_ok() {
            let instances = Arc::clone(&changes.borrow_and_update());
            let result = self.save(instances).await;
            if let (Err(error), false) = (&result, is_failing) {
                tracing::warn!(%error, "cannot save the instances");
            }
            is_failing = result.is_err();
            sleep(SAVE_INTERVAL_MIN).await;
        }
    }

    async fn on_blocking_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> Result<T, DiscoveryError> {
        let cache = self.clone();
        let result = spawn_blocking(move || work(&cache)).await;
        let result = result.unwrap_or_else(|error| Err(io::Error::other(error)));
        let path = self.path.clone();
        result.map_err(|source| DiscoveryError::Cache { path, source })
    }

    fn encode(&self, instances: &Instances) -> Vec<u8> {
        let list = v1::ListResponse {
            instances: instances.iter().map(|instance| v1::Instance::clone(instance)).collect(),
            ..Default::default()
        };
        let selector = self.selector.encode_length_delimited_to_vec();
        [MAGIC, &selector, &list.encode_length_delimited_to_vec()].concat()
    }

    fn decode(&self, mut contents: &[u8]) -> Option<Instances> {
        let selector = v1::Selector::decode_length_delimited(&mut contents).ok()?;
        let list = v1::ListResponse::decode_length_delimited(&mut contents).ok()?;
        (selector == self.selector).then(|| View::from_list(list).instances().cloned().collect())
    }
}

/// Returns `None` if the file is missing or empty.
fn read_after_magic(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let mut file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result?,
    };
    let mut start = Vec::new();
    (&file).take(MAGIC.len() as u64).read_to_end(&mut start)?;
    if !file.metadata()?.is_file() || !(start.is_empty() || start == MAGIC) {
        return Err(io::Error::other("it exists, and isn't a cache of this library"));
    }
    let mut contents = Vec::new();
    file.read_to_end(&mut contents)?;
    Ok((start == MAGIC).then_some(contents))
}

/// Replaces a file atomically. Several processes may do so at once.
fn replace_file(path: &Path, contents: &[u8]) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    let temporary = path.with_added_extension(format!("{:016x}.tmp", random_u64()));
    let mut file = File::create_new(&temporary)?;
    let result = file
        .write_all(contents)
        .and_then(|()| file.sync_data())
        .and_then(|()| fs::rename(&temporary, path));
    if result.is_err() {
        // The first error is the one to report.
        let _ = fs::remove_file(&temporary);
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cache(path: &Path, namespace: &str) -> Cache {
        let selector = v1::Selector {
            namespace: namespace.into(),
            ..Default::default()
        };
        Cache::new(path.into(), selector)
    }

    #[tokio::test]
    async fn only_a_whole_list_of_the_same_selector_is_loaded() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new/web");
        let instances = Instances::from([Arc::new(v1::Instance {
            key: Some(v1::InstanceKey::default()),
            address: "10.0.0.7".into(),
            ..Default::default()
        })]);
        assert_eq!(cache(&path, "a").load().await.unwrap(), None);
        cache(&path, "a").save(Arc::clone(&instances)).await.unwrap();
        assert_eq!(cache(&path, "a").load().await.unwrap(), Some(instances));
        assert_eq!(cache(&path, "b").load().await.unwrap(), None);

        let whole = fs::read(&path).unwrap();
        for length in MAGIC.len()..whole.len() {
            fs::write(&path, &whole[..length]).unwrap();
            assert_eq!(cache(&path, "a").load().await.unwrap(), None, "{length} bytes");
        }
    }

    #[tokio::test]
    async fn other_files_are_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert_eq!(cache(file.path(), "a").load().await.unwrap(), None);
        fs::write(&file, "port = 8080\n").unwrap();
        let error = cache(file.path(), "a").load().await.unwrap_err();
        assert!(error.to_string().contains("isn't a cache"), "{error}");
    }
}
