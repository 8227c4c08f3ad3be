//! Finds the node that opened a connection to a loopback port, using the kernel's tables.
//!
//! ```text
//! /proc/net/tcp        local and remote address of each socket, and its inode
//! /proc/PID/fd/N       -> socket:[inode]
//! ```

use std::{
    collections::BTreeMap,
    fs,
    net::{IpAddr, SocketAddr},
};

/// Returns the node that opened an accepted connection, or `None` if the process has exited or isn't a node. Does
/// blocking reads from `/proc`.
pub(super) fn find_connecting_node(
    peer_addr: SocketAddr,
    listen_addr: SocketAddr,
    pids: &BTreeMap<usize, u32>,
) -> Option<usize> {
    let table = fs::read_to_string("/proc/net/tcp").ok()?;
    let inode = inode_of(&table, peer_addr, listen_addr)?;
    let socket = format!("socket:[{inode}]");
    let owns_socket = |pid: &u32| {
        let Ok(open) = fs::read_dir(format!("/proc/{pid}/fd")) else {
            return false;
        };
        open.flatten()
            .any(|entry| fs::read_link(entry.path()).is_ok_and(|target| target.as_os_str() == socket.as_str()))
    };
    pids.iter().find(|(_, pid)| owns_socket(pid)).map(|(node, _)| *node)
}

/// Returns the inode of the socket with these addresses.
fn inode_of(table: &str, local: SocketAddr, remote: SocketAddr) -> Option<u64> {
    let (local, remote) = (to_hex(local)?, to_hex(remote)?);
    let row = table
        .lines()
        .skip(1)
        .map(|line| line.split_ascii_whitespace())
        .find(|row| {
            let mut row = row.clone().skip(1);
            row.next() == Some(&*local) && row.next() == Some(&*remote)
        });
    row?.nth(9)?.parse().ok().filter(|&inode| inode != 0)
}

/// Formats an address as in `/proc/net/tcp`: the IP address in native byte order, then the port, both in hex.
fn to_hex(address: SocketAddr) -> Option<String> {
    let IpAddr::V4(ip) = address.ip() else { return None };
    Some(format!(
        "{:08X}:{:04X}",
        u32::from_ne_bytes(ip.octets()),
        address.port()
    ))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn finds_node_that_opened_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let listen_addr = listener.local_addr().unwrap();
        let stream = TcpStream::connect(listen_addr).unwrap();
        let (_accepted, peer_addr) = listener.accept().unwrap();
        let pids = BTreeMap::from([(0, 1), (7, std::process::id())]);
        assert_eq!(find_connecting_node(peer_addr, listen_addr, &pids), Some(7));
        drop(stream);
        assert_eq!(
            find_connecting_node(peer_addr, listen_addr, &BTreeMap::from([(0, u32::MAX)])),
            None
        );
    }
}
