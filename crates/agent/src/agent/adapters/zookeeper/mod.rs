//! ZooKeeper's protocol, on top of the instances in the mounts and of nodes that are stored as keys
//! (docs/design/agent.md).
//!
//! ```text
//! handler ──► position ──► tree ◄── the agent's view, and `store`'s copy of the stored nodes
//!    └──────► writes ──┬─► instances
//!                      └─► commit ──► the cluster's state machine
//! ```
//!
//! | job | modules |
//! |---|---|
//! | decoding and encoding | `wire`, `pipeline`, `reply`, `status` |
//! | sessions, and their ties to connections | `session`, `provisional`, `fence` |
//! | access checks | `authorize`, `acl`, `imported` |
//! | a connection's requests, its state of the tree and its events | `handler`, `position`, `reads`, `watches` |
//! | the tree, and the copy of the stored nodes | `tree`, `store`, `stored` |
//! | writes of instances | `writes`, `instances`, `version`, `other_data` |
//! | writes of stored nodes | `commit`, `containers` |

mod acl;
mod authorize;
mod commit;
mod containers;
mod fence;
mod handler;
mod imported;
mod instances;
mod other_data;
mod pipeline;
mod position;
mod provisional;
mod reads;
mod reply;
mod session;
mod status;
mod store;
mod stored;
mod tree;
mod version;
mod watches;
mod wire;
mod writes;

use std::{convert::Infallible, future, io, sync::Arc};

use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

pub use self::wire::{decode_handshake, decode_request};
use self::{
    commit::Committer,
    handler::Handler,
    pipeline::Pipeline,
    position::Position,
    provisional::Advances,
    reply::encode_connect_response,
    session::{Session, Sessions},
    store::NodeStore,
    wire::{FRAME_MAX_BYTES, Handshake},
};
use crate::agent::{
    anonymous::Level,
    backend::Access,
    error::Error,
    limits::connection::{Connection, READ_TIMEOUT},
    protocol::Protocol,
    shared::context::Context,
};

/// The state that all of ZooKeeper's connections share.
pub(super) struct State {
    sessions: Sessions,
    advances: Advances,
    /// `None` unless the agent serves ZooKeeper with `--keys`.
    store: Option<NodeStore>,
}

impl State {
    pub(super) fn new(context: &Context) -> Self {
        let stores_nodes = context.config.keys && context.config.serves(Protocol::Zookeeper);
        Self {
            sessions: Sessions::default(),
            advances: Advances::default(),
            store: stores_nodes.then(|| NodeStore::new(context.backend.keys())),
        }
    }
}

pub(super) async fn serve(mut connection: Connection, context: Arc<Context>, state: Arc<State>) -> io::Result<()> {
    let (backend, policy) = (&context.backend, &context.config.policy);
    let nodes = state.store.as_ref();
    // A connection makes way for new ones until it has the token that it needs.
    let eviction_guard = connection.eviction_guard.take_if(|_| policy.requires_token());
    let (has_read_only_flag, request) = match timeout(READ_TIMEOUT, connection.read(decode_handshake)).await?? {
        Handshake::Connect(request) => (request.has_read_only_flag, request.with_valid_password()),
        Handshake::Command(command) => {
            return connection
                .write(status::answer(&context, nodes, &command).as_bytes())
                .await;
        }
    };
    // The kind of session depends on the level, so the client has to connect again.
    if policy.anonymous.level() == Level::Unknown {
        return Err(io::Error::other(Error::NotLoaded));
    }
    let access = Access::anonymous(policy);
    let session = match &request {
        Some(request) if policy.is_closed() => Box::pin(state.advances.open(backend, nodes, request)).await?,
        Some(request) => Session::open(backend, nodes, request).await?,
        None => None,
    };
    let (Some(request), Some(session)) = (request, session) else {
        return connection
            .write(&encode_connect_response(0, 0, &[0; 16], has_read_only_flag))
            .await;
    };
    let with_token;
    let mut handler = Handler {
        peer: connection.peer,
        context: &context,
        nodes,
        pipeline: Pipeline::default(),
        later_responses: Vec::new(),
        session: &session,
        access,
        digest_id: String::new(),
        position: Position::new(&context, nodes, session.lease_id).map_err(io::Error::other)?,
    };
    let mut response = session.encode_connect_response(has_read_only_flag);
    if session.is_provisional {
        // A resumed session may have nodes, which it would lose without a token.
        let needs_token = policy.requires_token() || !request.is_new();
        let login = Box::pin(handler.wait_for_token(&mut connection, &response, needs_token));
        let Some(to_login) = login.await? else { return Ok(()) };
        drop(eviction_guard);
        state.advances.settle(session.lease_id);
        with_token = Session::open(backend, nodes, &request).await?;
        handler.session = with_token
            .as_ref()
            .ok_or_else(|| io::Error::other("the session has expired"))?;
        response = to_login;
    }
    connection.request_max_bytes = size_of::<u32>() + FRAME_MAX_BYTES;
    let session = handler.session;
    let claim = state.sessions.claim(session.lease_id);
    tokio::select! {
        biased;
        () = claim.cancelled() => Err(io::Error::other("the session has moved to another connection")),
        result = handler.run(&mut connection, &response) => result.map(drop),
        error = session.keep_alive(backend) => Err(error),
    }
}

/// Maintains the stored nodes, if the agent serves them.
pub(super) async fn run(context: &Arc<Context>, state: &Arc<State>) -> Infallible {
    let Some(store) = &state.store else {
        context.are_nodes_loaded.send_replace(true);
        return future::pending().await;
    };
    context.backend.wait_until_loaded().await;
    // Each write waits for its events. A task gets them on the thread that has read them, without waking this one.
    let _follower = AbortOnDropHandle::new(tokio::spawn(follow(Arc::clone(context), Arc::clone(state))));
    let committer = Committer {
        context,
        store,
        fence: None,
        author: None,
    };
    containers::run(committer).await
}

async fn follow(context: Arc<Context>, state: Arc<State>) {
    let report_loaded = || {
        context.are_nodes_loaded.send_replace(true);
    };
    if let Some(store) = &state.store {
        store.run(report_loaded).await;
    }
}
