//! Allocates free addresses for tests that need to know a process's listen address before starting it.
//!
//! On 127.0.0.1, another test or an outgoing connection could take a free port first. Each test process
//! therefore has its own address in 127/8, and uses each of its ports only once.

use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener},
    sync::atomic::{AtomicU16, Ordering},
};

/// The first port to try: above the privileged ports and below Linux's ephemeral range (32768 and up).
const FIRST_PORT: u16 = 10_000;

/// Returns a free address in 127/8 that no other test uses.
pub fn free_address() -> SocketAddr {
    static NEXT: AtomicU16 = AtomicU16::new(FIRST_PORT);
    // Derive the address from the PID, which fits in 22 bits. The offset avoids 127.0.0.1.
    let [_, high, middle, low] = (std::process::id() + 0x0001_0000).to_be_bytes();
    let host = Ipv4Addr::new(127, high, middle, low);
    loop {
        let address = SocketAddr::from((host, NEXT.fetch_add(1, Ordering::Relaxed)));
        // Skip ports that another process has bound on the wildcard address.
        if TcpListener::bind(address).is_ok() {
            return address;
        }
    }
}
