//! The format of a discovery's cache file: the `Selector` and a `ListResponse`, each with its length.

use prost::Message as _;
use roster_api::v1;

use super::{DiscoveryError, Instances};
use crate::{
    View,
    cache_file::{CacheError, CacheFile, CacheFormat},
};

pub(super) type Cache = CacheFile<ListFormat>;

#[derive(Clone)]
pub(super) struct ListFormat {
    pub(super) selector: v1::Selector,
}

impl CacheFormat for ListFormat {
    type Value = Instances;

    const MAGIC: &[u8] = b"roster instances 1\n";

    fn encode(&self, instances: &Instances) -> Vec<u8> {
        let list = v1::ListResponse {
            instances: instances.iter().map(|instance| v1::Instance::clone(instance)).collect(),
            ..Default::default()
        };
        let selector = self.selector.encode_length_delimited_to_vec();
        [selector, list.encode_length_delimited_to_vec()].concat()
    }

    fn decode(&self, mut contents: &[u8]) -> Option<Instances> {
        let selector = v1::Selector::decode_length_delimited(&mut contents).ok()?;
        let list = v1::ListResponse::decode_length_delimited(&mut contents).ok()?;
        (selector == self.selector).then(|| View::from_list(list).instances().cloned().collect())
    }
}

impl From<CacheError> for DiscoveryError {
    fn from(CacheError { path, source }: CacheError) -> Self {
        Self::Cache { path, source }
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path, sync::Arc};

    use super::*;

    fn cache(path: &Path, namespace: &str) -> Cache {
        let selector = v1::Selector {
            namespace: namespace.into(),
            ..Default::default()
        };
        Cache::new(path.into(), ListFormat { selector })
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
        for length in ListFormat::MAGIC.len()..whole.len() {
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
