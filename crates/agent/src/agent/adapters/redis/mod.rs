//! The Redis commands that homegrown service registries use, on the keys of the agent's mounts.
//!
//! `transaction` runs commands on a `draft`, to which the file of each type adds its commands. `commit` then writes it.

mod arguments;
mod commit;
mod draft;
mod expiry;
mod glob;
mod hash;
mod imported;
mod keys;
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
mod transaction;

use std::{io, sync::Arc};

use tracing::Instrument as _;

pub(super) use self::relay::Relay;
use self::{
    arguments::{Command, is_one_of},
    resp::{Reply, Version},
    state::ConnectionState,
};
pub use self::{glob::matches_glob, resp::decode};
use crate::agent::{
    error::{Error, Result},
    limits::connection::Connection,
    shared::context::Context,
};

/// The Redis version that the agent reports. Some clients use it to decide which commands to send.
const VERSION: &str = "7.0.0";

pub(super) async fn serve(mut connection: Connection, context: Arc<Context>, relay: Arc<Relay>) -> io::Result<()> {
    let mut state = ConnectionState::new(context, relay);
    loop {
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
            messages = state.subscriptions.next(&state.context) => (messages?, None),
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
        let result = match Command::parse(request) {
            Ok(command) if self.queue.is_none() || command.name == "reset" => {
                let span = tracing::debug_span!(target: "roster::agent::redis", "redis", name = command.name);
                self.run(&command).instrument(span).await
            }
            Err(error) if self.queue.is_none() => Err(error),
            command => self.queue(command).await,
        };
        result.unwrap_or_else(Reply::from)
    }

    async fn run(&mut self, command: &Command) -> Result<Reply> {
        let (name, arguments) = (command.name.as_str(), &*command.arguments());
        Ok(match (name, arguments) {
            ("hello", _) => self.hello(arguments.first().copied()),
            ("ping", [] | [_]) if self.subscriptions.is_active() && self.version == Version::Resp2 => {
                Reply::from_iter(["pong", arguments.first().unwrap_or(&"")])
            }
            ("ping", []) => Reply::Status("PONG"),
            ("ping" | "echo", [text]) => (*text).into(),
            // The agent has no users.
            ("auth", [_] | [_, _]) => Reply::OK,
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
            ("client", [setting, _, ..]) if is_one_of(setting, &["setinfo", "setname"]) => Reply::OK,
            ("command", _) => Reply::Array(Vec::new()),
            ("info", _) => self.info().into(),
            ("reset", []) => {
                *self = Self::new(Arc::clone(&self.context), Arc::clone(&self.relay));
                Reply::Status("RESET")
            }
            ("subscribe" | "psubscribe", [_, ..]) | ("unsubscribe" | "punsubscribe", _) => {
                self.subscriptions
                    .run_command(&self.context, &self.relay, name, arguments)
                    .await?
            }
            _ => self.execute(std::slice::from_ref(command), false).await?.remove(0),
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
             # Persistence\r\nloading:0\r\naof_last_write_status:{write_status}\r\n"
        )
    }

    fn hello(&mut self, version: Option<&str>) -> Reply {
        self.version = match version {
            None => self.version,
            Some("2") => Version::Resp2,
            Some("3") => Version::Resp3,
            Some(_) => return Reply::Error("NOPROTO unsupported protocol version".into()),
        };
        let fields = [
            ("server", "redis".into()),
            ("version", VERSION.into()),
            (
                "proto",
                Reply::Integer(if self.version == Version::Resp3 { 3 } else { 2 }),
            ),
            ("id", Reply::Integer(1)),
            ("mode", "standalone".into()),
            ("role", "master".into()),
            ("modules", Reply::Array(Vec::new())),
        ];
        Reply::Map(fields.map(|(name, value)| (name.into(), value)).into())
    }
}
