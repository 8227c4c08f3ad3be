//! The readiness check for `roster run`: a command is ready once its first TCP port accepts connections.

use std::time::Duration;

use roster_api::v1;
use tokio::{net::TcpStream, time::timeout};

use super::instance::port_host;

/// The interval between connection attempts.
const INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for each connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the host and number of the first port that isn't UDP.
pub(super) fn tcp_port(instance: &v1::Instance) -> Option<(String, u16)> {
    let port = instance
        .ports
        .iter()
        .find(|port| !port.protocol.eq_ignore_ascii_case("udp"))?;
    Some((port_host(instance, port).into(), port.number.try_into().ok()?))
}

/// Returns true if the port accepts connections.
pub(super) async fn accepts_connections(tcp_port: &(String, u16)) -> bool {
    let connect = TcpStream::connect((tcp_port.0.as_str(), tcp_port.1));
    matches!(timeout(CONNECT_TIMEOUT, connect).await, Ok(Ok(_)))
}

/// Waits until the port accepts connections.
pub(super) async fn wait_until_open(tcp_port: &(String, u16)) {
    while !accepts_connections(tcp_port).await {
        tokio::time::sleep(INTERVAL).await;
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
