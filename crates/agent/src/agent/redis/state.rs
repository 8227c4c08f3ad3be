//! The state of one Redis connection.

use std::sync::Arc;

use super::{pubsub::Subscriptions, resp::Version};
use crate::agent::context::Context;

pub(super) struct ConnectionState {
    pub(super) context: Arc<Context>,
    pub(super) version: Version,
    pub(super) subscriptions: Subscriptions,
    /// The key and the fields of the last HSET.
    pub(super) last_written: (String, Vec<String>),
    /// True between a rejected MULTI and its EXEC or DISCARD. Clients pipeline the commands of a transaction, so those
    /// commands must be rejected too.
    pub(super) is_in_transaction: bool,
}

impl ConnectionState {
    pub(super) fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            version: Version::Resp2,
            subscriptions: Subscriptions::default(),
            last_written: Default::default(),
            is_in_transaction: false,
        }
    }
}
