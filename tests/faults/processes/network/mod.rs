//! Passes every connection of the cluster through a proxy in this process, which can delay, block or reset it.
//!
//! Each node has one proxy in front of its peer port, and advertises that proxy's address to the other nodes. It also
//! has one proxy per client in front of its client port. The peer proxy looks up the connecting node in the kernel's
//! socket table (see [`socket_owner`]), so the nodes need no special configuration. [`Links`] holds the faults to
//! apply.

mod proxy;
mod socket_owner;

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
};

use tokio::{net::TcpListener, task::JoinHandle};

pub(crate) use crate::flow::{Flow, Mode};

/// One end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LinkEnd {
    /// A node, by its index in the cluster.
    Node(usize),
    /// A client, by its number.
    Client(u32),
}

/// The proxies of one cluster.
#[derive(Debug)]
pub(crate) struct Network {
    links: Links,
    pids: Pids,
    proxies: Vec<JoinHandle<()>>,
}

/// The state of all links. Faults change it, and the proxies apply it.
pub(crate) type Links = crate::links::Links<LinkEnd>;

/// The process ids of the running nodes.
type Pids = Arc<Mutex<BTreeMap<usize, u32>>>;

impl Network {
    /// Creates a network with no proxies and no faults.
    pub(crate) fn new() -> Self {
        Self {
            links: Links::default(),
            pids: Pids::default(),
            proxies: Vec::new(),
        }
    }

    /// Starts a proxy in front of node `to`. `from` is the client that will use the proxy. Pass `None` for a peer
    /// proxy, which looks up the source node of each connection.
    pub(crate) async fn add_proxy(
        &mut self,
        from: Option<LinkEnd>,
        to: usize,
        listen: SocketAddr,
        upstream: SocketAddr,
    ) -> io::Result<()> {
        let listener = TcpListener::bind(listen).await?;
        let serving = proxy::run(
            listener,
            from,
            LinkEnd::Node(to),
            upstream,
            self.links.clone(),
            self.pids.clone(),
        );
        self.proxies.push(tokio::spawn(serving));
        Ok(())
    }

    /// Returns the state of all links.
    pub(crate) fn links(&self) -> &Links {
        &self.links
    }

