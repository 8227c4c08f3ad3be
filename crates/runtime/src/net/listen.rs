//! Opens the TCP ports of nodes and agents, and accepts their connections.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// The listen backlog, capped by `net.core.somaxconn`. It is large because all clients reconnect at once after a
/// restart. A dropped SYN is retransmitted after 1, 3 and 7 s, which is long enough for short leases to expire.
const BACKLOG: u32 = 4_096;
/// The backoff after a failed accept. Such failures typically mean that the process has run out of file descriptors or
/// memory.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    start_listening(bind(address, [])?)
}

/// Fails if the port is in use. Connections are refused until [`start_listening`] is called.
///
/// The kernel only reports a conflict with a socket that listens, so pass the caller's `others` that don't yet.
pub fn bind<'a>(address: SocketAddr, others: impl IntoIterator<Item = &'a TcpSocket>) -> io::Result<TcpSocket> {
    if others
        .into_iter()
        .any(|other| other.local_addr().is_ok_and(|bound| bound == address))
    {
        return Err(add_hint(rustix::io::Errno::ADDRINUSE.into()));
    }
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4(),
        SocketAddr::V6(_) => TcpSocket::new_v6(),
    };
    // `[::]` also covers IPv4, which is all that a kernel without IPv6 has.
    if socket.is_err() && address.ip() == Ipv6Addr::UNSPECIFIED {
        return bind((Ipv4Addr::UNSPECIFIED, address.port()).into(), Vec::new());
    }
    let socket = socket?;
    // Let a restarted process bind while the previous one's connections are still in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(address).map_err(add_hint)?;
    Ok(socket)
}

pub fn start_listening(socket: TcpSocket) -> io::Result<TcpListener> {
    socket.listen(BACKLOG).map_err(add_hint)
}

/// Returns the next connection that `configure` accepts. After each failure, calls `on_error` and backs off.
pub async fn accept(
    listener: &TcpListener,
    configure: fn(TcpStream) -> io::Result<TcpStream>,
    on_error: impl Fn(io::Error),
) -> (TcpStream, SocketAddr) {
    loop {
        let result = listener.accept().await;
        match result.and_then(|(stream, address)| Ok((configure(stream)?, address))) {
            Ok(accepted) => return accepted,
            // The runtime is shutting down and will drop this task.
            Err(error) if tokio::runtime::is_rt_shutdown_err(&error) => std::future::pending().await,
            Err(error) => on_error(error),
        }
        tokio::time::sleep(ACCEPT_BACKOFF).await;
    }
}

fn add_hint(error: io::Error) -> io::Error {
    let hint = match error.kind() {
        io::ErrorKind::AddrInUse => "the port is in use, possibly by another Roster process",
        io::ErrorKind::PermissionDenied => "choose port 1024 or higher",
        _ => return error,
    };
    io::Error::new(error.kind(), format!("{error}; {hint}"))
}

#[cfg(test)]
mod tests {
    use std::{fs, net::TcpStream, time::Duration};

    use super::*;

    /// The number of simultaneous clients, chosen to exceed tokio's default listen backlog of 128.
    const CLIENTS: usize = 500;

    #[test]
    fn address_cannot_be_bound_twice_before_it_listens() {
        let first = bind("127.0.0.1:0".parse().unwrap(), []).unwrap();
        let error = bind(first.local_addr().unwrap(), [&first]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }

    #[tokio::test]
    async fn listener_accepts_many_clients_at_once() {
        let somaxconn = fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap();
        let clients = CLIENTS.min(somaxconn.trim().parse().unwrap());
        let listener = listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let connect = |_| TcpStream::connect_timeout(&address, Duration::from_millis(900));
        let connections: Result<Vec<_>, _> = (0..clients).map(connect).collect();
        connections.unwrap();
    }
}
