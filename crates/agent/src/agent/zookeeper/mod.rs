//! The subset of the ZooKeeper protocol that service registries use: sessions, ephemeral nodes and watches.
//!
//! Each connection is served by its own task, which tracks successive snapshots of the agent's view. The task sends the
//! watch events for a change before any response that reflects the change. The `zxid` is the revision.

mod session;
mod tree;
mod watches;
mod wire;

use std::{io, sync::Arc};

use tokio::time::{Instant, sleep_until, timeout};
use tracing::Instrument as _;

pub(super) use self::session::Sessions;
pub use self::wire::{decode_handshake, decode_request};
use self::{
    session::Session,
    tree::{Node, Tree, version},
    watches::Watches,
    wire::{
        ErrorCode, Handshake, Request, RestoredWatch, WatchKind, Writer, encode_connect_response, encode_event,
        encode_response,
    },
};
use super::{
    connection::{Connection, READ_TIMEOUT},
    context::Context,
    error::Error,
    memory::reserve_or_truncate,
    snapshot::Snapshot,
    view::Cursor,
};
use crate::{
    model::{Instance, LeaseMode},
    mount::{Adapter, Mount},
};

const PERSISTENT: i32 = 0;
const EPHEMERAL: i32 = 1;
const ANY_VERSION: i32 = -1;
/// The maximum number of rejected requests to log per connection.
const LOGGED_REJECTIONS_MAX: usize = 20;

/// The result of a request. The outer error closes the connection, which is how ZooKeeper reports an unknown outcome.
type RequestResult<T> = Result<Result<T, ErrorCode>, Error>;

pub(super) async fn serve(mut connection: Connection, context: Arc<Context>) -> io::Result<()> {
    let backend = &context.backend;
    let request = match timeout(READ_TIMEOUT, connection.read(decode_handshake)).await?? {
        Handshake::Connect(request) => request,
        Handshake::AreYouOk => return connection.write(b"imok").await,
        Handshake::ServerStatus => return connection.write(describe_server(&context).as_bytes()).await,
    };
    let Some(session) = Session::open(backend, request).await? else {
        return connection.write(&encode_connect_response(0, 0, &[0; 16])).await;
    };
    let handler = Handler {
        context: &context,
        session: &session,
        cursor: backend.view.cursor().map_err(io::Error::other)?,
        watches: Watches::default(),
    };
    let claim = context.sessions.claim(session.lease_id);
    connection.write(&session.encode_connect_response()).await?;
    tokio::select! {
        biased;
        () = claim.cancelled() => Err(io::Error::other("the session has moved to another connection")),
        result = handler.run(connection) => result,
        error = session.keep_alive(backend) => Err(error),
    }
}

fn describe_server(context: &Context) -> String {
    let Ok(snapshot) = context.backend.view.snapshot() else {
        return "This ZooKeeper instance is not currently serving requests\n".into();
    };
    let (version, zxid) = (env!("CARGO_PKG_VERSION"), snapshot.revision.0);
    format!("Zookeeper version: 3.8.0-roster-{version}\nZxid: {zxid:#x}\nMode: standalone\n")
}

struct Handler<'a> {
    context: &'a Context,
    session: &'a Session,
    /// The cursor whose snapshot is used to answer requests. Watches have already fired for all changes up to that
    /// snapshot.
    cursor: Cursor,
    watches: Watches,
}

