//! Serves the requests of one connection in order. The events for a change precede any response that reflects it.

use std::{cmp::Ordering, io, mem, net::IpAddr, pin::pin, slice, time::Duration};

use tokio::time::{Instant, sleep, sleep_until};
use tracing::Instrument as _;

use super::{
    acl::{check_acls, digest_id, is_honoured},
    authorize::Permissions,
    imported::{check_path, check_request},
    pipeline::Pipeline,
    position::Position,
    reply::{ErrorCode, RequestResult, Writer, Written, encode_event, encode_response},
    session::Session,
    store::{CLUSTER_TOO_OLD, NodeStore},
    wire::{Action, Credentials, MULTI_OPERATIONS_MAX, Operation, Request, code},
    writes::{Writes, fits_batch, suggest_preset},
};
use crate::{
    agent::{
        backend::Access,
        error::{Error, Result},
        limits::connection::Connection,
        protocol::Protocol,
        shared::{audit::audit, context::Context},
    },
    throttle::Throttle,
};

/// The maximum number of rejected requests to log per connection.
const LOGGED_REJECTIONS_MAX: usize = 20;
/// The time within which a client that needs a token must send `addauth`.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
const PING_XID: i32 = -2;

pub(super) struct Handler<'a> {
    pub(super) context: &'a Context,
    pub(super) nodes: Option<&'a NodeStore>,
    pub(super) pipeline: Pipeline,
    /// The responses to the writes that were committed along with the current request.
    pub(super) later_responses: Vec<Vec<u8>>,
    pub(super) session: &'a Session,
    pub(super) peer: IpAddr,
    pub(super) access: Access,
    /// The caller's id in `digest` ACLs.
    pub(super) digest_id: String,
    pub(super) position: Position<'a>,
}

impl<'a> Handler<'a> {
    /// Like [`Self::run`] for a provisional session, with a time limit if it `needs_token`.
    pub(super) async fn wait_for_token(
        &mut self,
        connection: &mut Connection,
        first: &[u8],
        needs_token: bool,
    ) -> io::Result<Option<Vec<u8>>> {
        tokio::select! {
            result = self.run(connection, first) => result,
            () = sleep(LOGIN_TIMEOUT), if needs_token => Err(self.reject_connection(connection, Error::NoToken)),
        }
    }

