//! ZooKeeper's protocol, on top of the instances in the mounts and of nodes that are stored as keys (ADR 43).
//!
//! ```text
//! handler ──► position ──► tree ◄── the agent's view, and `store`'s copy of the stored nodes
//!    └──────► writes ──┬─► instances
//!                      └─► draft ──► commit
//! ```

mod acl;
mod commit;
mod containers;
mod draft;
mod fence;
mod handler;
mod imported;
mod instances;
mod path;
mod position;
mod reads;
mod reply;
mod session;
mod status;
mod store;
mod stored;
mod tree;
mod turns;
mod version;
mod watches;
mod wire;
mod writes;

use std::{convert::Infallible, future, io, sync::Arc};

use tokio::time::timeout;

pub use self::wire::{decode_handshake, decode_request};
use self::{
    commit::Committer,
    handler::Handler,
    position::Position,
    reply::encode_connect_response,
    session::{Session, Sessions},
    store::NodeStore,
    wire::{FRAME_MAX_BYTES, Handshake},
};
use crate::agent::{
    limits::connection::{Connection, READ_TIMEOUT},
    protocol::Protocol,
    shared::context::Context,
};

/// The state that all of ZooKeeper's connections share.
pub(super) struct State {
    sessions: Sessions,
    /// `None` unless the agent serves ZooKeeper with `--keys`.
    nodes: Option<NodeStore>,
}

impl State {
    pub(super) fn new(context: &Context) -> Self {
        let stores_nodes = context.config.keys && context.config.serves(Protocol::Zookeeper);
        Self {
            sessions: Sessions::default(),
            nodes: stores_nodes.then(|| NodeStore::new(context.backend.keys())),
        }
    }
}

pub(super) async fn serve(mut connection: Connection, context: Arc<Context>, state: Arc<State>) -> io::Result<()> {
    let backend = &context.backend;
    let nodes = state.nodes.as_ref();
    let request = match timeout(READ_TIMEOUT, connection.read(decode_handshake)).await?? {
        Handshake::Connect(request) => request,
        Handshake::Command(command) => return connection.write(status::answer(&context, &command).as_bytes()).await,
    };
    let Some(session) = Session::open(backend, nodes, request).await? else {
        return connection.write(&encode_connect_response(0, 0, &[0; 16])).await;
    };
    connection.request_max_bytes = size_of::<u32>() + FRAME_MAX_BYTES;
    let handler = Handler {
        context: &context,
        nodes,
        session: &session,
        position: Position::new(&context, nodes).map_err(io::Error::other)?,
    };
    let claim = state.sessions.claim(session.lease_id);
    let requests = async {
        session.wait_until_may_send().await;
        connection.write(&session.encode_connect_response()).await?;
        handler.run(connection).await
    };
    tokio::select! {
        biased;
        () = claim.cancelled() => Err(io::Error::other("the session has moved to another connection")),
        result = requests => result,
        error = session.keep_alive(backend) => Err(error),
    }
}

/// Maintains the stored nodes, if the agent serves them.
pub(super) async fn run(context: &Context, state: &State) -> Infallible {
    let Some(store) = &state.nodes else {
        return future::pending().await;
    };
    tokio::select! {
        never = store.run() => never,
        never = containers::run(Committer { context, store, fence: None }) => never,
    }
}
