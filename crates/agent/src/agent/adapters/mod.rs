//! The adapters, and the state of each. An adapter gets its own state and the shared [`Context`], and nothing else.

pub mod consul;
pub mod dns;
pub mod eureka;
pub mod redis;
pub mod zookeeper;

use std::{convert::Infallible, io, sync::Arc};

use futures_util::FutureExt as _;
use tokio::net::UdpSocket;

use self::{
    consul::{cache::ResponseCache, kv::keeper::SessionKeeper, replacement::IssuedIndexes},
    redis::Relay,
};
use super::{limits::connection::Connection, protocol::Protocol, shared::context::Context};

pub(super) struct Adapters {
    context: Arc<Context>,
    consul: Arc<SessionKeeper>,
    consul_responses: Arc<ResponseCache>,
    consul_indexes: Arc<IssuedIndexes>,
    eureka: Arc<eureka::State>,
    redis: Arc<Relay>,
    zookeeper: Arc<zookeeper::State>,
}

impl Adapters {
    pub(super) fn new(context: Arc<Context>) -> Self {
        Self {
            consul: Arc::default(),
            consul_responses: Arc::default(),
            consul_indexes: Arc::default(),
            eureka: Arc::default(),
            redis: Arc::default(),
            zookeeper: Arc::new(zookeeper::State::new(&context)),
            context,
        }
    }

    pub(super) fn serve(
        &self,
        protocol: Protocol,
        connection: Connection,
    ) -> impl Future<Output = io::Result<()>> + use<> {
        let open = self.context.counts.open_connection(protocol);
        let context = Arc::clone(&self.context);
        let session = match protocol {
            Protocol::Consul => consul::serve(
                connection,
                context,
                Arc::clone(&self.consul),
                Arc::clone(&self.consul_responses),
                Arc::clone(&self.consul_indexes),
            )
            .boxed(),
            Protocol::Dns => dns::serve_tcp(connection, context).boxed(),
            Protocol::Eureka => eureka::serve(connection, context, Arc::clone(&self.eureka)).boxed(),
            Protocol::Redis => redis::serve(connection, context, Arc::clone(&self.redis)).boxed(),
            Protocol::Zookeeper => zookeeper::serve(connection, context, Arc::clone(&self.zookeeper)).boxed(),
        };
        session.inspect(move |_| drop(open))
    }

    pub(super) fn serve_udp(&self, socket: UdpSocket) -> impl Future<Output = Infallible> + use<> {
        dns::serve_udp(socket, Arc::clone(&self.context))
    }

    /// Keeps the adapters' state current.
    pub(super) async fn run(&self) -> Infallible {
        tokio::select! {
            never = eureka::run(&self.context, &self.eureka) => never,
            never = self.redis.run(&self.context.backend) => never,
            never = zookeeper::run(&self.context, &self.zookeeper) => never,
        }
    }

    /// Keeps Consul's sessions alive. Unlike [`Self::run`], it belongs on the thread for renewals.
    pub(super) async fn keep_sessions(self: Arc<Self>) -> Infallible {
        let context = &self.context;
        self.consul
            .run(&context.config.name, &context.backend, &context.local)
            .await
    }
}