impl Handler<'_> {
    async fn run(mut self, mut connection: Connection) -> io::Result<()> {
        let mut logged = 0;
        let mut deadline = Instant::now() + self.session.timeout;
        loop {
            let (xid, request) = tokio::select! {
                request = connection.read(decode_request) => request?,
                previous = self.cursor.advance(), if !self.watches.is_empty() => {
                    self.fire_watches(&previous);
                    connection.write(&self.take_events()).await?;
                    continue;
                }
                () = sleep_until(deadline) => return Err(io::ErrorKind::TimedOut.into()),
            };
            let (session, is_close) = (self.session, request == Request::Close);
            // Don't renew while closing the session. The renewal would find the lease revoked, and close the connection
            // before the response is sent.
            if !is_close {
                session.record_activity();
            }
            let span = tracing::debug_span!(target: "roster::agent::zookeeper", "zookeeper", xid);
            let result = tokio::select! {
                never = session.renew_during_request(), if !is_close => match never {},
                result = self.respond(request).instrument(span) => result,
            };
            let result = match result {
                Err(error) if error.is_temporary() => return Err(io::Error::other(error)),
                Err(_) | Ok(Err(ErrorCode::Unimplemented)) if logged < LOGGED_REJECTIONS_MAX => {
                    logged += 1;
                    log_rejection(&result);
                    result
                }
                result => result,
            };
            let result = result.unwrap_or_else(|error| match error.is_not_allowed() {
                true => Err(ErrorCode::NoAuth),
                false => Err(ErrorCode::BadArguments),
            });
            let response = encode_response(xid, self.cursor.snapshot.revision.as_i64(), result);
            connection.write(&[self.take_events(), response].concat()).await?;
            if is_close {
                return Ok(());
            }
            deadline = Instant::now() + self.session.timeout;
        }
    }

    /// Executes the request against the cluster if it requires a write or a sync, and then builds the response from the
    /// agent's current view.
    async fn respond(&mut self, request: Request) -> RequestResult<Writer> {
        let backend = &self.context.backend;
        let written = match &request {
            Request::Create { path, data, flags, .. } => self.create(path, data, *flags).await?,
            Request::SetData { path, data, version } => self.set_data(path, data, *version).await?,
            Request::Delete { path, version } => self.delete(path, *version).await?,
            Request::Sync { .. } => backend.view.sync().await.map(|_| Ok(()))?,
            Request::Close => Ok(backend.revoke(self.session.lease_id).await?),
            _ => Ok(()),
        };
        if self.watches.is_empty() {
            self.cursor = backend.view.cursor()?;
        }
        while let Some(previous) = self.cursor.try_advance() {
            self.fire_watches(&previous);
            // Yield, so that a long backlog doesn't delay the session's renewals, which run on this task.
            tokio::task::yield_now().await;
        }
        if let Request::SetWatches { zxid, watches } = request {
            return Ok(self.restore_watches(zxid, watches).await.map(|()| Writer::default()));
        }
        Ok(written.and_then(|()| self.build_response(request)))
    }

    async fn restore_watches(&mut self, zxid: i64, mut watches: Vec<RestoredWatch>) -> Result<(), ErrorCode> {
        let (mounts, snapshot) = (&self.context.config.mounts, &*self.cursor.snapshot);
        let reservation = reserve_or_truncate(&mut watches);
        for watch in watches {
            self.watches.restore(Tree { mounts, snapshot }, zxid, watch)?;
            // Yield, because a request can contain thousands of watches, and restoring each watch may require listing
            // many children.
            tokio::task::yield_now().await;
        }
        reservation.map(drop).ok_or(ErrorCode::BadArguments)
    }

    fn build_response(&mut self, request: Request) -> Result<Writer, ErrorCode> {
        let (writer, watches) = (Writer::default(), &mut self.watches);
        let tree = Tree {
            mounts: &self.context.config.mounts,
            snapshot: &self.cursor.snapshot,
        };
        let node = |path: &str| tree.node(path).ok_or(ErrorCode::NoNode);
        let mut watch_if = |is_wanted: bool, kind, path: &str| if is_wanted { watches.add(kind, path) } else { Ok(()) };
        // Another client may already have deleted the znode that this request just wrote.
        let written = |path: &str| node(path).unwrap_or_else(|_| Node::default());
        Ok(match request {
            Request::Create {
                path, with_stat: true, ..
            } => written(&path).write_stat(writer.bytes(&path)),
            Request::Create { path, .. } | Request::Sync { path } => writer.bytes(path),
            Request::SetData { path, .. } => written(&path).write_stat(writer),
            Request::Exists { path, watch } => {
                watch_if(watch, WatchKind::Data, &path)?;
                node(&path)?.write_stat(writer)
            }
            Request::GetData { path, watch } => {
                let node = node(&path)?;
                watch_if(watch, WatchKind::Data, &path)?;
                node.write_stat(writer.bytes(&node.data))
            }
            Request::GetChildren { path, watch, with_stat } => {
                let node = node(&path)?;
                watch_if(watch, WatchKind::Children, &path)?;
                let writer = writer.strings(node.children.iter().copied());
                if with_stat { node.write_stat(writer) } else { writer }
            }
            Request::AddWatch { path, kind } => watches.add(kind, &path).map(|()| writer.int(0))?,
            Request::RemoveWatches { path, kinds } => {
                watches.remove(kinds, &path);
                writer
            }
            Request::Delete { .. } | Request::SetWatches { .. } | Request::Acknowledge | Request::Close => writer,
            Request::Unimplemented => return Err(ErrorCode::Unimplemented),
        })
    }

    async fn create(&self, path: &str, data: &[u8], flags: i32) -> RequestResult<()> {
        if self.count_children(path)?.is_some() {
            return Ok(Err(ErrorCode::NodeExists));
        }
        let lease = match flags {
            PERSISTENT => LeaseMode::Permanent,
            EPHEMERAL => LeaseMode::Shared {
                lease_id: self.session.lease_id,
            },
            _ => return Ok(Err(ErrorCode::Unimplemented)),
        };
        let (backend, mount) = (&self.context.backend, self.mount(path)?);
        let spec = &mount.parse_record(path, data).map_err(Error::Invalid)?;
        if flags == EPHEMERAL {
            self.session.track_ephemeral_node();
        }
        let attempt = |snapshot: Arc<Snapshot>| async move {
            match snapshot.entry(mount, path).visible() {
                Some(_) => Ok(Err(ErrorCode::NodeExists)),
                None => backend.put(&snapshot, spec, lease).await.map(Ok),
            }
        };
        backend.retry_on_conflict(attempt).await
    }

    async fn set_data(&self, path: &str, data: &[u8], expected_version: i32) -> RequestResult<()> {
        let (backend, mount) = (&self.context.backend, self.mount(path)?);
        let spec = &mount.parse_record(path, data).map_err(Error::Invalid)?;
        let attempt = |snapshot: Arc<Snapshot>| async move {
            let entry = snapshot.entry(mount, path);
            let lease = match entry.visible().map(Arc::as_ref) {
                None => return Ok(Err(ErrorCode::NoNode)),
                Some(current) if !has_version(current, expected_version) => return Ok(Err(ErrorCode::BadVersion)),
                Some(current) if *current.key() != spec.key => {
                    return Err(Error::Invalid(format!(
                        "{path} belongs to instance {}, but the new data describes another instance",
                        current.key()
                    )));
                }
                Some(Instance { lease: None, .. }) => LeaseMode::Permanent,
                Some(&Instance {
                    lease: Some((lease_id, _)),
                    ..
                }) => LeaseMode::Shared { lease_id },
            };
            backend.put(&snapshot, spec, lease).await.map(Ok)
        };
        backend.retry_on_conflict(attempt).await
    }

    async fn delete(&self, path: &str, expected_version: i32) -> RequestResult<()> {
        if let Some(children) = self.count_children(path)? {
            return Ok(if children == 0 {
                Ok(())
            } else {
                Err(ErrorCode::NotEmpty)
            });
        }
        let (backend, Ok(mount)) = (&self.context.backend, self.mount(path)) else {
            return Ok(Err(ErrorCode::NoNode));
        };
        let attempt = |snapshot: Arc<Snapshot>| async move {
            let entry = snapshot.entry(mount, path);
            match entry.visible() {
                _ if entry.all().is_empty() => Ok(Err(ErrorCode::NoNode)),
                Some(current) if !has_version(current, expected_version) => Ok(Err(ErrorCode::BadVersion)),
                _ => backend.remove(entry.all()).await.map(Ok),
            }
        };
        backend.retry_on_conflict(attempt).await
    }

    fn mount(&self, path: &str) -> Result<&Mount, Error> {
        (self.context.config.mounts.find(Adapter::Zookeeper, path)).map_err(Error::NotFound)
    }

    /// Returns the number of children, if `path` is an inner node.
    fn count_children(&self, path: &str) -> Result<Option<usize>, Error> {
        let (mounts, snapshot) = (&self.context.config.mounts, &*self.context.backend.view.snapshot()?);
        Ok(Tree { mounts, snapshot }
            .inner_node(path)
            .map(|node| node.children.len()))
    }

    fn fire_watches(&mut self, previous: &Snapshot) {
        let (mounts, snapshot) = (&self.context.config.mounts, &*self.cursor.snapshot);
        self.watches.fire(Tree { mounts, snapshot }, previous);
    }

    fn take_events(&mut self) -> Vec<u8> {
        let events = std::mem::take(&mut self.watches.events).into_iter();
        events.flat_map(|(event, path)| encode_event(event, &path)).collect()
    }
}

fn has_version(instance: &Instance, expected: i32) -> bool {
    expected == ANY_VERSION || expected == version(instance)
}

/// Logs why a request was rejected, because a ZooKeeper response carries only an error code and no message.
fn log_rejection(result: &RequestResult<Writer>) {
    match result {
        Ok(_) => {
            tracing::info!(
                target: "roster::agent::zookeeper",
                "rejecting a ZooKeeper request: sequential nodes, ACLs and multi are not supported"
            );
        }
        Err(Error::NotFound(reason)) => {
            tracing::warn!(
                target: "roster::agent::zookeeper",
                reason,
                "rejecting a ZooKeeper write: path is outside all mounts"
            );
        }
        Err(error) if error.is_not_allowed() => {
            tracing::warn!(
                target: "roster::agent::zookeeper",
                reason = %error,
                "rejecting a ZooKeeper write: not allowed"
            );
        }
        Err(error) => {
            tracing::warn!(
                target: "roster::agent::zookeeper",
                reason = %error,
                "rejecting a ZooKeeper write: invalid instance"
            );
        }
    }
}
