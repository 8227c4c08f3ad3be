//! The Redis commands that homegrown service registries use, on the keys of the agent's mounts.
//!
//! `transaction` runs commands on a `draft`, to which the file of each type adds its commands. `commit` then writes it.

mod arguments;
mod authorize;
mod commit;
mod draft;
mod expiry;
mod glob;
mod hash;
mod keys;
mod members;
mod own_host;
mod pubsub;
mod records;
mod relay;
mod resp;
mod score;
mod script;
mod set;
mod sorted_set;
mod state;
mod string;
#[cfg(test)]
mod tests;
mod transaction;

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::UNIX_EPOCH,
};

use tracing::Instrument as _;

pub(super) use self::relay::Relay;
use self::{
    arguments::{Command, is_one_of, unknown_command},
    resp::{Reply, Version},
    state::ConnectionState,
};
pub use self::{glob::matches_glob, resp::decode};
use crate::agent::{
    backend::Access,
    error::{Error, Result},
    limits::connection::Connection,
    protocol::Protocol,
    shared::{audit::audit, context::Context},
};

/// The Redis version that the agent reports. Some clients use it to decide which commands to send.
const VERSION: &str = "7.0.0";

pub(super) async fn serve(mut connection: Connection, context: Arc<Context>, relay: Arc<Relay>) -> io::Result<()> {
    static NEXT_ID: AtomicI64 = AtomicI64::new(1);
    let mut state = ConnectionState::new(NEXT_ID.fetch_add(1, Ordering::Relaxed), connection.peer, context, relay);
    // A connection makes way for new ones until it has the token that it needs.
    let mut eviction_guard = connection
        .eviction_guard
        .take_if(|_| state.access.require_login().is_err());
    loop {
        eviction_guard.take_if(|_| state.access.has_token());
        let (reply, result) = tokio::select! {
            request = connection.read(decode) => match request {
                Ok(request) if request.first().is_some_and(|name| name.eq_ignore_ascii_case(b"quit")) => {
                    (Reply::OK, Some(Ok(())))
                }
                Ok(request) => (state.respond(request).await, None),
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    (Reply::Error(format!("ERR Protocol error: {error}")), Some(Err(error)))
                }
                Err(error) => return Err(error),
            },
            messages = state.subscriptions.next(&state.access) => (messages?, None),
            error = state.access.ended() => {
                audit(Protocol::Redis, connection.peer, &state.access, "connection", &error);
                return Err(io::Error::other(error));
            }
        };
        let mut bytes = String::new();
        reply.encode(state.version, &mut bytes);
        connection.write(bytes.as_bytes()).await?;
        if let Some(result) = result {
            return result;
        }
    }
}

impl ConnectionState {
    async fn respond(&mut self, request: Vec<Vec<u8>>) -> Reply {
        if !self.access.has_token() {
            self.access = Access::anonymous(&self.context.config.policy);
        }
        let command = Command::parse(request);
        let name = command.as_ref().map(|it| it.name.clone()).unwrap_or_default();
        let result = self.dispatch(&name, command).await;
        result.unwrap_or_else(|error| {
            audit(Protocol::Redis, self.peer, &self.access, name, &error);
            error.into()
        })
    }

    async fn dispatch(&mut self, name: &str, command: Result<Command>) -> Result<Reply> {
        if !matches!(name, "auth" | "hello" | "reset") {
            self.context.admit(Protocol::Redis, &self.access)?;
        }
        if self.queue.is_some() && name != "reset" {
            return self.queue(command).await;
        }
        let span = tracing::debug_span!(target: "roster::agent::redis", "redis", name);
        self.run(&command?).instrument(span).await
    }

