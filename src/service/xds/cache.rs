//! Shares encoded endpoints between the streams that subscribe to the same name and prefer the same zone.
//!
//! Apart from that key, endpoints only depend on the service's records in each datacenter. Records are immutable, so
//! the cache compares their addresses. Unlike revisions, those also tell a mirror from its replacement. The cache
//! doesn't authorize: a stream only builds the resources that its caller may read.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use super::{layers::Layer, resources::Resource, target::Target};
use crate::{
    budget::{Budget, Share},
    model::{Instance, datacenter::DatacenterName},
};

/// The limit on the memory of all cached resources. Each stream builds a resource that doesn't fit for itself.
const CACHE_MAX_BYTES: usize = 256 << 20;
/// A weak reference keeps the allocation of a replaced record, though not its fields.
const RECORD_BYTES: usize = size_of::<Weak<Instance>>() + size_of::<Instance>();

/// A resource name and a preferred zone.
type Key = (String, Option<String>);

#[derive(Debug)]
pub(super) struct EndpointCache {
    entries: Mutex<BTreeMap<Key, Entry>>,
    budget: Budget,
}

#[derive(Debug, Default)]
struct Entry {
    handles: usize,
    latest: Option<Version>,
}

/// A resource, and the records from which it was built.
#[derive(Debug)]
struct Version {
    resource: Arc<Resource>,
    /// The weak references keep other records from getting the same addresses.
    records: Vec<(Option<DatacenterName>, Vec<Weak<Instance>>)>,
    _share: Share,
}

/// A stream's reference to an entry. The entry is removed with its last handle.
#[derive(Debug)]
pub(super) struct Handle {
    cache: Arc<EndpointCache>,
    key: Key,
}

impl Default for EndpointCache {
    fn default() -> Self {
        Self::new(CACHE_MAX_BYTES)
    }
}

impl EndpointCache {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self {
            entries: Mutex::default(),
            budget: Budget::new(max_bytes),
        }
    }
}

impl Handle {
    pub(super) fn new(cache: &Arc<EndpointCache>, name: &str, preferred_zone: Option<&str>) -> Self {
        let key = (name.to_owned(), preferred_zone.map(str::to_owned));
        cache.entries.lock().entry(key.clone()).or_default().handles += 1;
        let cache = Arc::clone(cache);
        Self { cache, key }
    }

    /// Estimates the memory of the key, which both the handle and the cache store.
    pub(super) fn estimated_bytes(&self) -> usize {
        let (name, zone) = &self.key;
        size_of::<Entry>() + 2 * (name.len() + zone.as_ref().map_or(0, String::len))
    }

    /// Returns the endpoints of `target` in `layers`. Only calls `build` if the cache doesn't have them.
    pub(super) fn get_or_build(
        &self,
        target: &Target,
        layers: &[Layer],
        build: impl FnOnce() -> Resource,
    ) -> Arc<Resource> {
        // Don't hold the lock while comparing or building, because the async threads take it to drop a handle. Builds
        // run one at a time, so no other stream misses the version meanwhile.
        let latest = self.entry().latest.take();
        if let Some(version) = latest.filter(|version| version.is_current(target, layers)) {
            let resource = Arc::clone(&version.resource);
            self.entry().latest = Some(version);
            return resource;
        }
        let resource = Arc::new(build());
        let is_shared = self.entry().handles > 1;
        if is_shared {
            let version = Version::new(&resource, target, layers, &self.cache.budget);
            self.entry().latest = version;
        }
        resource
    }

    fn entry(&self) -> MappedMutexGuard<'_, Entry> {
        MutexGuard::map(self.cache.entries.lock(), |entries| {
            entries.get_mut(&self.key).expect("a handle keeps its entry")
        })
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        let mut entries = self.cache.entries.lock();
        match entries.get_mut(&self.key) {
            Some(entry) if entry.handles > 1 => entry.handles -= 1,
            _ => drop(entries.remove(&self.key)),
        }
    }
}

impl Version {
    /// Returns `None` if the version doesn't fit in `budget`.
    fn new(resource: &Arc<Resource>, target: &Target, layers: &[Layer], budget: &Budget) -> Option<Self> {
        let mut records = Vec::new();
        let mut bytes = resource.bytes.len();
        for (datacenter, state) in layers {
            let instances: Vec<_> = target.instances(state).map(Arc::downgrade).collect();
            bytes += instances.len() * RECORD_BYTES;
            records.push((datacenter.clone(), instances));
        }
        Some(Self {
            resource: Arc::clone(resource),
            records,
            _share: budget.try_acquire(None, bytes).ok()?,
        })
    }

    fn is_current(&self, target: &Target, layers: &[Layer]) -> bool {
        let mut pairs = self.records.iter().zip(layers);
        self.records.len() == layers.len()
            && pairs.all(|((built_for, records), (datacenter, state))| {
                let current = target.instances(state).map(Arc::as_ptr);
                built_for == datacenter && records.iter().map(Weak::as_ptr).eq(current)
            })
    }
}
