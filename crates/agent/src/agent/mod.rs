//! The agent: an ordinary cluster client that serves the Consul, DNS, Eureka, Redis and ZooKeeper protocols (ADR 23).
//!
//! ```text
//! consul ──► local ─────┐              registrations that the agent keeps alive and checks
//! consul, dns, eureka ──┼──► backend   a watched view of the registry; writes wait for the view to catch up
//! redis, zookeeper ─────┘              through mounts
//! consul, dns ──► datacenters          a view of each remote datacenter that the nodes mirror
//! consul, zookeeper ──► keys           stored keys; only those of ZooKeeper have a copy in the agent
//! ```
//!
//! Adapters only translate between protocols. They store no instances, and don't depend on each other or on server
//! code. The parsers are public for the fuzz targets.
//!
//! Each adapter runs on dedicated threads, because its load depends on its clients and on the size of the registry.
//! Lease renewals for local services use a dedicated thread and dedicated connections. The view, the probes and the
//! writes for local services run on the caller's runtime.

mod backend;
mod budgets;
mod caller_grants;
mod config;
mod connection;
pub mod consul;
mod consul_model;
mod context;
mod counts;
mod datacenters;
pub mod dns;
mod error;
pub mod eureka;
mod http_server;
mod import;
#[doc(hidden)]
pub mod key_watch;
mod keys;
mod local;
mod memory;
mod metrics;
mod node_index;
mod path_index;
pub mod redis;
mod renewal;
mod snapshot;
mod space;
mod subscription;
mod threads;
mod view;
pub mod zookeeper;

use std::{convert::Infallible, io, net::SocketAddr, sync::Arc};

use futures_util::FutureExt as _;
use roster_client::{Client, Options};
use tokio::{
    net::{TcpListener, UdpSocket},
    runtime::Handle,
};

#[doc(hidden)]
pub use self::consul::instance_from_consul;
use self::{
    backend::Backend, context::Context, counts::Counts, datacenters::Datacenters, keys::KeyStore, local::LocalState,
    node_index::NodeIndex, path_index::PathIndex, threads::BackgroundRuntime, view::View,
};
pub use self::{
    config::{Config, Protocol, Settings},
    error::StartError,
    snapshot::Snapshot,
};
use crate::{listen::listen, mount::Adapter};

const THREADS_PER_ADAPTER: usize = 2;

/// The sockets of an adapter, and the threads that serve them.
struct Listener {
    protocol: Protocol,
    address: SocketAddr,
    tcp: TcpListener,
    udp: Option<UdpSocket>,
    threads: BackgroundRuntime,
}

impl Listener {
    fn bind(protocol: Protocol, address: SocketAddr, threads: BackgroundRuntime) -> io::Result<Self> {
        // A socket belongs to the runtime in which it is created.
        let runtime = threads.handle().clone();
        let _entered = runtime.enter();
        let tcp = listen(address)?;
        let address = tcp.local_addr()?;
        let bind_udp = || {
            let socket = std::net::UdpSocket::bind(address)?;
            socket.set_nonblocking(true)?;
            UdpSocket::from_std(socket)
        };
        let udp = (protocol == Protocol::Dns).then(bind_udp).transpose()?;
        Ok(Self {
            protocol,
            address,
            tcp,
            udp,
            threads,
        })
    }

    /// Serves up to `limit` connections until the returned threads are dropped.
    fn spawn(self, context: Arc<Context>, limit: usize) -> BackgroundRuntime {
        let Self {
            protocol,
            address,
            tcp,
            udp,
            threads,
        } = self;
        tracing::info!(target: "roster::agent", protocol = protocol.name(), %address, connections = limit, "listening");
        if let Some(socket) = udp {
            threads.handle().spawn(dns::serve_udp(socket, Arc::clone(&context)));
        }
        let handle = move |connection| {
            let open = context.counts.open_connection(protocol);
            let session = match protocol {
                Protocol::Consul => consul::serve(connection, Arc::clone(&context)).boxed(),
                Protocol::Dns => dns::serve_tcp(connection, Arc::clone(&context)).boxed(),
                Protocol::Eureka => eureka::serve(connection, Arc::clone(&context)).boxed(),
                Protocol::Redis => redis::serve(connection, Arc::clone(&context)).boxed(),
                Protocol::Zookeeper => zookeeper::serve(connection, Arc::clone(&context)).boxed(),
            };
            session.inspect(move |_| drop(open))
        };
        threads
            .handle()
            .spawn(connection::serve(protocol.name(), limit, tcp, handle));
        threads
    }
}

/// An agent whose ports are bound.
pub struct Agent {
    context: Arc<Context>,
    listeners: Vec<Listener>,
    renewal_thread: BackgroundRuntime,
}

