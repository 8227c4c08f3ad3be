//! The first TCP port of an instance: it must be free before the command starts, and open before the instance is UP.

use std::{io, net::Ipv4Addr, os::unix::net::UnixDatagram, time::Duration};

use roster_api::v1;
use tokio::{
    net::{TcpSocket, TcpStream},
    time::timeout,
};

use crate::cli::{failure::Failure, instance::port_host};

/// The interval between attempts to connect to the child process's port.
const PORT_POLL_INTERVAL: Duration = Duration::from_millis(100);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Claims the instance's first TCP port. Fails if another program is already listening on it. Without this check,
/// this process would see the open port and mark the instance as UP. If the other program were registered under the
/// default id, this process would also take over that program's record, and remove the record on exit.
///
/// Returns a lock on the host and port. While the lock is held, another `roster run` for the same host and port
/// fails, even if the command hasn't opened the port yet.
pub(super) async fn claim(instance: &v1::Instance) -> Result<Option<UnixDatagram>, Failure> {
    let Some(tcp_port @ (host, port)) = &tcp_port(instance) else {
        return Ok(None);
    };
    let is_in_use = match host.as_str() {
        "" => has_local_listener(*port),
        _ => accepts_connections(tcp_port).await,
    };
    let lock = lock_name(&format!("roster-run/{host}:{port}"));
    if is_in_use
        || lock
            .as_ref()
            .is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
    {
        return Err(Failure::Other(format!(
            "port {port} is already in use: stop the other program, choose another --port, or pass \
             --allow-open-port if this is expected"
        )));
    }
    Ok(lock.ok())
}

/// The kernel releases an abstract socket's name when the owning process exits, even if it crashes or is killed.
#[cfg(target_os = "linux")]
fn lock_name(name: &str) -> io::Result<UnixDatagram> {
    use std::os::{linux::net::SocketAddrExt as _, unix::net::SocketAddr};

    UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name)?)
}

/// Only Linux has abstract sockets. Elsewhere, a port is only claimed once the command has opened it.
#[cfg(not(target_os = "linux"))]
fn lock_name(_: &str) -> io::Result<UnixDatagram> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Returns the host and number of the first port that isn't UDP.
pub(super) fn tcp_port(instance: &v1::Instance) -> Option<(String, u16)> {
    let port = instance
        .ports
        .iter()
        .find(|port| !port.protocol.eq_ignore_ascii_case("udp"))?;
    Some((port_host(instance, port).into(), port.number.try_into().ok()?))
}

/// Returns true if a program listens on `port` at any IPv4 address of this host.
fn has_local_listener(port: u16) -> bool {
    let result = TcpSocket::new_v4().and_then(|socket| {
        // Ignore the connections of an earlier process that are still in TIME_WAIT.
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::UNSPECIFIED, port).into())
    });
    result.is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}

async fn accepts_connections((host, port): &(String, u16)) -> bool {
    let connect = TcpStream::connect((host.as_str(), *port));
    matches!(timeout(CONNECT_TIMEOUT, connect).await, Ok(Ok(_)))
}

pub(super) async fn wait_until_open(tcp_port: &(String, u16)) {
    while !accepts_connections(tcp_port).await {
        tokio::time::sleep(PORT_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    fn port(number: i32, protocol: &str, address: &str) -> v1::Port {
        v1::Port {
            number,
            protocol: protocol.into(),
            address: address.into(),
            ..Default::default()
        }
    }

    #[test]
    fn tcp_port_skips_udp_ports() {
        let mut instance = v1::Instance {
            address: "10.0.0.7".into(),
            ports: vec![port(53, "UDP", ""), port(80, "tcp", ""), port(90, "", "10.0.0.8")],
            ..Default::default()
        };
        assert_eq!(tcp_port(&instance), Some(("10.0.0.7".into(), 80)));
        instance.ports.remove(1);
        assert_eq!(tcp_port(&instance), Some(("10.0.0.8".into(), 90)));
        instance.ports.truncate(1);
        assert_eq!(tcp_port(&instance), None);
    }

    #[tokio::test]
    async fn port_is_open_while_a_listener_exists() {
        // No other test uses this address, so the port stays free after the listener is dropped.
        let listener = TcpListener::bind("127.0.0.2:0").await.expect("a port");
        let number = listener.local_addr().expect("bound").port();
        let tcp_port = ("127.0.0.2".to_owned(), number);
        wait_until_open(&tcp_port).await;
        drop(listener);
        assert!(!accepts_connections(&tcp_port).await);
    }
}
