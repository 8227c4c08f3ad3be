//! Communication between the nodes of a cluster: connections to other nodes, and the server on the peer port.
//!
//! A node keeps one connection per peer and [`ConnectionClass`], opened on first use. Each call carries the ids of the
//! cluster, the sender and the receiver. A call for another cluster or node is rejected before its message is read.
//!
//! A forwarded request either gets a response, is definitely not sent, or is sent with an unknown outcome. This module
//! reports which case occurred and never retries. The caller can safely retry an unsent request elsewhere.
//!
//! If no bytes arrive on a connection, the dialing node closes it within 2.5 s, and the accepting node within 5 s.
//! Every queue is bounded. This module doesn't interpret messages and doesn't know the leader.

mod channel;
mod dial;
mod forward;
mod idle_timeout;
mod join;
mod metadata;
mod names;
mod other_clusters;
mod presence;
mod serve;
mod voters;

pub(crate) use channel::PeerChannel;
pub(crate) use dial::ConnectionClass;
pub use dial::{PEER_MESSAGE_MAX_BYTES, PeerError, Peers};
pub use forward::ForwardReply;
pub use join::{Addresses, JoinError};
pub use names::host_name;
pub use other_clusters::OtherClusters;
pub use presence::LogReport;
pub use serve::{
    BootstrapHandler, Consensus, ForwardHandler, MessageStream, PeerHandlers, PeerService, ResponseFuture, serve,
    serve_connections,
};
pub use voters::Voters;
