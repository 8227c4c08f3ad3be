//! Lists and watches the labelled Services and their EndpointSlices.
//!
//! After any error, all watches start again with a new list. The earlier objects stay until that list is complete, so a
//! missing object has really been deleted.

use std::{collections::BTreeSet, error::Error as StdError, fmt::Debug, iter, mem, time::Duration};

use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{BoxStream, SelectAll},
};
use k8s_openapi::{
    NamespaceResourceScope,
    api::{core::v1::Service, discovery::v1::EndpointSlice},
    serde::de::DeserializeOwned,
};
use kube::{
    Api, Client, Resource,
    config::{KubeConfigOptions, Kubeconfig},
    runtime::watcher::{self, Event, watcher},
};

use super::{
    Config, Error,
    objects::{Object, Objects},
};

/// The label of the Services to sync. Kubernetes copies it to their slices.
pub(super) const SYNC_LABEL: &str = "roster/sync";
/// The API server ends each watch after this time, and the client resumes it.
const WATCH_SECONDS: u32 = 30;
/// A connection that stays silent for longer than a watch is broken.
const READ_TIMEOUT: Duration = Duration::from_secs(WATCH_SECONDS as u64 + 3);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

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
    client: Client,
    namespaces: Vec<String>,
    watches: SelectAll<Messages>,
    /// The number of watches whose list isn't complete, and the objects so far.
    listing: Option<(usize, Objects)>,
    pub(super) objects: Objects,
}

impl Source {
    pub(super) async fn new(config: &Config) -> Result<Self, Error> {
        let client = connect(config).await;
        Ok(Self {
            client: client.map_err(|error| Error::Kubeconfig(error.to_string()))?,
            namespaces: config.from_namespaces.clone(),
            watches: SelectAll::new(),
            listing: None,
            objects: Objects::default(),
        })
    }

    /// Starts over. The list reflects every change that Kubernetes has made before this call.
    pub(super) fn list(&mut self) {
        let services = self.watch::<Service>(Object::Service);
        let slices = self.watch::<EndpointSlice>(Object::Slice);
        self.watches = services.into_iter().chain(slices).collect();
        self.listing = Some((self.watches.len(), Objects::default()));
    }

    pub(super) fn is_listing(&self) -> bool {
        self.listing.is_some()
    }

    fn watch<K>(&self, wrap: fn(Box<K>) -> Object) -> Vec<Messages>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + DeserializeOwned + Send,
        K: 'static,
    {
        let namespaced = |namespace: &String| Api::namespaced(self.client.clone(), namespace);
        let mut apis: Vec<Api<K>> = self.namespaces.iter().map(namespaced).collect();
        if apis.is_empty() {
            apis.push(Api::all(self.client.clone()));
        }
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
        let open = |api| watcher(api, config.clone()).try_filter_map(to_message).boxed();
        apis.into_iter().map(open).collect()
    }

    /// Waits for the next update. Cancel-safe.
    pub(super) async fn next(&mut self) -> Update {
        loop {
            let Some(result) = self.watches.next().await else {
                return std::future::pending().await;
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
        Some(Update::Listed)
    }
}

async fn connect(config: &Config) -> Result<Client, Box<dyn StdError + Send + Sync>> {
    let options = KubeConfigOptions {
        context: config.context.clone(),
        ..KubeConfigOptions::default()
    };
    let mut settings = match &config.kubeconfig {
        Some(path) => kube::Config::from_custom_kubeconfig(Kubeconfig::read_from(path)?, &options).await?,
        None if options.context.is_some() => kube::Config::from_kubeconfig(&options).await?,
        None => kube::Config::infer().await?,
    };
    settings.connect_timeout = Some(CONNECT_TIMEOUT);
    settings.read_timeout = Some(READ_TIMEOUT);
    // The caller retries, and reports each failure.
    settings.default_retry = false;
    Ok(Client::try_from(settings)?)
}

/// Returns the API server's message, or else the innermost cause, which the outer ones only wrap.
fn describe(error: &watcher::Error) -> String {
    let mut causes = iter::successors(Some(error as &dyn StdError), |&error| error.source());
    match error {
        watcher::Error::InitialListFailed(kube::Error::Api(status))
        | watcher::Error::WatchStartFailed(kube::Error::Api(status))
        | watcher::Error::WatchError(status) => status.message.clone(),
        _ => causes.by_ref().last().map(ToString::to_string).unwrap_or_default(),
    }
}
