//! Limits the addresses that the probes of a remote caller may connect to (docs/design/leases.md).
//!
//! A probe comes from the agent's host, so its target trusts it as local, whoever has registered the check.

use std::{
    io::{self, ErrorKind},
    net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket},
};

#[derive(Debug, Default)]
pub(crate) enum Reach {
    #[default]
    Anywhere,
    /// Every address, but only reads may go to those on which the agent listens.
    NoWritesTo(Vec<SocketAddr>),
    /// Neither this host, nor link-local addresses.
    OtherHosts,
}

/// The effect that a probe's request can have on its target.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    Read,
    Write,
}

impl Reach {
    /// Returns the reason if a probe must not connect to `target`.
    pub(super) fn refusal(&self, target: SocketAddr, effect: Effect) -> io::Result<Option<&'static str>> {
        let ip = target.ip().to_canonical();
        let may_receive = |listener: &SocketAddr| {
            let own = listener.ip().to_canonical();
            listener.port() == target.port() && (own == ip || own.is_unspecified() || ip.is_unspecified())
        };
        Ok(match self {
            Self::NoWritesTo(listeners)
                if effect == Effect::Write && listeners.iter().any(may_receive) && is_this_host(ip)? =>
            {
                Some("a remote caller's check may not write to the agent")
            }
            Self::OtherHosts if is_link_local(ip) || is_this_host(ip)? => {
                Some("a remote caller's check may not reach a local address")
            }
            _ => None,
        })
    }
}

fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

/// Asks the kernel each time, because addresses come and go. Connecting a UDP socket sends nothing.
fn is_this_host(ip: IpAddr) -> io::Result<bool> {
    const ANY_PORT: u16 = 9;
    if ip.is_loopback() || ip.is_unspecified() {
        return Ok(true);
    }
    // With `ip_nonlocal_bind`, any address can be bound. But IPv4 only has routes from the host's own addresses, and
    // IPv6 chooses the target as the source if it is one of them.
    let source = if ip.is_ipv4() { ip } else { Ipv6Addr::UNSPECIFIED.into() };
    let route = UdpSocket::bind((source, 0)).and_then(|socket| {
        socket.connect((ip, ANY_PORT))?;
        socket.local_addr()
    });
    match route {
        Ok(source) => Ok(source.ip() == ip),
        Err(error) => match error.kind() {
            ErrorKind::AddrNotAvailable | ErrorKind::NetworkUnreachable => Ok(false),
            // Older kernels report a foreign source in this way.
            ErrorKind::InvalidInput if ip.is_ipv4() => Ok(false),
            _ => Err(error),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // The addresses in these tests are classified without a socket.
    fn is_refused(reach: &Reach, target: &str, effect: Effect) -> bool {
        reach.refusal(target.parse().unwrap(), effect).unwrap().is_some()
    }

    #[test]
    fn other_hosts_exclude_loopback_and_link_local() {
        let loopback = [
            "127.9.0.1:80",
            "[::1]:80",
            "[::ffff:127.0.0.1]:80",
            "0.0.0.0:80",
            "[::]:80",
        ];
        let link_local = [
            "169.254.7.7:80",
            "[::ffff:169.254.7.7]:80",
            "[fe80::7%1]:80",
            "[febf::7]:80",
        ];
        for target in loopback.into_iter().chain(link_local) {
            assert!(is_refused(&Reach::OtherHosts, target, Effect::Read), "{target}");
            assert!(!is_refused(&Reach::Anywhere, target, Effect::Write), "{target}");
        }
        for ip in ["10.0.0.7", "169.255.0.7", "fd00::7"] {
            assert!(!is_link_local(ip.parse().unwrap()), "{ip}");
        }
    }

    #[test]
    fn only_writes_to_a_listener_are_refused() {
        let reach = Reach::NoWritesTo(["[::]:8500", "127.0.0.1:6379"].map(|it| it.parse().unwrap()).into());
        for (target, is_listener) in [
            ("127.0.0.2:8500", true),
            ("[::ffff:127.0.0.1]:6379", true),
            ("0.0.0.0:6379", true),
            ("127.0.0.2:6379", false),
            ("127.0.0.1:8080", false),
        ] {
            assert_eq!(is_refused(&reach, target, Effect::Write), is_listener, "{target}");
            assert!(!is_refused(&reach, target, Effect::Read), "{target}");
        }
    }
}
