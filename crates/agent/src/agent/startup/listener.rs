//! Binds an adapter's port, and hands its connections to the adapter.

use std::{io, net::SocketAddr, sync::Arc};

use tokio::net::{TcpListener, UdpSocket};

use super::threads::BackgroundRuntime;
use crate::{
    agent::{
        adapters::Adapters,
        limits::{client_tls::ClientTls, connection},
        protocol::Protocol,
    },
    listen::listen,
};

/// The sockets of an adapter, and the threads that serve them.
pub(super) struct Listener {
    pub(super) protocol: Protocol,
    pub(super) address: SocketAddr,
    tcp: TcpListener,
    udp: Option<UdpSocket>,
    pub(super) threads: BackgroundRuntime,
}

impl Listener {
    pub(super) fn bind(protocol: Protocol, address: SocketAddr, threads: BackgroundRuntime) -> io::Result<Self> {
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
    pub(super) fn spawn(self, adapters: Arc<Adapters>, limit: usize, tls: Option<Arc<ClientTls>>) -> BackgroundRuntime {
        let Self {
            protocol,
            address,
            tcp,
            udp,
            threads,
        } = self;
        tracing::info!(target: "roster::agent", protocol = protocol.name(), %address, connections = limit, "listening");
        if let Some(socket) = udp {
            threads.handle().spawn(adapters.serve_udp(socket));
        }
        let handle = move |connection| adapters.serve(protocol, connection);
        threads
            .handle()
            .spawn(connection::serve(protocol, limit, tcp, tls, handle));
        threads
    }
}
