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
//! Each row imports only from the rows below it:
//!
//! | module | contents |
//! |---|---|
//! | `api`, `forward_handler` | the entry points, for calls of clients and for requests that other nodes forward |
//! | `incoming_call` | the stages of a call, before and after its handler |
//! | `v1`, `etcd`, `xds` | the handlers of Roster's API, of etcd's API, and of the xDS control plane |
//! | `shared` | pages, streams, and the rules that the protocols have in common |
//! | `caller` | authentication, authorization and the audit log |
//! | `limits` | admission control, the memory of connections, and each token's share of the node |
//! | `call`, `call_kind`, `status` | deadlines and response headers; the table of methods; gRPC statuses |

mod api;
mod call;
mod call_kind;
mod caller;
mod etcd;
mod forward_handler;
mod incoming_call;
mod limits;
mod shared;
mod status;
mod v1;
mod xds;

pub use self::{
    api::{Api, Readiness, looks_like_roster_token},
    limits::{
        admission::{PacedQueue, has_backlog, is_overloaded, monitor_load, must_wait, overload_rejections},
        connection::{
            Connection, EvictionQueue, Origin, PendingCall, STREAMS_PER_CONNECTION_MAX, Sliced, SlicedExecutor,
            charged_bytes, evicted_connections,
        },
        shares::Share,
        take_slice_backlog,
    },
};
pub(crate) use self::{
    call::bearer_token,
    caller::{ACCESS_CHOICE_STEP, require_writable_format},
    etcd::{
        CLUSTER_VERSION as ETCD_CLUSTER_VERSION, DESCRIPTOR_SET as ETCD_DESCRIPTOR_SET, VERSION as ETCD_VERSION,
        unsupported_call as unsupported_etcd_call,
    },
    limits::{budget_usage, paced_input::PacedInput, request_body::READ_TIMEOUT},
};
