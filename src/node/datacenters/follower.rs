//! Keeps a mirror current, as an ordinary client of the remote cluster.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use roster_api::{input::text_file, time::duration_to_proto, transport::Connector};
use roster_client::{Client, Options, Token, WatchEvent, Watcher};
use tokio::{task::spawn_blocking, time::sleep};

use super::mirror::{MeasuredAge, Mirror, Remote};
use crate::{
    config::RemoteConfig,
    model::{ClusterId, Instance, InstanceKey, LogIndex, Position, Revision, datacenter::DatacenterName},
    registry::{RemoveReason, State},
    wire::{
        instance::{instance_from_proto, key_from_proto},
        selector::selector_to_proto,
        v1::{self, change::Reason},
    },
};

const AGE_INTERVAL: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// The watch leaves a remote node that has been without a quorum for this long.
const NODE_MAX_AGE: Duration = Duration::from_secs(5);
/// It also leaves a silent node. The largest ordinary message takes this long at 0.5 Mbit/s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(8);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) async fn run(remote: Arc<Remote>, local_cluster: ClusterId) {
    loop {
        if let Err(error) = follow(&remote, local_cluster).await {
            report(&remote, Some(error));
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Follows the remote cluster until the CA's file changes, or until an error that no other node can avoid.
async fn follow(remote: &Arc<Remote>, local_cluster: ClusterId) -> Result<(), String> {
    let (ca, mirror) = (read_ca(&remote.config)?, remote.mirror());
    let mut state = mirror
        .as_ref()
        .map(|mirror| mirror.hub.view().state.clone())
        .unwrap_or_default();
    let mut checked_cluster = mirror.map(|mirror| mirror.cluster_id);
    let client = new_client(&remote.config, ca.as_deref())?;
    let (mut watcher, mut changes) = (open_watch(&remote.config, client.clone()), Vec::new());
    // True until the first snapshot of a history that may not continue the mirror's has been published.
    let mut is_new_history = true;
    loop {
        let event = watcher.next_with(|index, received| {
            if index == 0 {
                changes.clear();
            }
            changes.extend(mem::take(received).into_iter().filter_map(Change::from_proto));
        });
        let (is_snapshot, changes) = match event.await.map_err(|error| error.to_string())? {
            WatchEvent::Step(step) => {
                is_new_history |= step.reset == Some(v1::reset::Reason::OtherCluster);
                (step.snapshot, mem::take(&mut changes))
            }
            WatchEvent::Progress(_) => (false, Vec::new()),
            WatchEvent::Resumed(_) => continue,
            // Only a new connection needs the new CA.
            WatchEvent::Interrupted(_) if read_ca(&remote.config)? != ca => return Ok(()),
            WatchEvent::Interrupted(error) => {
                report(remote, Some(error.to_string()));
                continue;
            }
        };
        let Some(position) = watcher.position() else { continue };
        let position = Position {
            cluster_id: ClusterId::parse(&position.cluster_id).ok_or("it has sent an invalid cluster id")?,
            revision: Revision::from_i64(position.revision),
        };
        if position.cluster_id == local_cluster {
            return Err("its endpoints lead to this cluster itself".into());
        }
        if checked_cluster.replace(position.cluster_id) != Some(position.cluster_id)
            && other_name(&client, &remote.config).await?.is_some()
        {
            drop((watcher, changes));
            // Only ask for the name from now on, because each new watch would download everything again.
            while let Some(name) = other_name(&client, &remote.config).await? {
                client.check_addresses();
                report(remote, Some(format!("its endpoints lead to the datacenter {name:?}")));
                sleep(RETRY_DELAY).await;
            }
            return Ok(());
        }
        let update = Update {
            is_snapshot,
            is_new_history,
            changes,
            position,
            age: MeasuredAge::measure(|| watcher.age()),
        };
        is_new_history &= update.age.is_none();
        let remote = Arc::clone(remote);
        // A large update would delay the node's renewals.
        state = spawn_blocking(move || update.apply(state, &remote))
            .await
            .map_err(|error| error.to_string())?;
    }
}

/// Returns the cluster's own name, if it has been given one that differs from the configured name.
async fn other_name(client: &Client, config: &RemoteConfig) -> Result<Option<String>, String> {
    let is_other = |name: &String| name != config.name.as_str() && name != DatacenterName::default().as_str();
    match client.datacenters().await {
        Ok(response) => Ok(Some(response.local).filter(is_other)),
        // The mirror's own watch reports why the remote refuses its calls.
        Err(error) if error.is_permanent() => Ok(None),
        Err(error) => Err(error.to_string()),
    }
}

fn read_ca(config: &RemoteConfig) -> Result<Option<Vec<u8>>, String> {
    let Some(path) = &config.ca else { return Ok(None) };
    text_file::read_bytes(path)
        .map(Some)
        .map_err(|error| format!("cannot read {}: {error}", path.display()))
}

fn new_client(config: &RemoteConfig, ca: Option<&[u8]>) -> Result<Client, String> {
    let connector = ca
        .map(Connector::with_ca)
        .transpose()
        .map_err(|error| format!("invalid ca: {error}"))?;
    let token = config.token_file.as_deref().map(Token::from_file).transpose();
    let options = Options {
        connector: connector.unwrap_or_default(),
        token: token.map_err(|error| format!("cannot read token-file: {error}"))?,
        connect_timeout: CONNECT_TIMEOUT,
        // The addresses that members advertise may mean something else in this datacenter.
        discover_members: false,
        ..Options::default()
    };
    Ok(Client::new(config.endpoints.clone(), options))
}

/// Starts with a snapshot, because only a running watcher can tell whether its position is still valid.
fn open_watch(config: &RemoteConfig, client: Client) -> Watcher {
    let request = v1::WatchRequest {
        selector: Some(selector_to_proto(&config.import.selector())),
        start: None,
        progress_interval: Some(duration_to_proto(PROGRESS_INTERVAL)),
        max_age: Some(duration_to_proto(NODE_MAX_AGE)),
    };
    let watcher = Watcher::new(client, request).without_view();
    watcher.with_age_interval(AGE_INTERVAL).with_idle_timeout(IDLE_TIMEOUT)
}

fn report(remote: &Remote, error: Option<String>) {
    let (datacenter, previous) = (
        &remote.config.name,
        mem::replace(&mut *remote.error.lock(), error.clone()),
    );
    match (previous, error) {
        (None, Some(error)) => tracing::info!(%datacenter, error, "cannot follow a remote datacenter"),
        (Some(_), None) => tracing::info!(%datacenter, "following a remote datacenter"),
        _ => {}
    }
}

enum Change {
    Put(Arc<Instance>),
    Remove(InstanceKey, Option<RemoveReason>),
}

impl Change {
    fn from_proto(change: v1::Change) -> Option<Self> {
        let reason = match change.reason() {
            Reason::Deregistered => Some(RemoveReason::Deregistered),
            Reason::Expired => Some(RemoveReason::Expired),
            Reason::Revoked => Some(RemoveReason::Revoked),
            Reason::Unspecified | Reason::LeftSelector => None,
        };
        let key = change
            .instance
            .as_ref()
            .map_or(change.removed, |instance| instance.key.clone());
        match change.instance.map(instance_from_proto) {
            Some(Ok(instance)) => return Some(Self::Put(Arc::new(instance))),
            Some(Err(error)) => tracing::warn!(?key, %error, "hiding a remote instance that this version cannot read"),
            None => {}
        }
        Some(Self::Remove(key_from_proto(key).ok()?, reason))
    }
}

struct Update {
    is_snapshot: bool,
    /// True if the mirror must be replaced, even though its cluster id may be the same.
    is_new_history: bool,
    changes: Vec<Change>,
    position: Position,
    /// `None` until a round trip has confirmed that the position belongs to the live cluster.
    age: Option<MeasuredAge>,
}

impl Update {
    /// Returns the new state, and publishes it as one revision if its age is known.
    fn apply(self, mut state: State, remote: &Remote) -> State {
        if self.is_snapshot {
            let previous = mem::take(&mut state);
            state.account_for_replaced_state(&previous);
        }
        let mut reasons = BTreeMap::new();
        for change in self.changes {
            match change {
                Change::Put(record) => state.put_mirrored(record),
                Change::Remove(key, reason) => {
                    state.remove_mirrored(&key);
                    reasons.extend(reason.map(|reason| (key, reason)));
                }
            }
        }
        let Position { cluster_id, revision } = self.position;
        state.set_mirrored_revision(revision);
        let Some(age) = self.age else { return state };
        let mirror = remote.mirror().filter(|_| !self.is_new_history);
        if let Some(mirror) = mirror.filter(|mirror| mirror.cluster_id == cluster_id) {
            let published = mirror.hub.view();
            if revision > published.state.revision() {
                let mut changes = state.changes_since(&published.state);
                for change in changes.iter_mut().filter(|change| change.after.is_none()) {
                    change.reason = reasons.get(change.key()).copied();
                }
                mirror.hub.publish(state.clone(), LogIndex::default(), changes, &[]);
            }
            *mirror.age.lock() = age;
        } else {
            let mirror = Mirror::new(remote.config.name.clone(), cluster_id, state.clone(), age);
            if let Some(replaced) = remote.mirror.swap(Some(Arc::new(mirror))) {
                replaced.retired.cancel();
            }
        }
        report(remote, None);
        state
    }
}
