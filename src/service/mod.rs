//! The gRPC services of the client port.
//!
//! A handler decodes the request, calls [`crate::node`] and encodes the response. Handlers contain no registry logic
//! and depend on neither openraft nor RocksDB.
//!
//! All handlers follow these rules:
//!
//! - They validate all fields of a request before they act on it: writes with [`crate::wire::command`], and other
//!   requests with [`crate::wire::request`].
//! - They reach the node only through the `Caller`, which checks the permissions first.
//! - Each response has a header. Responses stay below the message size limit, except for etcd watch responses.
//! - The `status` module maps every error to a gRPC status. For a failed write, the status says whether the write may
//!   have been applied.
//! - A stream uses a bounded amount of memory, even if its client doesn't read. It closes when the node stops.
//!
//! | module | contents |
//! |---|---|
//! | `api` | the entry point, which selects the service for a call; health and reflection |
//! | `caller` | authentication, authorization and the audit log |
//! | `call_kind`, `admission` | method classification, and admission control when the node is overloaded |
//! | `renewal_share`, `heavy_writes` | the limits on the pending renewals of a token, and on large writes |
//! | `connection`, `stream_limits` | the limits on unread responses, on streams and on their subscriptions |
//! | `unread_input`, `unsent_headers` | memory accounting for the data that HTTP/2 buffers |
//! | `shares`, `cluster_shares` | each token's share of the node and cluster limits |
//! | `time_slice` | each token's share of CPU time on the async threads |
//! | `registry`, `leases`, `cluster`, `auth` | the services of `roster.v1` |
//! | `members`, `backup` | membership changes and backups, for `cluster` |
//! | `watch`, `watch_many`, `watch_services`, `keep_alive` | long-lived streams |
//! | `drains` | the list of drains, and the number of watchers that have seen a change |
//! | `explain` | the recent changes of an instance |
//! | `xds` | the xDS control plane for gRPC clients and Envoy |
//! | `etcd` | etcd's API, on stored keys and the keys of mounts |
//! | `paging` | pages of a list, all at one revision |
//! | `status` | mapping from the node's errors to gRPC statuses |
//! | `call` | deadlines, response headers and scans |
//! | `stream`, `stream_body` | the task and the queue of a response stream, and its encoding |
//! | `forward_handler` | requests that other nodes forward to this one |
//! | `request_body` | the timeout for receiving a request message, and admission control for late messages |

mod admission;
mod api;
mod auth;
mod backup;
mod call;
mod call_kind;
mod caller;
mod cluster;
mod cluster_shares;
mod connection;
mod drains;
mod etcd;
mod explain;
mod forward_handler;
mod heavy_writes;
mod keep_alive;
mod leases;
mod members;
mod paging;
mod registry;
mod renewal_share;
mod request_body;
mod shares;
mod status;
mod stream;
mod stream_body;
mod stream_limits;
mod time_slice;
mod unread_input;
mod unsent_headers;
mod watch;
mod watch_many;
mod watch_services;
mod xds;

pub(crate) use self::request_body::READ_TIMEOUT;
pub use self::{
    admission::{PacedQueue, has_backlog, is_overloaded, monitor_load, must_wait, overload_rejections},
    api::{Api, Readiness, looks_like_roster_token},
    connection::{
        Connection, EvictionQueue, Origin, PendingCall, STREAMS_PER_CONNECTION_MAX, charged_bytes, evicted_connections,
    },
    shares::Share,
    time_slice::{Sliced, SlicedExecutor},
};
