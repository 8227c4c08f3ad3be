//! A backend and tokens for unit tests, which have no cluster.

use std::sync::Arc;

use parking_lot::RwLock;
use roster_client::{Client, Options};
use tokio_util::sync::CancellationToken;

use super::{Access, Backend, token_cache::KnownToken};
use crate::{
    agent::config::Config,
    model::{Grant, Role, SecretHash, ServicePattern},
};

/// Returns a backend that isn't running, and so never connects.
pub(in crate::agent) fn idle_backend(config: &Config) -> Backend {
    Backend::new(config, Client::new("127.0.0.1:1".parse().unwrap(), Options::default()))
}

/// Returns the access of a token that may read the services that match `pattern`.
pub(in crate::agent) fn reader_of(pattern: &str) -> Access {
    let grant = Grant::Services(Role::Read, ServicePattern::parse(pattern).unwrap());
    Access::of_token(Arc::new(KnownToken {
        hash: SecretHash::of(pattern.as_bytes()),
        name: "reader".into(),
        grants: RwLock::new(vec![grant]),
        end: CancellationToken::new(),
    }))
}