    /// Sends the `first` response, and serves requests. Once a provisional session has a token, returns the response to
    /// its `addauth`, which has to wait for the lease.
    pub(super) async fn run(&mut self, connection: &mut Connection, first: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let (session, mut logged) = (self.session, 0);
        session.wait_until_may_send().await;
        connection.write(first).await?;
        let mut deadline = Instant::now() + session.timeout;
        loop {
            let (xid, request) = tokio::select! {
                request = self.pipeline.next(connection) => request.inspect_err(log_unreadable)?,
                result = self.position.advance() => {
                    result.map_err(io::Error::other)?;
                    // Otherwise the client's next ping is due, and the events precede the response to that.
                    if session.may_send() {
                        connection.write_messages(self.take_events()).await?;
                    }
                    continue;
                }
                () = sleep_until(deadline) => return Err(io::ErrorKind::TimedOut.into()),
                error = self.access.ended() => return Err(self.reject_connection(connection, error)),
            };
            let (method, is_login) = (method_name(&request), matches!(request, Request::Authenticate(_)));
            let is_close = request == Request::Close;
            if is_close {
                session.begin_close();
            } else {
                session.record_activity();
            }
            let span = tracing::debug_span!(target: "roster::agent::zookeeper", "zookeeper", xid);
            let zxid = self.position.zxid();
            let result = {
                let mut response = pin!(self.respond(request).instrument(span));
                loop {
                    tokio::select! {
                        result = &mut response => break result,
                        () = session.wait_for_heartbeat(), if !is_close => {
                            connection.write(&encode_response(PING_XID, zxid, Ok(Writer::default()))).await?;
                        }
                    }
                }
            };
            let zxid = self.position.zxid();
            let result = match result {
                Err(error) if error.is_temporary() => return Err(io::Error::other(error)),
                // `AuthFailed` makes a client give up for good, so it only answers a wrong password.
                Err(error @ Error::UnknownToken) => {
                    if is_login && session.may_send() {
                        connection
                            .write(&encode_response(xid, zxid, Err(ErrorCode::AuthFailed)))
                            .await?;
                    }
                    return Err(self.reject_connection(connection, error));
                }
                Err(error) if audit(Protocol::Zookeeper, connection.peer, &self.access, method, &error) => Err(error),
                Err(_) | Ok(Err(ErrorCode::Unimplemented | ErrorCode::InvalidAcl))
                    if logged < LOGGED_REJECTIONS_MAX =>
                {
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
            if session.is_provisional && self.access.has_token() {
                return Ok(Some(encode_response(xid, zxid, result)));
            }
            if !is_close {
                session.wait_until_may_send().await;
            }
            let mut messages = self.take_events();
            messages.push(encode_response(xid, zxid, result));
            messages.extend(mem::take(&mut self.later_responses));
            connection.write_messages(messages).await?;
            if is_close {
                return Ok(None);
            }
            deadline = Instant::now() + session.timeout;
        }
    }

    fn reject_connection(&self, connection: &Connection, error: Error) -> io::Error {
        audit(Protocol::Zookeeper, connection.peer, &self.access, "connection", &error);
        io::Error::other(error)
    }

    /// Replaces the caller's token with the password in `USER:PASSWORD`.
    async fn log_in(&mut self, Credentials { scheme, data }: &Credentials) -> Result<()> {
        let text = String::from_utf8_lossy(if scheme == "digest" { data } else { b"" });
        let password = text.split_once(':').map_or(&*text, |(_, password)| password);
        self.access = self
            .context
            .backend
            .log_in(&self.context.config.policy, password)
            .await?;
        self.digest_id = digest_id(&text);
        Ok(())
    }

    async fn respond(&mut self, mut request: Request) -> RequestResult<Writer> {
        self.position.catch_up().await?;
        if let Some(fence) = &self.session.fence {
            fence.check(&self.position.stored)?;
        }
        let (context, lease_id) = (self.context, self.session.lease_id);
        if !matches!(
            request,
            Request::Acknowledge | Request::Authenticate(_) | Request::Close
        ) {
            context.admit(Protocol::Zookeeper, &self.access)?;
        }
        let (mounts, access) = (&context.config.mounts, &self.access);
        let permissions = Permissions { mounts, access };
        permissions.check_request(self.position.tree_and_watches().0, &request)?;
        check_acls(&context.config, &self.digest_id, &mut request);
        check_request(&context.config, &request)?;
        Ok(match request {
            Request::Write(operation) => self.write(&operation).await?,
            Request::Multi(operations) => self.write_all(&operations).await?,
            Request::Read(read) => self.position.read(access, &read),
            Request::MultiRead(reads) => self.position.read_all(access, &reads).await?,
            Request::CountDescendants { path } => self.position.count_descendants(access.clone(), path).await?,
            Request::ListEphemerals { prefix } => self.position.list_ephemerals(prefix, lease_id).await?,
            Request::SetWatches { zxid, mut watches } => {
                // The client comes from another agent. It must not be told that the nodes have been deleted.
                let check = |path: &str| {
                    permissions
                        .require_visible(path)
                        .and_then(|()| check_path(&context.config, path))
                };
                let mut refusal = Ok(());
                watches.retain(|watch| check(&watch.path).map_err(|error| refusal = Err(error)).is_ok());
                let result = self.position.restore_watches(zxid, watches).await;
                refusal?;
                result
            }
            Request::Sync { path } => {
                self.call_cluster(context.backend.sync()).await?;
                if let Some(store) = self.nodes {
                    self.call_cluster(store.sync()).await?;
                }
                Ok(Writer::default().bytes(path))
            }
            Request::Authenticate(credentials) => Ok(self.log_in(&credentials).await.map(|()| Writer::default())?),
            Request::Close if self.session.is_provisional => Ok(Writer::default()),
            Request::Close => {
                let access = access.clone();
                let revoke = context.backend.revoke_for(access.token_name(), lease_id);
                let revision = self.call_cluster(revoke).await?;
                if let Some(store) = self.nodes {
                    // The revocation has deleted the session's key.
                    self.call_cluster(store.wait_for_write(revision)).await?;
                }
                Ok(Writer::default())
            }
            Request::Acknowledge => Ok(Writer::default()),
            Request::WhoAmI => Ok(self.identities()),
            Request::Unimplemented => Err(ErrorCode::Unimplemented),
            Request::TooLarge => {
                return Err(Error::TooLarge(format!(
                    "a multi may have {MULTI_OPERATIONS_MAX} operations"
                )));
            }
        })
    }

    /// Encodes the scheme and the name of each of the caller's identities.
    fn identities(&self) -> Writer {
        let user = self.digest_id.split_once(':').map(|(user, _)| user);
        let writer = Writer::default().length(1 + usize::from(user.is_some()));
        let writer = writer.bytes("ip").bytes(self.peer.to_string());
        user.into_iter().fold(writer, |it, user| it.bytes("digest").bytes(user))
    }

    /// Follows the tree during a call, so that the connection doesn't fall behind, and then sees the call's effect.
    async fn call_cluster<T>(&mut self, call: impl Future<Output = Result<T>>) -> Result<T> {
        let mut call = pin!(call);
        loop {
            tokio::select! {
                result = &mut call => return self.position.catch_up().await.and(result),
                result = self.position.advance() => result?,
            }
        }
    }

    fn prepare<'w>(&self, access: &'w Access, operations: &[Operation]) -> Writes<'w>
    where
        'a: 'w,
    {
        let mut actions = operations.iter().map(|operation| &operation.action);
        if actions.any(|action| matches!(action, Action::Create { mode, .. } if mode.is_ephemeral)) {
            self.session.track_ephemeral_node();
        }
        Writes {
            context: self.context,
            access,
            nodes: self.nodes,
            session: self.session,
        }
    }

    async fn write(&mut self, operation: &Operation) -> RequestResult<Writer> {
        suggest_preset(&self.context.config.mounts, operation);
        let result = if let Some(code) = self.position.tree_and_watches().0.refuse_parent_write(operation) {
            Err(code)
        } else if let Some(result) = Box::pin(self.write_in_batch(operation)).await? {
            result
        } else {
            let access = self.access.clone();
            let writes = self.prepare(&access, slice::from_ref(operation));
            self.call_cluster(Box::pin(writes.run(operation))).await?
        };
        Ok(result.map(|written| encode_result(operation, &written).1))
    }

    /// Commits a write together with those that follow it. Returns `None` if it has to run alone.
    async fn write_in_batch(&mut self, first: &Operation) -> Result<Option<Result<Written, ErrorCode>>> {
        let (config, access) = (&self.context.config, self.access.clone());
        if self.pipeline.requests().next().is_none() || !fits_batch(&config.mounts, first) {
            return Ok(None);
        }
        let permissions = Permissions {
            mounts: &config.mounts,
            access: &access,
        };
        let (tree, mut operations) = (self.position.tree_and_watches().0, vec![first.clone()]);
        // A request that is refused ends the batch, and then gets its error like any other.
        for request in self.pipeline.requests() {
            match request {
                Request::Write(operation)
                    if fits_batch(&config.mounts, operation)
                        && is_honoured(config, &self.digest_id, &operation.action)
                        && permissions
                            .check_request(tree, request)
                            .and(check_request(config, request))
                            .is_ok() =>
                {
                    operations.push(operation.clone());
                }
                _ => break,
            }
        }
        let writes = self.prepare(&access, &operations);
        let Some(committer) = writes.committer().filter(|_| operations.len() > 1) else {
            return Ok(None);
        };
        let mut results = match self.call_cluster(committer.run(&operations, false)).await {
            // Nothing was applied. Running alone shows whether the first write was the cause.
            Err(error) if !error.is_temporary() => return Ok(None),
            results => results?.into_iter(),
        };
        let (first, zxid) = (results.next(), self.position.zxid());
        for result in results {
            let Some((xid, Request::Write(operation))) = self.pipeline.pop() else {
                unreachable!("the batch came from the pipeline")
            };
            self.context.count_call(Protocol::Zookeeper, &access);
            let result = result.map(|written| encode_result(&operation, &written).1);
            self.later_responses.push(encode_response(xid, zxid, result));
        }
        Ok(first)
    }

    async fn write_all(&mut self, operations: &[Operation]) -> RequestResult<Writer> {
        let access = self.access.clone();
        let writes = self.prepare(&access, operations);
        let Some(committer) = writes.committer() else {
            return Ok(Err(ErrorCode::Unimplemented));
        };
        let result = self
            .call_cluster(Box::pin(writes.run_on_stored(committer, operations)))
            .await?;
        let mut writer = Writer::default();
        for (index, operation) in operations.iter().enumerate() {
            writer = match &result {
                Ok(written) => {
                    let (code, body) = encode_result(operation, &written[index]);
                    writer.multi_result(code, Ok(body))
                }
                Err((_, ErrorCode::Unimplemented)) => return Ok(Err(ErrorCode::Unimplemented)),
                Err((failed, code)) => writer.multi_failure(match index.cmp(failed) {
                    Ordering::Less => ErrorCode::RolledBack,
                    Ordering::Equal => *code,
                    Ordering::Greater => ErrorCode::RuntimeInconsistency,
                }),
            };
        }
        Ok(Ok(writer.end_multi()))
    }

    fn take_events(&mut self) -> Vec<Vec<u8>> {
        let events = mem::take(&mut self.position.watches.events).into_iter();
        let (mounts, access) = (&self.context.config.mounts, &self.access);
        let events = events.filter(|(_, path, _)| Permissions { mounts, access }.shows(path));
        events
            .map(|(event, path, zxid)| encode_event(event, &path, zxid))
            .collect()
    }
}

/// Names a request in the audit log.
fn method_name(request: &Request) -> &'static str {
    match request {
        Request::Write(_) => "write",
        Request::Multi(_) => "multi",
        Request::SetWatches { .. } => "setWatches",
        _ => "read",
    }
}

