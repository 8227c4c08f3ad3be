//! Learns the datacenters from the nodes, and runs a view for each remote one.

use std::{convert::Infallible, sync::Arc, time::Duration};

use roster_api::time::duration_from_proto;
use roster_client::Client;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tokio_util::task::AbortOnDropHandle;

use super::topology::{Remote, Topology};
use crate::{
    agent::{
        config::Config,
        copy::{feed::Topic, view::View},
        import::Import,
    },
    model::{ServicePattern, Text, datacenter::DatacenterName},
    throttle::Throttle,
    wire::v1,
};

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The interval while the nodes are in another datacenter, to which outdated DNS records may have led.
const DISPUTED_POLL_INTERVAL: Duration = Duration::from_secs(1);
const CONDITION_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(250);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

type RunningView = (Arc<View>, AbortOnDropHandle<Infallible>);

pub(in crate::agent) struct Datacenters {
    configured_name: Option<Text>,
    current: watch::Sender<Arc<Topology>>,
}

impl Datacenters {
    pub(in crate::agent) fn new(config: &Config) -> Self {
        let topology = Topology {
            is_confirmed: false,
            import: config.import.clone(),
            follows_remotes: !config.no_remotes && config.serves_consul_or_dns(),
            ..Topology::standalone(config.datacenter.clone())
        };
        Self {
            configured_name: config.datacenter.clone(),
            current: watch::Sender::new(Arc::new(topology)),
        }
    }

    pub(in crate::agent) fn topology(&self) -> Arc<Topology> {
        Arc::clone(&self.current.borrow())
    }

    pub(in crate::agent) async fn wait_until_confirmed(&self) {
        // This can't fail, because `self` holds the sender.
        drop(
            self.current
                .subscribe()
                .wait_for(|topology| topology.is_confirmed)
                .await,
        );
    }

    pub(in crate::agent) async fn run(&self, client: &Client, local: &View) -> Infallible {
        let warnings = Throttle::new(WARNING_INTERVAL);
        let mut running = Vec::new();
        loop {
            self.refresh(client, local).await;
            let topology = self.topology();
            if !topology.is_confirmed {
                sleep(RETRY_DELAY).await;
                continue;
            }
            let mut interval = POLL_INTERVAL;
            if let Err(error) = topology.ensure_agreed() {
                client.check_addresses();
                interval = DISPUTED_POLL_INTERVAL;
                if warnings.allow() {
                    tracing::error!(target: "roster::agent", %error, "the nodes are in another datacenter");
                }
            }
            // Otherwise `any` would fail over just because a remote datacenter has loaded first.
            local.wait_until_loaded().await;
            running = run_views(&topology, running);
            sleep(interval).await;
        }
    }

    /// A copy ages without any event. This looks at it in place of all the queries that wait for one.
    pub(in crate::agent) async fn announce_changes(&self, local: &View) -> Infallible {
        let mut announced = self.topology().condition();
        loop {
            sleep(CONDITION_INTERVAL).await;
            let condition = self.topology().condition();
            if condition != announced {
                local.feeds.consul.publish(&(), Some(&[Topic::datacenters()].into()));
                announced = condition;
            }
        }
    }

    async fn refresh(&self, client: &Client, local_view: &View) {
        let old = self.topology();
        let unnamed = DatacenterName::default().to_string();
        let (name, remotes) = match client.datacenters().await {
            Ok(response) => (response.local, response.remotes),
            Err(error) => return tracing::debug!(target: "roster::agent", %error, "cannot list the datacenters"),
        };
        let local = match &self.configured_name {
            Some(configured) if name == unnamed && remotes.is_empty() => configured.clone(),
            _ => name.into(),
        };
        let remotes = remotes
            .iter()
            .zip(1..)
            .filter_map(|(remote, rank)| adopt(remote, rank, &old, client, local_view));
        self.current.send_replace(Arc::new(Topology {
            disputed_name: self.configured_name.clone().filter(|name| *name != local),
            local,
            is_confirmed: true,
            import: old.import.clone(),
            follows_remotes: old.follows_remotes,
            remotes: remotes.collect(),
        }));
    }
}

/// Converts a node's description of a remote. Keeps its view from `old`, unless the mirrored services have changed.
fn adopt(message: &v1::RemoteDatacenter, rank: u64, old: &Topology, client: &Client, local: &View) -> Option<Remote> {
    let name = Text::from(message.name.as_str());
    let import = Import(ServicePattern::parse(&message.imported_services).ok()?);
    let max_age = duration_from_proto(message.max_age?)?;
    let (view, known_since) = match old.remotes.iter().find(|it| it.name == name && it.import == import) {
        Some(known) => (known.view.clone(), known.known_since),
        None => {
            let needed = old.import.intersection(&import).filter(|_| old.follows_remotes);
            let view = needed.map(|needed| local.for_mirror(client.clone(), needed, name.clone(), max_age));
            (view.map(Arc::new), Instant::now())
        }
    };
    Some(Remote {
        name,
        rank,
        import,
        max_age,
        view,
        known_since,
    })
}

/// Starts the views that are new in `topology`, and stops those that it no longer has.
fn run_views(topology: &Topology, mut old: Vec<RunningView>) -> Vec<RunningView> {
    let mut running = Vec::new();
    for view in topology.remotes.iter().filter_map(|remote| remote.view.clone()) {
        running.push(match old.iter().position(|(other, _)| Arc::ptr_eq(other, &view)) {
            Some(index) => old.swap_remove(index),
            None => (
                Arc::clone(&view),
                AbortOnDropHandle::new(tokio::spawn(async move { view.run().await })),
            ),
        });
    }
    running
}
