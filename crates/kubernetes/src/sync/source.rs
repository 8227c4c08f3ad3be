//! Lists and watches the labelled Services and their EndpointSlices.
//!
//! After any error, all watches start again with a new list. The earlier objects stay until that list is complete, so a
//! missing object has really been deleted.

use std::{collections::BTreeSet, error::Error as StdError, fmt::Debug, iter, mem, time::Duration};

use futures_util::{
    FutureExt as _, StreamExt as _, TryStreamExt as _,
    future::{self, BoxFuture},
    stream::{BoxStream, SelectAll},
};
use http::StatusCode;
use k8s_openapi::{
    NamespaceResourceScope,
    api::{core::v1::Service, discovery::v1::EndpointSlice},
    serde::de::DeserializeOwned,
};
use kube::{
    Api, Client, Resource,
    core::Status,
    runtime::watcher::{self, Event, watcher},
};

use super::{
    Config, Error,
    kubeconfig::{WATCH_SECONDS, connect},
    objects::{Object, Objects},
};

/// The label of the Services to sync. Kubernetes copies it to their slices.
pub(super) const SYNC_LABEL: &str = "roster/sync";
/// The pause between two lists, for disputes and after errors.
const LIST_INTERVAL_MIN: Duration = Duration::from_secs(2);
const LIST_INTERVAL_MAX: Duration = Duration::from_secs(60);

enum Message {
    Put(Object),
    Remove(Object),
    ListComplete,
}

type Messages = BoxStream<'static, watcher::Result<Message>>;

pub(super) enum Update {
    /// A complete list has replaced all objects.
    Listed,
    /// The sources of these Roster services have changed.
    Changed(BTreeSet<String>),
    /// The watches have ended, and stay so until [`Source::list`] is called.
    Failed(Error),
}

pub(super) struct Source {
    config: Config,
    /// `None` after an error, which expired credentials may have caused.
    client: Option<Client>,
    /// The client of a list whose watches aren't open yet.
    connecting: Option<BoxFuture<'static, Result<Client, Error>>>,
    watches: SelectAll<Messages>,
    /// The number of watches whose list isn't complete, and the objects so far.
    listing: Option<(usize, Objects)>,
    /// The least time between the starts of two lists.
    pub(super) list_interval: Duration,
    pub(super) objects: Objects,
}

impl Source {
    pub(super) async fn new(config: &Config) -> Result<Self, Error> {
        Ok(Self {
            config: config.clone(),
            client: Some(connect(config.clone()).await?),
            connecting: None,
            watches: SelectAll::new(),
            listing: None,
            list_interval: LIST_INTERVAL_MIN,
            objects: Objects::default(),
        })
    }

    /// Starts over. The list reflects every change that Kubernetes has made before this call.
    pub(super) fn list(&mut self) {
        self.watches.clear();
        self.listing = Some((0, Objects::default()));
        self.connecting = Some(match self.client.clone() {
            Some(client) => future::ok(client).boxed(),
            None => connect(self.config.clone()).boxed(),
        });
    }

    fn open_watches(&mut self, client: Client) {
        let watches = [
            self.watch::<Service>(&client, Object::Service),
            self.watch::<EndpointSlice>(&client, Object::Slice),
        ];
        self.listing = Some((watches.len(), Objects::default()));
        self.watches = watches.into_iter().collect();
        self.client = Some(client);
    }

    pub(super) fn is_listing(&self) -> bool {
        self.listing.is_some()
    }

    fn watch<K>(&self, client: &Client, wrap: fn(Box<K>) -> Object) -> Messages
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + DeserializeOwned + Send,
        K: 'static,
    {
        let api: Api<K> = match &self.config.from_namespace {
            Some(namespace) => Api::namespaced(client.clone(), namespace),
            None => Api::all(client.clone()),
        };
        let config = watcher::Config::default()
            .labels(&format!("{SYNC_LABEL}=true"))
            .timeout(WATCH_SECONDS);
        let to_message = move |event| async move {
            Ok(match event {
                Event::Apply(object) | Event::InitApply(object) => Some(Message::Put(wrap(Box::new(object)))),
                Event::Delete(object) => Some(Message::Remove(wrap(Box::new(object)))),
                Event::InitDone => Some(Message::ListComplete),
                Event::Init => None,
            })
        };
        watcher(api, config).try_filter_map(to_message).boxed()
    }

    /// Waits for the next update. Cancel-safe.
    pub(super) async fn next(&mut self) -> Update {
        if let Some(connecting) = &mut self.connecting {
            let result = connecting.await;
            (self.connecting, self.listing) = (None, None);
            match result {
                Ok(client) => self.open_watches(client),
                Err(error) => return Update::Failed(error),
            }
        }
        loop {
            let Some(result) = self.watches.next().await else {
                return future::pending().await;
            };
            match result {
                Ok(message) => {
                    if let Some(update) = self.apply(message) {
                        return update;
                    }
                }
                Err(error) => {
                    self.watches.clear();
                    self.listing = None;
                    match status_of(&error).filter(|status| status.code == StatusCode::TOO_MANY_REQUESTS) {
                        Some(status) => self.list_interval = interval_after_overload(self.list_interval, status),
                        None => self.client = None,
                    }
                    return Update::Failed(Error::Kubernetes(describe(&error)));
                }
            }
        }
    }

    fn apply(&mut self, message: Message) -> Option<Update> {
        let objects = self.listing.as_mut().map_or(&mut self.objects, |(_, objects)| objects);
        let affected = match message {
            Message::Put(object) => BTreeSet::from_iter(objects.put(object)),
            Message::Remove(object) => BTreeSet::from_iter(objects.remove(&object)),
            Message::ListComplete => return self.complete_list(),
        };
        self.listing.is_none().then_some(Update::Changed(affected))
    }

    fn complete_list(&mut self) -> Option<Update> {
        let (incomplete, objects) = self.listing.as_mut()?;
        *incomplete -= 1;
        if *incomplete > 0 {
            return None;
        }
        self.objects = mem::take(objects);
        self.listing = None;
        self.list_interval = LIST_INTERVAL_MIN;
        Some(Update::Listed)
    }
}

fn interval_after_overload(interval: Duration, status: &Status) -> Duration {
    let wanted = status.details.as_ref().map_or(0, |details| details.retry_after_seconds);
    (interval * 2)
        .max(Duration::from_secs(wanted.into()))
        .min(LIST_INTERVAL_MAX)
}

fn status_of(error: &watcher::Error) -> Option<&Status> {
    match error {
        watcher::Error::InitialListFailed(kube::Error::Api(status))
        | watcher::Error::WatchStartFailed(kube::Error::Api(status))
        | watcher::Error::WatchError(status) => Some(status),
        _ => None,
    }
}

/// Returns the API server's message, or else the innermost cause, which the outer ones only wrap.
fn describe(error: &watcher::Error) -> String {
    if let Some(status) = status_of(error) {
        return status.message.clone();
    }
    let causes = iter::successors(Some(error as &dyn StdError), |&error| error.source());
    causes.last().map(ToString::to_string).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn overload_doubles_the_interval_or_takes_the_servers() {
        for (before, wanted, after) in [(2, 0, 4), (4, 1, 8), (2, 9, 9), (40, 0, 60)] {
            let status = from_value(json!({"code": 429, "details": {"retryAfterSeconds": wanted}})).unwrap();
            assert_eq!(
                interval_after_overload(Duration::from_secs(before), &status).as_secs(),
                after
            );
        }
    }
}
