//! The agent: an ordinary client of the cluster that serves the protocols of Consul, DNS, Redis and ZooKeeper (ADR 23).
//!
//! ```text
//! consul ──► local ─────┐              registrations that the agent keeps alive and checks
//! consul, dns ──────────┼──► backend   a watched view of the registry, and writes that wait for it
//! redis, zookeeper ─────┘              through mounts
//! ```
//!
//! Adapters only translate. They store no instances, and use neither each other nor server code. The parsers are
//! public for the fuzz targets.

mod backend;
mod config;
mod connection;
pub mod consul;
pub mod dns;
mod error;
mod local;
mod memory;
pub mod redis;
mod snapshot;
mod view;
pub mod zookeeper;

use std::{convert::Infallible, io, net::SocketAddr, path::PathBuf, sync::Arc};

use futures_util::{FutureExt as _, future::select_all};
use roster_client::Client;
use tokio::net::{TcpListener, UdpSocket};

use self::{backend::Backend, local::LocalState, view::View};
pub use self::{
    config::{Config, Protocol, Settings},
    snapshot::Snapshot,
};
use crate::{blocking::SerialQueue, listen::listen};

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot listen on --{} {address}: {error}", protocol.name())]
    Listen {
        protocol: Protocol,
        address: SocketAddr,
        #[source]
        error: io::Error,
    },
    #[error("--data-dir {}: {error}", path.display())]
    DataDir {
        path: PathBuf,
        #[source]
        error: io::Error,
    },
    #[error("{0}")]
    InvalidService(String),
}

/// The state that all connections share.
struct Context {
    config: Config,
    backend: Arc<Backend>,
    local: LocalState,
    sessions: zookeeper::Sessions,
}

/// An agent whose ports are bound.
pub struct Agent {
    context: Arc<Context>,
    listeners: Vec<(Protocol, SocketAddr, TcpListener)>,
    dns_socket: Option<UdpSocket>,
}

impl Agent {
    /// Binds the ports, and loads the registrations of the previous run.
    pub async fn start(config: Config, client: Client) -> Result<Self, StartError> {
        let (mut listeners, mut dns_socket) = (Vec::new(), None);
        for &(protocol, address) in &config.listeners {
            let bind = async {
                let listener = listen(address)?;
                let address = listener.local_addr()?;
                if protocol == Protocol::Dns {
                    dns_socket = Some(UdpSocket::bind(address).await?);
                }
                Ok((protocol, address, listener))
            };
            listeners.push(bind.await.map_err(|error| StartError::Listen {
                protocol,
                address,
                error,
            })?);
        }
        let view = View::new(client.clone());
        let backend = Arc::new(Backend { client, view });
        let local = LocalState::open(&config, Arc::clone(&backend)).await?;
        let context = Arc::new(Context {
            config,
            backend,
            local,
            sessions: Default::default(),
        });
        Ok(Self {
            context,
            listeners,
            dns_socket,
        })
    }

    pub fn addresses(&self) -> Vec<(Protocol, SocketAddr)> {
        let listeners = self.listeners.iter();
        listeners.map(|(protocol, address, _)| (*protocol, *address)).collect()
    }

    /// Returns a future that completes once the running agent has loaded the registry.
    pub fn ready(&self) -> impl Future<Output = ()> + use<> {
        let backend = Arc::clone(&self.context.backend);
        async move { drop(backend.view.wait_until_loaded().await) }
    }

    /// Serves clients until the future is dropped. The agent's instances then stay until their leases expire, so that a
    /// restart leaves no gap.
    pub async fn run(self) -> Infallible {
        let context = &self.context;
        let mut tasks = vec![context.local.run().boxed(), context.backend.view.run().boxed()];
        tasks.push(log_readiness(context).boxed());
        tasks.extend(self.dns_socket.map(|socket| dns::serve_udp(socket, context).boxed()));
        let limit = connection::limit(self.listeners.len());
        for (protocol, address, listener) in self.listeners {
            tracing::info!(protocol = protocol.name(), %address, connections = limit, "listening");
            let handle = move |connection| match protocol {
                Protocol::Consul => consul::serve(connection, Arc::clone(context)).boxed(),
                Protocol::Dns => dns::serve_tcp(connection, Arc::clone(context)).boxed(),
                Protocol::Redis => redis::serve(connection, Arc::clone(context)).boxed(),
                Protocol::Zookeeper => zookeeper::serve(connection, Arc::clone(context)).boxed(),
            };
            tasks.push(connection::serve(protocol.name(), limit, listener, handle).boxed());
        }
        select_all(tasks).await.0
    }
}

/// Runs work on a large part of the view, one job at a time, so that it can't delay renewals and other clients.
async fn scan<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> error::Result<T> {
    static SCANS: SerialQueue = SerialQueue::new();
    Ok(SCANS.run(work).await?)
}

async fn log_readiness(context: &Context) -> Infallible {
    let revision = context.backend.view.wait_until_loaded().await.revision;
    tracing::info!(name = context.config.name, %revision, "ready");
    std::future::pending().await
}
