//! A program that uses `etcd-client`, which leaves renewals, views and failover to its caller.
//!
//! The program does the least that these need: it has one connection at a time, its watches share one stream, and it
//! sends neither pings nor progress requests. Unlike Roster's library, it doesn't notice a node that hangs.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use etcd_client::{Channel, Client, Error, EventType, GetOptions, KeyValue, PutOptions, WatchOptions};
use roster_client::Endpoint;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tonic::{Status, body::Body, codegen::http::Request};
use tower::{ServiceExt as _, util::BoxCloneSyncService};

use super::{TTL, Target};
use crate::{
    etcd::keys,
    fleet::{
        RETRY_DELAY,
        member::{INSTANCES_PER_SERVICE, Member},
    },
    grpc,
};

/// A follower would otherwise hold a write for 7 s after it has sent it to a dead leader.
const PUT_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Program {
    version: watch::Sender<&'static str>,
    views: watch::Receiver<Vec<View>>,
    has_lost_lease: Arc<AtomicBool>,
}

impl super::Program for Program {
    async fn start(target: Target, number: usize, member: Member) -> Self {
        let view = |service: &str| View {
            prefix: keys::service_prefix(service),
            revision: None,
            versions: BTreeMap::new(),
        };
        let (views, view_changes) = watch::channel(member.views.iter().map(|it| view(&it.service)).collect());
        let (version, wanted) = watch::channel(member.version);
        let has_lost_lease = Arc::<AtomicBool>::default();
        let mut task = Task {
            key: keys::instance_key(&member.service, member.instance),
            lease_id: None,
            wanted,
            written: None,
            views,
            has_lost_lease: Arc::clone(&has_lost_lease),
        };
        tokio::spawn(async move {
            let endpoints = target.endpoints.as_slice();
            for endpoint in endpoints.iter().cycle().skip(number % endpoints.len()) {
                let Err(_) = task.use_node(endpoint, &target).await;
                sleep(RETRY_DELAY).await;
            }
        });
        Self {
            version,
            views: view_changes,
            has_lost_lease,
        }
    }

    fn set_version(&self, version: &'static str) {
        self.version.send_replace(version);
    }

    async fn wait_for_views(&mut self, version: &'static str) {
        let is_complete = |view: &View| {
            view.versions.len() == INSTANCES_PER_SERVICE && view.versions.values().all(|it| it == version)
        };
        let views = self.views.wait_for(|views| views.iter().all(is_complete)).await;
        views.expect("the task never ends");
    }

    fn has_lost_lease(&self) -> bool {
        self.has_lost_lease.load(Ordering::Relaxed)
    }
}

/// All programs send one token, because each login would cost etcd a hash of the password.
async fn connect(endpoint: &Endpoint, target: &Target) -> Result<Client, Error> {
    let connection = grpc::Connection::open(endpoint, &target.connector, None).await;
    let channel = connection.map_err(|error| Status::unavailable(error.message))?.channel;
    let Some(token) = target.token.clone() else {
        return Client::from_channel(Channel::Tonic(channel), None).await;
    };
    let channel = channel.map_request(move |mut request: Request<Body>| {
        let token = token.parse().expect("the cluster has issued the token");
        request.headers_mut().insert("token", token);
        request
    });
    let channel = BoxCloneSyncService::new(channel.map_err(Into::into));
    Client::from_channel(Channel::Custom(channel), None).await
}

struct View {
    prefix: String,
    /// `None` until the service has been listed.
    revision: Option<i64>,
    /// The version of each key.
    versions: BTreeMap<Vec<u8>, String>,
}

impl View {
    fn put(&mut self, kv: &KeyValue) {
        let version = kv.value_str().ok().and_then(keys::parse_version);
        self.versions
            .insert(kv.key().into(), version.unwrap_or_default().into());
    }
}

struct Task {
    key: String,
    lease_id: Option<i64>,
    wanted: watch::Receiver<&'static str>,
    written: Option<&'static str>,
    views: watch::Sender<Vec<View>>,
    has_lost_lease: Arc<AtomicBool>,
}

