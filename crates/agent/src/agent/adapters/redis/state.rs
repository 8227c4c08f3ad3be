//! The state of one Redis connection.

use std::{net::IpAddr, sync::Arc};

use super::{arguments::Command, pubsub::Subscriptions, relay::Relay, resp::Version};
use crate::agent::{backend::Access, shared::context::Context};

pub(super) struct ConnectionState {
    pub(super) id: i64,
    pub(super) peer: IpAddr,
    /// Empty until CLIENT SETNAME.
    pub(super) name: String,
    pub(super) context: Arc<Context>,
    pub(super) relay: Arc<Relay>,
    pub(super) access: Access,
    pub(super) version: Version,
    pub(super) subscriptions: Subscriptions,
    /// The key and the fields of the last HSET.
    pub(super) last_written: (String, Vec<String>),
    pub(super) database: u32,
    /// `None` outside a transaction.
    pub(super) queue: Option<Queue>,
}

/// The commands since MULTI.
#[derive(Default)]
pub(super) struct Queue {
    pub(super) commands: Vec<Command>,
    pub(super) bytes: usize,
    pub(super) has_failed: bool,
}

impl ConnectionState {
    pub(super) fn new(id: i64, peer: IpAddr, context: Arc<Context>, relay: Arc<Relay>) -> Self {
        Self {
            id,
            peer,
            name: String::new(),
            access: Access::anonymous(&context.config.policy),
            context,
            relay,
            version: Version::Resp2,
            subscriptions: Subscriptions::default(),
            last_written: Default::default(),
            database: 0,
            queue: None,
        }
    }
}

impl Drop for ConnectionState {
    fn drop(&mut self) {
        self.subscriptions.close(&self.relay);
    }
}