    /// Sets the process id of a node, or `None` if it isn't running.
    pub(crate) fn set_pid(&self, node: usize, pid: Option<u32>) {
        let mut pids = self.pids.lock().unwrap_or_else(PoisonError::into_inner);
        match pid {
            Some(pid) => pids.insert(node, pid),
            None => pids.remove(&node),
        };
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for proxy in &self.proxies {
            proxy.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpStream,
        time::{Instant, timeout},
    };

    use super::*;

    const CLIENT: LinkEnd = LinkEnd::Client(1);
    const NODE: LinkEnd = LinkEnd::Node(0);
    /// The time to wait before concluding that no data is coming.
    const SILENCE_TIMEOUT: Duration = Duration::from_millis(150);
    /// The timeout for expected data. It is generous to allow for a busy machine.
    const TIMEOUT: Duration = Duration::from_secs(10);

    /// A proxied connection to an echo server.
    struct EchoConnection {
        network: Network,
        address: SocketAddr,
        stream: TcpStream,
    }

    impl EchoConnection {
        async fn new() -> Self {
            let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let upstream = server.local_addr().unwrap();
            tokio::spawn(async move {
                while let Ok((mut stream, _)) = server.accept().await {
                    tokio::spawn(async move {
                        let (mut from, mut to) = stream.split();
                        let _ended = tokio::io::copy(&mut from, &mut to).await;
                    });
                }
            });
            let address = crate::harness::loopback::free_address();
            let mut network = Network::new();
            network.add_proxy(Some(CLIENT), 0, address, upstream).await.unwrap();
            let stream = TcpStream::connect(address).await.unwrap();
            let mut echo = Self {
                network,
                address,
                stream,
            };
            echo.stream.write_all(&[1]).await.unwrap();
            assert_eq!(echo.read().await, 1);
            echo
        }

        async fn try_echo(&mut self, byte: u8) -> Option<u8> {
            self.stream.write_all(&[byte]).await.ok()?;
            self.try_read().await
        }

        /// Returns the next byte, or `None` if the connection is silent or closed.
        async fn try_read(&mut self) -> Option<u8> {
            timeout(SILENCE_TIMEOUT, self.stream.read_u8()).await.ok()?.ok()
        }

        /// Returns the next byte. Panics if the read fails or times out.
        async fn read(&mut self) -> u8 {
            timeout(TIMEOUT, self.stream.read_u8()).await.unwrap().unwrap()
        }

        /// Waits for the connection to close. Returns false if data arrives instead.
        async fn wait_closed(&mut self) -> bool {
            timeout(TIMEOUT, self.stream.read_u8()).await.unwrap().is_err()
        }

        fn set(&self, link: (LinkEnd, LinkEnd), mode: Mode) {
            self.network.links().change(link, |flow| flow.mode = mode);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn held_data_arrives_after_healing() {
        let mut echo = EchoConnection::new().await;
        for link in [(CLIENT, NODE), (NODE, CLIENT)] {
            echo.set(link, Mode::Held);
            assert!(!echo.network.links().is_connected(link.0, link.1));
            assert_eq!(echo.try_echo(2).await, None);
            echo.network.links().heal();
            assert_eq!(echo.read().await, 2);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn single_connection_can_be_delayed() {
        let mut late = EchoConnection::new().await;
        let id = late.network.links().half_connections(|_, _| true)[0].id;
        let mut other = TcpStream::connect(late.address).await.unwrap();
        let halves = late.network.links().half_connections(|from, _| *from == CLIENT);
        let half = halves.iter().find(|half| half.id == id).unwrap();
        let guard = late
            .network
            .links()
            .override_flow(half.clone(), Flow::held_with_paced_release());
        assert_eq!(late.try_echo(2).await, None);
        other.write_all(&[3]).await.unwrap();
        assert_eq!(timeout(TIMEOUT, other.read_u8()).await.unwrap().unwrap(), 3);
        drop(guard);
        assert_eq!(late.read().await, 2);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn connection_that_lost_data_is_reset() {
        let mut echo = EchoConnection::new().await;
        echo.set((NODE, CLIENT), Mode::Dropped);
        assert_eq!(echo.try_echo(2).await, None);
        echo.set((NODE, CLIENT), Mode::Open);
        assert!(echo.wait_closed().await);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn cut_link_resets_and_refuses_connections() {
        let mut echo = EchoConnection::new().await;
        echo.set((CLIENT, NODE), Mode::Cut);
        assert!(echo.wait_closed().await);
        // `connect` itself may fail, if the proxy's reset arrives quickly enough.
        if let Ok(stream) = TcpStream::connect(echo.address).await {
            echo.stream = stream;
            assert_eq!(echo.try_echo(3).await, None);
        }
        echo.network.links().heal();
        echo.stream = TcpStream::connect(echo.address).await.unwrap();
        echo.stream.write_all(&[4]).await.unwrap();
        assert_eq!(echo.read().await, 4);
        echo.network.links().change((CLIENT, NODE), |flow| flow.resets += 1);
        assert!(echo.wait_closed().await);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn delay_and_throttle_slow_down_data() {
        let mut echo = EchoConnection::new().await;
        let delay = Duration::from_millis(40);
        for link in [(CLIENT, NODE), (NODE, CLIENT)] {
            echo.network.links().change(link, |flow| flow.delay = delay);
        }
        let started_at = Instant::now();
        assert_eq!(echo.try_echo(5).await, Some(5));
        assert!(started_at.elapsed() >= 2 * delay);

        echo.network.links().heal();
        echo.network
            .links()
            .change((CLIENT, NODE), |flow| flow.bytes_per_s = Some(1_000));
        let started_at = Instant::now();
        echo.stream.write_all(&[6; 200]).await.unwrap();
        let mut all = [0; 200];
        echo.stream.read_exact(&mut all).await.unwrap();
        assert!(
            started_at.elapsed() >= Duration::from_millis(150),
            "{:?}",
            started_at.elapsed()
        );
        assert_eq!(all, [6; 200]);
    }
}
