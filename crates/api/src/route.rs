//! Asks the kernel which addresses this host has, and which of them it uses to reach another host.
//!
//! Connecting a UDP socket sends no packets, but makes the kernel choose a route and a source address.

use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
};

use crate::resolver;

const ANY_PORT: u16 = 9;
/// The flags of `/proc/net/if_inet6`.
const TEMPORARY: u8 = 0x01;
const UNUSABLE: u8 = 0x08 | 0x20 | 0x40;

/// Returns the addresses of `host`, those of IPv4 first. Services more often listen on IPv4 only than on IPv6 only.
pub async fn resolve(host: &str) -> io::Result<Vec<SocketAddr>> {
    let mut addresses = resolver::resolve(host, ANY_PORT).await?;
    addresses.sort_by_key(SocketAddr::is_ipv6);
    Ok(addresses)
}

/// Returns the source address for the first address of `host` that has a route. Loopback comes last.
pub async fn source_for_host(host: &str) -> io::Result<IpAddr> {
    let mut best = Err(io::Error::other("the host name did not resolve to any address"));
    for remote in resolve(host).await? {
        match source_for(remote) {
            Ok(source) if !source.is_loopback() => return Ok(source),
            result => best = best.or(result),
        }
    }
    best
}

/// Returns the source address of packets to `remote`, or the stable address beside it if that one is temporary.
pub fn source_for(remote: SocketAddr) -> io::Result<IpAddr> {
    let wildcard: IpAddr = match remote {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((wildcard, 0))?;
    socket.connect(remote)?;
    Ok(match socket.local_addr()?.ip().to_canonical() {
        IpAddr::V6(source) => {
            // Setting IPV6_ADDR_PREFERENCES would need unsafe code.
            let table = fs::read_to_string("/proc/net/if_inet6").unwrap_or_default();
            stable_sibling(&table, source).unwrap_or(source).into()
        }
        source @ IpAddr::V4(_) => source,
    })
}

/// Returns the source address of the default route.
#[must_use]
pub fn default_source() -> Option<IpAddr> {
    let documentation: [IpAddr; 2] = [[203, 0, 113, 1].into(), [0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1].into()];
    let mut sources = documentation.into_iter().map(|ip| source_for((ip, ANY_PORT).into()));
    sources.find_map(Result::ok)
}

/// Returns false if `address` certainly isn't one of this host's.
#[must_use]
pub fn is_local(address: IpAddr) -> bool {
    use io::ErrorKind::{AddrNotAvailable, InvalidInput, NetworkUnreachable};
    // With `ip_nonlocal_bind`, only the second step fails.
    let result = UdpSocket::bind((address, 0)).and_then(|socket| socket.connect((address, ANY_PORT)));
    !result.is_err_and(|error| matches!(error.kind(), AddrNotAvailable | InvalidInput | NetworkUnreachable))
}

/// Returns the stable address in the subnet of `source`, if `source` is temporary (RFC 8981).
fn stable_sibling(table: &str, source: Ipv6Addr) -> Option<Ipv6Addr> {
    let parse = |line: &str| {
        let mut fields = line.split_whitespace();
        let address = Ipv6Addr::from_bits(u128::from_str_radix(fields.next()?, 16).ok()?);
        Some((address, u8::from_str_radix(fields.nth(3)?, 16).ok()?))
    };
    let mut entries = table.lines().filter_map(parse);
    (entries.clone()).find(|&(address, flags)| address == source && flags & TEMPORARY != 0)?;
    let is_in_subnet = |address: Ipv6Addr| address.segments()[..4] == source.segments()[..4];
    let stable = entries.find(|&(address, flags)| is_in_subnet(address) && flags & (TEMPORARY | UNUSABLE) == 0);
    stable.map(|(address, _)| address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_temporary_address_is_replaced() {
        let table = "\
            fd000000000000020000000000000009 02 40 00 80     eth0\n\
            fd000000000000010000000000000008 02 40 00 a0     eth0\n\
            fd00000000000001aaaaaaaaaaaaaaaa 02 40 00 01     eth0\n\
            fd000000000000010000000000000007 02 40 00 80     eth0\n";
        let sibling = |source: &str| stable_sibling(table, source.parse().unwrap());
        assert_eq!(sibling("fd00:0:0:1:aaaa:aaaa:aaaa:aaaa"), "fd00:0:0:1::7".parse().ok());
        assert_eq!(sibling("fd00:0:0:1::8"), None);
    }
}