/// Returns the code that a result has in a `multi`, and its body.
fn encode_result(operation: &Operation, Written { path, stat }: &Written) -> (i32, Writer) {
    let writer = Writer::default();
    match operation.action {
        Action::Create { with_stat: true, .. } => (code::CREATE_WITH_STAT, writer.bytes(path).stat(stat)),
        Action::Create { .. } => (code::CREATE, writer.bytes(path)),
        Action::SetData { .. } | Action::SetAcl { .. } => (code::SET_DATA, writer.stat(stat)),
        Action::Delete { .. } => (code::DELETE, writer),
        Action::Check { .. } | Action::Rejected(_) => (code::CHECK, writer),
    }
}

/// The client only sees its connection close, and then sends the same request again.
fn log_unreadable(reason: &io::Error) {
    static LOG: Throttle = Throttle::new(Duration::from_secs(10));
    if reason.kind() == io::ErrorKind::InvalidData && LOG.allow() {
        tracing::warn!(target: "roster::agent::zookeeper", %reason, "closing a ZooKeeper connection after a bad request");
    }
}

/// Logs why a request was rejected, because a ZooKeeper response carries only an error code and no message.
fn log_rejection(result: &RequestResult<Writer>) {
    let Err(reason) = result else {
        let cause = match result {
            Ok(Err(ErrorCode::InvalidAcl)) => {
                "Roster enforces no ACLs, so give all permissions to world:anyone; to let the grants of tokens replace the \
                 creator's own ACL, which Dubbo sends if its address has a password, start the agent with \
                 --zookeeper-acls-as-grants"
            }
            _ => {
                "sequential nodes, containers, multi and deleting a parent of instances need --keys; TTL nodes, SASL, \
                 children of instances and a multi on an existing instance are not supported"
            }
        };
        return tracing::warn!(target: "roster::agent::zookeeper", "rejecting a ZooKeeper request: {cause}");
    };
    let cause = match reason {
        Error::NotImported(_) => {
            return tracing::warn!(target: "roster::agent::zookeeper", %reason, "rejecting a ZooKeeper request");
        }
        Error::NotFound(_) => "path is outside all mounts",
        Error::TooLarge(_) => "too large",
        Error::Invalid(text) if text == CLUSTER_TOO_OLD => "the cluster is too old",
        _ if reason.is_not_allowed() => "not allowed",
        _ => "invalid instance",
    };
    tracing::warn!(target: "roster::agent::zookeeper", %reason, "rejecting a ZooKeeper write: {cause}");
}
