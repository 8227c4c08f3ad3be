//! A live list of instances that many readers share, and that outlasts an outage of the cluster.

mod cache;
mod follow;
mod list;
mod listed;

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use roster_api::v1::{self, selector::Scope};
use tokio_util::task::AbortOnDropHandle;

pub use self::list::Instances;
pub(crate) use self::list::Subscriber;
use self::{
    cache::{Cache, ListFormat},
    follow::Follower,
    list::SharedList,
    listed::Listed,
};
use crate::{
    Client, ClockInstant, Error,
    first_read::{NotCurrent, Reading as _},
};

/// The optional behaviour of a [`Discovery`].
#[derive(Clone, Debug, Default)]
pub struct DiscoveryOptions {
    /// A file that keeps the list, so that a process can start while the cluster is unavailable. Each selector needs a
    /// file of its own.
    pub cache_file: Option<PathBuf>,
    /// If the list becomes empty, the previous list stays in use for this time. That bridges the moment in which a
    /// recreated cluster waits for the instances to register again.
    pub empty_grace: Duration,
}

/// The reason why a [`Discovery`] didn't start.
#[derive(Debug, thiserror::Error)]
pub enum DiscoveryError {
    /// The cluster rejected the request, or neither a node nor the cache file has a list.
    #[error(transparent)]
    Call(#[from] Error),
    /// The cache file can't be read or written, or has other contents.
    #[error("cannot use the cache file {}: {source}", path.display())]
    Cache {
        /// The path of the file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

/// The instances that match a selector, kept up to date in the background. Reading them does no I/O.
///
/// A discovery leaves a hung or cut-off node within 3 s. If no node can serve it, it keeps the last list, and its
/// [age](Discovery::age) grows. Clones share the list, and the watch ends when the last one is dropped.
#[derive(Clone, Debug)]
pub struct Discovery {
    list: Arc<SharedList>,
    selector: Arc<v1::Selector>,
    _tasks: Arc<Vec<AbortOnDropHandle<()>>>,
}

impl Client {
    /// Returns the selector for the instances of a service that can receive traffic.
    #[must_use]
    pub fn serving_selector(&self, service: &str) -> v1::Selector {
        let selector = v1::Selector {
            namespace: self.namespace.clone(),
            scope: Some(Scope::Services(v1::Services {
                names: vec![service.into()],
            })),
            serving: true,
            ..Default::default()
        };
        match &self.datacenter {
            Some(name) => selector.in_datacenter(name),
            None => selector,
        }
    }

    /// Starts a [`Discovery`] of the instances of a service that can receive traffic.
    pub async fn discover(&self, service: &str) -> Result<Discovery, DiscoveryError> {
        let selector = self.serving_selector(service);
        Discovery::start(self.clone(), selector, DiscoveryOptions::default()).await
    }
}

impl Discovery {
    /// Reads the list and starts following it. The list includes every write that was acknowledged before this call,
    /// unless the selector names a datacenter, or no quorum responds within half of the client's timeout. It then comes
    /// from a single node or from the cache file, and [`Discovery::age`] says how old it is.
    pub async fn start(
        client: Client,
        selector: v1::Selector,
        options: DiscoveryOptions,
    ) -> Result<Self, DiscoveryError> {
        let format = ListFormat {
            selector: selector.clone(),
        };
        let cache = options.cache_file.map(|path| Cache::new(path, format));
        let cached = match &cache {
            Some(cache) => cache.load().await?,
            None => None,
        };
        let list = Arc::new(SharedList::default());
        let show = |listed: &Listed| {
            list.replace(listed.view.instances().cloned().collect());
            list.set_origin(listed.origin.clone());
        };
        let listed = match Listed::read_first(&client, &selector).await {
            Ok(listed) => {
                show(&listed);
                Some(listed)
            }
            Err(NotCurrent { error, stale }) => {
                let cache_age = match &cache {
                    Some(cache) if cached.is_some() => Some(cache.age().await),
                    _ => None,
                };
                if let Some(stale) = stale.filter(|it| cache_age.is_none_or(|age| it.is_younger_than(age))) {
                    tracing::warn!(%error, "cluster is unavailable, using a node's stale instances");
                    show(&stale);
                } else if let Some(cached) = cached.filter(|_| !error.is_permanent()) {
                    tracing::warn!(%error, "cluster is unavailable, using the cached instances");
                    list.replace(cached);
                } else {
                    return Err(error.into());
                }
                list.set_error(Some(error));
                None
            }
        };
        let mut tasks = Vec::new();
        if let Some(cache) = cache {
            if listed.is_some() {
                cache.save(list.instances()).await?;
            }
            tasks.push(AbortOnDropHandle::new(tokio::spawn(cache.follow(list.changes()))));
        }
        let follower = Follower::new(client, selector.clone(), Arc::clone(&list), options.empty_grace);
        tasks.push(AbortOnDropHandle::new(tokio::spawn(follower.run(listed))));
        Ok(Self {
            list,
            selector: Arc::new(selector),
            _tasks: Arc::new(tasks),
        })
    }

    /// Returns the instances, ordered by key.
    #[must_use]
    pub fn instances(&self) -> Instances {
        self.list.instances()
    }

    /// Returns an upper bound on the age of the list: it includes every write that was acknowledged longer ago. With a
    /// healthy cluster, the bound stays below 3 s, and changes arrive within milliseconds.
    ///
    /// Returns `None` for a list from the cache file or from a node that has had no quorum since its start, and for a
    /// moment after a change of datacenters.
    #[must_use]
    pub fn age(&self) -> Option<Duration> {
        self.list.origin().current_at.map(ClockInstant::elapsed)
    }

    /// Returns the datacenter that the list comes from, if the selector names one.
    #[must_use]
    pub fn datacenter(&self) -> Option<String> {
        Some(self.list.origin().datacenter).filter(|name| !name.is_empty())
    }

    /// Returns the latest error while no node serves the watch.
    #[must_use]
    pub fn error(&self) -> Option<Error> {
        self.list.error()
    }

    /// Waits until the list satisfies `condition`, and returns that list. To wait for the next change, test
    /// `!Arc::ptr_eq` with the previous list.
    pub async fn wait_for(&self, mut condition: impl FnMut(&Instances) -> bool) -> Instances {
        let mut changes = self.list.changes();
        loop {
            let instances = Arc::clone(&changes.borrow_and_update());
            if condition(&instances) {
                return instances;
            }
            changes.changed().await.expect("this discovery holds the sender");
        }
    }

    /// Gives `subscriber` the current list, and then each new one before any reader sees it.
    pub(crate) fn subscribe(&self, subscriber: &Arc<dyn Subscriber>) {
        self.list.subscribe(subscriber);
    }

    /// Names the selected services, for error messages.
    pub(crate) fn describe(&self) -> String {
        let services = match &self.selector.scope {
            Some(Scope::Services(services)) => services.names.join(", "),
            Some(Scope::ServicePrefix(prefix)) => format!("{prefix}*"),
            Some(Scope::AllServices(_)) | None => "any service".into(),
        };
        match self.selector.namespace.as_str() {
            "" => services,
            namespace => format!("{services} in the namespace {namespace}"),
        }
    }
}