    async fn run(&mut self, command: &Command) -> Result<Reply> {
        let (name, arguments) = (command.name.as_str(), &*command.arguments());
        Ok(match (name, arguments) {
            ("hello", _) => self.hello(arguments).await?,
            ("ping", [] | [_]) if self.subscriptions.is_active() && self.version == Version::Resp2 => {
                Reply::from_iter(["pong", arguments.first().unwrap_or(&"")])
            }
            ("ping", []) => Reply::Status("PONG"),
            ("ping" | "echo", [text]) => (*text).into(),
            // The agent has no users.
            ("auth", [password] | [_, password]) => self.log_in(password).await.map(|()| Reply::OK)?,
            ("auth" | "reset", [_, ..]) | ("auth", []) => return Err(unknown_command(name)),
            ("select", [number]) => {
                self.database = number
                    .parse()
                    .map_err(|_| Error::Invalid("DB index is out of range".into()))?;
                Reply::OK
            }
            ("multi", []) => {
                self.queue = Some(Default::default());
                Reply::OK
            }
            ("exec" | "discard", []) => return Err(Error::Invalid(format!("{} without MULTI", name.to_uppercase()))),
            ("client", [subcommand, rest @ ..]) => self.client(subcommand, rest)?,
            ("role", []) => Reply::Array(vec!["master".into(), Reply::Integer(0), Reply::Array(Vec::new())]),
            ("time", []) => {
                let now = UNIX_EPOCH.elapsed().unwrap_or_default();
                Reply::from_iter([now.as_secs().to_string(), now.subsec_micros().to_string()])
            }
            ("command", _) => Reply::Array(Vec::new()),
            ("info", _) => self.info().into(),
            ("reset", []) => {
                *self = Self::new(self.id, self.peer, Arc::clone(&self.context), Arc::clone(&self.relay));
                Reply::Status("RESET")
            }
            ("subscribe" | "psubscribe", [_, ..]) | ("unsubscribe" | "punsubscribe", _) => {
                self.subscriptions
                    .run_command(&self.context, &self.access, &self.relay, name, arguments)
                    .await?
            }
            _ => self.execute(std::slice::from_ref(command), false).await?.remove(0),
        })
    }

    fn client(&mut self, subcommand: &str, arguments: &[&str]) -> Result<Reply> {
        Ok(match (subcommand.to_ascii_lowercase().as_str(), arguments) {
            ("id", []) => Reply::Integer(self.id),
            ("getname", []) if self.name.is_empty() => Reply::Null,
            ("getname", []) => self.name.as_str().into(),
            ("setname", [name, ..]) => {
                self.name = (*name).into();
                Reply::OK
            }
            ("setinfo", [_, ..]) => Reply::OK,
            _ => return Err(unknown_command("client")),
        })
    }

    fn info(&self) -> String {
        let write_status = if self.context.backend.are_disks_full() {
            "err"
        } else {
            "ok"
        };
        format!(
            "# Server\r\nredis_version:{VERSION}\r\nredis_mode:standalone\r\n\r\n\
             # Persistence\r\nloading:0\r\naof_last_write_status:{write_status}\r\n\r\n\
             # Replication\r\nrole:master\r\nconnected_slaves:0\r\n"
        )
    }

    /// As in Redis, a failure leaves the connection's token in place.
    async fn log_in(&mut self, password: &str) -> Result<()> {
        self.access = self
            .context
            .backend
            .log_in(&self.context.config.policy, password)
            .await?;
        Ok(())
    }

    async fn hello(&mut self, arguments: &[&str]) -> Result<Reply> {
        let version = match arguments.first().copied() {
            None => self.version,
            Some("2") => Version::Resp2,
            Some("3") => Version::Resp3,
            Some(_) => return Ok(Reply::Error("NOPROTO unsupported protocol version".into())),
        };
        let options = match arguments.get(1..).unwrap_or_default() {
            [option, _name, rest @ ..] if is_one_of(option, &["setname"]) => rest,
            options => options,
        };
        if let [option, _user, password, ..] = options
            && is_one_of(option, &["auth"])
        {
            self.log_in(password).await?;
        }
        self.access.require_login()?;
        self.version = version;
        match arguments {
            [_, option, name, ..] | [_, _, _, _, option, name] if is_one_of(option, &["setname"]) => {
                self.name = (*name).into();
            }
            _ => {}
        }
        let fields = [
            ("server", "redis".into()),
            ("version", VERSION.into()),
            (
                "proto",
                Reply::Integer(if self.version == Version::Resp3 { 3 } else { 2 }),
            ),
            ("id", Reply::Integer(self.id)),
            ("mode", "standalone".into()),
            ("role", "master".into()),
            ("modules", Reply::Array(Vec::new())),
        ];
        Ok(Reply::Map(fields.map(|(name, value)| (name.into(), value)).into()))
    }
}