impl Agent {
    /// Binds the ports, and loads the registrations of the previous run.
    pub async fn start(config: Config, mut client: Client) -> Result<Self, StartError> {
        if let Some(address) = config.wildcard_address() {
            tracing::warn!(target: "roster::agent", address, "other hosts cannot connect to a service at a wildcard address");
        }
        let mut listeners = Vec::new();
        for &(protocol, address) in &config.listeners {
            let threads =
                BackgroundRuntime::start(protocol.name(), THREADS_PER_ADAPTER).map_err(StartError::Threads)?;
            let listener = Listener::bind(protocol, address, threads);
            listeners.push(listener.map_err(|error| StartError::Listen {
                protocol,
                address,
                error,
            })?);
        }
        let renewal_thread = BackgroundRuntime::start("renewals", 1).map_err(StartError::Threads)?;
        if config.only_endpoints {
            let options = Options {
                discover_members: false,
                ..client.options().clone()
            };
            client = Client::new(client.endpoints().clone(), options);
        }
        let client = client.with_runtime(Handle::current());
        let view = View::new(client.clone(), config.import.clone(), empty_snapshot(&config));
        let backend = Arc::new(Backend {
            client,
            view,
            is_upgraded: false.into(),
        });
        let local = LocalState::open(&config, Arc::clone(&backend)).await?;
        let stores_nodes = config.keys && config.serves(Protocol::Zookeeper);
        let nodes = stores_nodes.then(|| zookeeper::NodeStore::new(backend.client.clone()));
        let threads = listeners
            .iter()
            .map(|listener| &listener.threads)
            .chain([&renewal_thread]);
        let runtimes = threads
            .map(|it| it.handle().clone())
            .chain([Handle::current()])
            .collect();
        let context = Arc::new(Context {
            datacenters: Datacenters::new(&config),
            config,
            backend,
            local,
            sessions: Default::default(),
            session_keeper: Default::default(),
            nodes,
            relay: Default::default(),
            counts: Counts::new(runtimes),
            space: Default::default(),
            eureka: Default::default(),
            caller_grants: Default::default(),
            main_runtime: Handle::current(),
        });
        Ok(Self {
            context,
            listeners,
            renewal_thread,
        })
    }

    pub fn addresses(&self) -> Vec<(Protocol, SocketAddr)> {
        let listeners = self.listeners.iter();
        listeners
            .map(|listener| (listener.protocol, listener.address))
            .collect()
    }

    /// Returns a future that completes once the running agent has loaded the registry.
    pub fn ready(&self) -> impl Future<Output = ()> + use<> {
        let context = Arc::clone(&self.context);
        async move { drop(context.wait_until_loaded().await) }
    }

    /// Serves clients until the future is dropped. The agent's instances then remain registered until their leases
    /// expire, so that they don't disappear while the agent restarts.
    pub async fn run(self) -> Infallible {
        let Self {
            context,
            listeners,
            renewal_thread,
        } = self;
        let limit = connection::limit(listeners.len());
        let spawn = |listener: Listener| listener.spawn(Arc::clone(&context), limit);
        let _adapter_threads: Vec<_> = listeners.into_iter().map(spawn).collect();
        renewal_thread.handle().spawn(renew_leases(Arc::clone(&context)));
        if context.config.keys {
            renewal_thread.handle().spawn(keep_sessions(Arc::clone(&context)));
        }
        tokio::select! {
            never = context.local.run() => never,
            never = zookeeper::run(&context) => never,
            never = context.relay.run(&context.backend) => never,
            never = context.backend.view.run() => never,
            never = context.datacenters.run(&context.backend) => never,
            never = context.space.run(&context.backend.client) => never,
            never = log_readiness(&context) => never,
            never = eureka::run(&context) => never,
        }
    }
}

/// Returns a snapshot with only the indexes that the enabled protocols use.
fn empty_snapshot(config: &Config) -> Snapshot {
    let adapters = [
        config.serves(Protocol::Zookeeper).then_some(Adapter::Zookeeper),
        config.serves(Protocol::Redis).then_some(Adapter::RedisHash),
    ];
    let paths = PathIndex::new(config.mounts.clone(), adapters.into_iter().flatten());
    // The data directory may have alias checks, which look up nodes.
    Snapshot::new(
        paths,
        NodeIndex::new(config.serves_consul_or_dns() || config.data_dir.is_some()),
    )
}

async fn renew_leases(context: Arc<Context>) -> Infallible {
    let client = context.backend.client.with_runtime(Handle::current());
    context.local.renew_leases(&client).await
}

async fn keep_sessions(context: Arc<Context>) -> Infallible {
    let store = KeyStore {
        client: context.backend.client.clone(),
    };
    context
        .session_keeper
        .run(&context.config.name, &store, &context.local)
        .await
}

async fn log_readiness(context: &Context) -> Infallible {
    let revision = context.wait_until_loaded().await.revision;
    tracing::info!(target: "roster::agent", name = context.config.name, %revision, "ready");
    std::future::pending().await
}
