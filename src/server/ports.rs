//! Binds and serves the client port and the peer port of a node.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use tokio::{
    net::{TcpListener, TcpSocket},
    runtime::Handle,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    ServerError,
    bootstrap_service::BootstrapService,
    http,
    listener::{PortLimits, serve},
    swappable_api::SwappableApi,
};
use crate::{
    config::Config,
    peer::{self, PeerService},
    service::{self, Api, HealthReporter, HealthService},
};

/// The maximum number of connections that wait to be accepted; the kernel's `net.core.somaxconn` may lower it. After a
/// restart, all clients connect at once. A client whose connection is dropped retries after 1, 3 and 7 s, and short
/// leases have expired by then.
const BACKLOG: u32 = 4_096;

/// The two bound ports of a node.
pub(super) struct Listeners {
    pub(super) client: TcpListener,
    pub(super) peer: TcpListener,
    /// The address that clients connect to.
    pub(super) client_address: String,
    /// The address that the other nodes connect to.
    pub(super) peer_address: String,
}

impl Listeners {
    /// Binds both ports. Rejects any address but loopback, unless the configuration allows it.
    pub(super) async fn bind(config: &Config) -> Result<Self, ServerError> {
        let client = bind("client-addr", &config.client_addr, config.insecure).await?;
        let peer = bind("peer-addr", &config.peer_addr, config.insecure).await?;
        let address = |listener: &TcpListener, configured: &str, advertised: &Option<String>| match advertised {
            Some(advertised) => Ok(advertised.clone()),
            None => local_address(listener, configured),
        };
        let client_address = address(&client, &config.client_addr, &config.client_advertise)?;
        let peer_address = address(&peer, &config.peer_addr, &config.peer_advertise)?;
        Ok(Self {
            client,
            peer,
            client_address,
            peer_address,
        })
    }
}

/// Returns the configured host with the port that was bound, which differs from the configured one if that is 0.
fn local_address(listener: &TcpListener, configured: &str) -> Result<String, ServerError> {
    let bound = listener
        .local_addr()
        .map_err(ServerError::system("could not read a bound address"))?;
    let host = configured.rsplit_once(':').map_or(configured, |(host, _)| host);
    Ok(format!("{host}:{}", bound.port()))
}

async fn bind(setting: &'static str, address: &str, insecure: bool) -> Result<TcpListener, ServerError> {
    let refuse = |problem: String| ServerError::Listen {
        setting,
        address: address.to_owned(),
        problem,
    };
    let resolved: Vec<SocketAddr> = tokio::net::lookup_host(address)
        .await
        .map_err(|error| refuse(format!("can't be resolved: {error}")))?
        .collect();
    let loopback = |ip: IpAddr| ip.to_canonical().is_loopback();
    if !insecure && let Some(open) = resolved.iter().find(|address| !loopback(address.ip())) {
        return Err(refuse(format!(
            "{} is not a loopback address, and this version has neither encryption nor authentication: \
             anyone who can reach the port controls the registry. Use 127.0.0.1, or allow this with --insecure",
            open.ip()
        )));
    }
    let mut bound = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in resolved {
        bound = listen(address);
        if bound.is_ok() {
            break;
        }
    }
    bound.map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => refuse("the port is in use by another process, perhaps another node".into()),
        io::ErrorKind::PermissionDenied => refuse("permission denied: choose port 1024 or higher".into()),
        _ => refuse(error.to_string()),
    })
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    // A restarted node must not wait until the connections of the previous process have timed out.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// The two ports of a node while they are served. Until the node has joined its cluster, calls on the client port fail
/// with `NOT_READY`, and the peer port serves only the bootstrap RPCs.
pub(super) struct Ports {
    pub(super) clients: SwappableApi,
    pub(super) peers: PeerService,
    pub(super) health: HealthReporter,
    pub(super) health_service: HealthService,
    pub(super) stop: CancellationToken,
    pub(super) stop_peers: CancellationToken,
    pub(super) tasks: TaskTracker,
    pub(super) peer_port: TaskTracker,
}

impl Ports {
    /// Serves both ports. The peer port uses Raft's runtime.
    pub(super) fn open(
        client: TcpListener,
        peer: TcpListener,
        bootstrap_service: BootstrapService,
        raft_runtime: &Handle,
    ) -> Self {
        let (health, health_service) = service::health();
        let ports = Self {
            clients: SwappableApi::new(Api::waiting(health_service.clone()).and(http::waiting_router())),
            peers: PeerService::new(Arc::new(bootstrap_service)),
            health,
            health_service,
            stop: CancellationToken::new(),
            stop_peers: CancellationToken::new(),
            tasks: TaskTracker::new(),
            peer_port: TaskTracker::new(),
        };
        ports.tasks.spawn(serve(
            client,
            ports.clients.clone(),
            PortLimits::of_clients(),
            ports.stop.clone(),
        ));
        let serving = serve_peers(peer, ports.peers.clone(), ports.stop_peers.clone());
        ports.peer_port.spawn_on(serving, raft_runtime);
        ports
    }
}

async fn serve_peers(listener: TcpListener, service: PeerService, stop: CancellationToken) {
    if let Err(error) = peer::serve(listener, service, stop.cancelled_owned()).await {
        tracing::error!(%error, "peer port failed");
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, net::TcpStream, time::Duration};

    use super::*;

    /// More than the 128 that tokio's `TcpListener::bind` allows.
    const CLIENTS: usize = 500;

    #[tokio::test]
    async fn listener_accepts_many_clients_at_once() {
        let allowed = fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap();
        let clients = CLIENTS.min(allowed.trim().parse().unwrap());
        let listener = bind("client-addr", "127.0.0.1:0", false).await.unwrap();
        let address = listener.local_addr().unwrap();
        let connect = |_| TcpStream::connect_timeout(&address, Duration::from_millis(900));
        let connected: Result<Vec<_>, _> = (0..clients).map(connect).collect();
        connected.unwrap();
    }
}