impl Task {
    async fn use_node(&mut self, endpoint: &Endpoint, target: &Target) -> Result<Infallible, Error> {
        let mut client = connect(endpoint, target).await?;
        let lease_id = match self.lease_id {
            Some(id) => id,
            None => *self
                .lease_id
                .insert(client.lease_grant(TTL.as_secs().cast_signed(), None).await?.id()),
        };
        let write = async {
            loop {
                let version = *self.wanted.borrow_and_update();
                if self.written == Some(version) {
                    // The sender only ends with the process.
                    self.wanted.changed().await.ok();
                    continue;
                }
                let (mut kv, options) = (client.kv_client(), PutOptions::new().with_lease(lease_id));
                let put = kv.put(self.key.as_str(), keys::encode_value(version), Some(options));
                match timeout(PUT_TIMEOUT, put).await {
                    Ok(Ok(_)) => self.written = Some(version),
                    Ok(Err(_)) | Err(_) => sleep(RETRY_DELAY).await,
                }
            }
        };
        let error = tokio::select! {
            never = write => never,
            Err(error) = renew(client.clone(), lease_id) => error,
            Err(error) = follow(client.clone(), &self.views) => error,
        };
        if matches!(&error, Error::LeaseKeepAliveError(message) if message == LEASE_NOT_FOUND) {
            self.has_lost_lease.store(true, Ordering::Relaxed);
            (self.lease_id, self.written) = (None, None);
        }
        Err(error)
    }
}

/// The text with which `etcd-client` reports that the first renewal of a stream found no lease.
const LEASE_NOT_FOUND: &str = "lease not found";

async fn renew(mut client: Client, lease_id: i64) -> Result<Infallible, Error> {
    let (mut keeper, mut responses) = client.lease_keep_alive(lease_id).await?;
    loop {
        sleep(TTL / 3).await;
        keeper.keep_alive().await?;
        match responses.message().await? {
            Some(response) if response.ttl() > 0 => {}
            Some(_) => return Err(Error::LeaseKeepAliveError(LEASE_NOT_FOUND.into())),
            None => return Err(Error::LeaseKeepAliveError("the stream has ended".into())),
        }
    }
}

async fn follow(mut client: Client, views: &watch::Sender<Vec<View>>) -> Result<Infallible, Error> {
    let starts = Vec::from_iter(views.borrow().iter().map(|view| (view.prefix.clone(), view.revision)));
    let mut stream = None;
    for (index, (prefix, revision)) in starts.into_iter().enumerate() {
        let revision = match revision {
            Some(revision) => revision,
            None => list(&mut client, &prefix, views, index).await?,
        };
        let options = WatchOptions::new().with_prefix().with_start_revision(revision + 1);
        match &mut stream {
            None => stream = Some(client.watch(prefix, Some(options)).await?),
            Some(stream) => stream.watch(prefix, Some(options)).await?,
        }
    }
    let mut stream = stream.expect("a member has views");
    while let Some(response) = stream.message().await?.filter(|response| !response.canceled()) {
        for event in response.events() {
            let Some(kv) = event.kv() else { continue };
            views.send_modify(|views| {
                for view in views
                    .iter_mut()
                    .filter(|view| kv.key().starts_with(view.prefix.as_bytes()))
                {
                    view.revision = Some(kv.mod_revision());
                    match event.event_type() {
                        EventType::Put => view.put(kv),
                        EventType::Delete => drop(view.versions.remove(kv.key())),
                    }
                }
            });
        }
    }
    Err(Error::WatchError("the watch has ended".into()))
}

/// Fills a view, and returns its revision.
async fn list(client: &mut Client, prefix: &str, views: &watch::Sender<Vec<View>>, index: usize) -> Result<i64, Error> {
    let response = client.get(prefix, Some(GetOptions::new().with_prefix())).await?;
    let revision = response.header().map_or(0, |header| header.revision());
    views.send_modify(|views| {
        response.kvs().iter().for_each(|kv| views[index].put(kv));
        views[index].revision = Some(revision);
    });
    Ok(revision)
}
