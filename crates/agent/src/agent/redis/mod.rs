//! The Redis commands that homegrown service registries use. They operate on the hashes and sorted sets that the
//! agent's mounts expose.

mod arguments;
mod hash;
mod keys;
mod pubsub;
mod resp;
mod script;
mod sorted_set;
mod state;

use std::{io, sync::Arc};

use tracing::Instrument as _;

use self::{
    arguments::is_one_of,
    hash::Hash,
    resp::{Reply, Version},
    sorted_set::SortedSet,
    state::ConnectionState,
};
pub use self::{pubsub::matches_glob, resp::decode};
use super::{
    connection::Connection,
    context::Context,
    error::{Error, Result},
};
use crate::{mount::Adapter, wire::text::truncate};

/// The Redis version that the agent reports. Some clients use it to decide which commands to send.
const VERSION: &str = "7.0.0";

pub(super) async fn serve(mut connection: Connection, context: Arc<Context>) -> io::Result<()> {
    let mut state = ConnectionState::new(context);
    loop {
        let (reply, result) = tokio::select! {
            request = connection.read(decode) => match request {
                Ok(request) if request.first().is_some_and(|name| name.eq_ignore_ascii_case(b"quit")) => {
                    (Reply::OK, Some(Ok(())))
                }
                Ok(request) => (state.respond(&request).await, None),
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
    async fn respond(&mut self, request: &[Vec<u8>]) -> Reply {
        let words: Result<Vec<&str>, _> = request.iter().map(|word| str::from_utf8(word)).collect();
        let Ok([name, arguments @ ..]) = words.as_deref() else {
            return Reply::Error("ERR expected a command with arguments in UTF-8".into());
        };
        let name = truncate(name).to_ascii_lowercase();
        match self
            .run(&name, arguments)
            .instrument(tracing::debug_span!(target: "roster::agent::redis", "redis", name))
            .await
        {
            Ok(reply) => reply,
            Err(error) if error.is_temporary() => Reply::Error(format!("TRYAGAIN {error}")),
            Err(error) if error.is_not_allowed() => Reply::Error(format!("NOPERM {error}")),
            Err(error) => Reply::Error(format!("ERR {error}")),
        }
    }

    async fn run(&mut self, name: &str, arguments: &[&str]) -> Result<Reply> {
        if name == "multi" || (self.is_in_transaction && name != "reset") {
            self.is_in_transaction = name != "exec" && name != "discard";
            return Err(Error::Invalid(
                "MULTI is not supported: use a pipeline without a transaction".into(),
            ));
        }
        Ok(match (name, arguments) {
            ("hello", _) => self.hello(arguments.first().copied()),
            ("ping", [] | [_]) if self.subscriptions.is_active() && self.version == Version::Resp2 => {
                Reply::from_iter(["pong", arguments.first().unwrap_or(&"")])
            }
            ("ping", []) => Reply::Status("PONG"),
            ("ping" | "echo", [text]) => (*text).into(),
            // AUTH and SELECT are no-ops, because the agent doesn't implement Redis users or databases.
            ("auth", [_] | [_, _]) | ("select", [_]) => Reply::OK,
            ("client", [setting, _, ..]) if is_one_of(setting, &["setinfo", "setname"]) => Reply::OK,
            ("command", _) => Reply::Array(Vec::new()),
            ("info", _) => {
                format!("# Server\r\nredis_version:{VERSION}\r\nredis_mode:standalone\r\nloading:0\r\n").into()
            }
            ("reset", []) => {
                *self = Self::new(Arc::clone(&self.context));
                Reply::Status("RESET")
            }
            // PUBLISH is a no-op, because the messages for subscribers are generated from changes to the registry.
            ("publish", [_, _]) => Reply::Integer(0),
            ("subscribe" | "psubscribe", [_, ..]) | ("unsubscribe" | "punsubscribe", _) => {
                self.subscriptions.run_command(&self.context, name, arguments)?
            }
            ("eval" | "evalsha" | "script", _) => self.run_script_command(name, arguments).await?,
            (_, [key, rest @ ..]) if name.starts_with('h') => self.run_hash_command(name, key, rest).await?,
            (_, [key, rest @ ..]) if name.starts_with('z') => self.run_sorted_set_command(name, key, rest).await?,
            _ => self.run_key_command(name, arguments).await?,
        })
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

    fn hash<'a>(&'a self, key: &'a str) -> Result<Hash<'a>> {
        let mount = self
            .context
            .config
            .mounts
            .find(Adapter::RedisHash, key)
            .map_err(Error::Invalid)?;
        let backend = &self.context.backend;
        Ok(Hash { backend, mount, key })
    }

    fn sorted_set<'a>(&'a self, key: &'a str) -> Result<SortedSet<'a>> {
        let mount = self
            .context
            .config
            .mounts
            .find(Adapter::RedisZset, key)
            .map_err(Error::Invalid)?;
        let backend = &self.context.backend;
        Ok(SortedSet { backend, mount, key })
    }
}
