//! The client library of release 9021821, as thin wrappers around [`roster_client`].
//!
//! Rust has no aliases for fields and enum variants. The types in which those were renamed are therefore defined again
//! here, as are the types whose methods take or return them.

mod endpoints;
mod error;
mod handle;
mod keep_alive;
mod registration;
mod watcher;

pub use endpoints::{Endpoint, EndpointError, Endpoints};
pub use error::Error;
pub use handle::{Client, Node, Options};
pub use keep_alive::{KeepAlive, KeepAliveEvent};
pub use registration::{Registration, RegistrationState};
pub use roster_client::{Clock, DEFAULT_ENDPOINTS, Step, View, code_name};
pub use watcher::{WatchEvent, Watcher};

roster_api::renamed!(
    type Moment = roster_client::ClockInstant;
);
