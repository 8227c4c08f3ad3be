//! Runs the commands that use keys or send messages, alone or between MULTI and EXEC.

use std::sync::Arc;

use super::{
    arguments::{Command, is_write},
    authorize::check_command,
    draft::Draft,
    records::Records,
    resp::{Reply, SizeLimit},
    state::ConnectionState,
};
use crate::agent::{
    backend::Snapshot,
    error::{Error, Result},
    limits::connection::REQUEST_MAX_BYTES,
};

const QUEUED_MAX: usize = 1_024;

impl ConnectionState {
    /// Handles a command after MULTI. An error makes EXEC fail.
    pub(super) async fn queue(&mut self, command: Result<Command>) -> Result<Reply> {
        let mut queue = self.queue.take().unwrap_or_default();
        let result = match command {
            Ok(command) if command.name == "discard" => return Ok(Reply::OK),
            Ok(command) if command.name == "exec" && queue.has_failed => return Ok(abort("previous errors")),
            Ok(command) if command.name == "exec" => {
                return match self.execute(&queue.commands, true).await {
                    Err(Error::Invalid(reason)) => Ok(abort(&format!("an error: {reason}"))),
                    result => result.map(Reply::Array),
                };
            }
            Ok(command)
                if queue.commands.len() < QUEUED_MAX && queue.bytes + command.size_bytes() <= REQUEST_MAX_BYTES =>
            {
                queue.bytes += command.size_bytes();
                queue.commands.push(command);
                Ok(Reply::Status("QUEUED"))
            }
            Ok(_) => Err(Error::Invalid(format!(
                "a transaction may have {QUEUED_MAX} commands and {REQUEST_MAX_BYTES} bytes"
            ))),
            Err(error) => Err(error),
        };
        queue.has_failed |= result.is_err();
        self.queue = Some(queue);
        result
    }

    /// Runs the commands on one snapshot. Nothing is written unless all of them succeed.
    pub(super) async fn execute(&mut self, commands: &[Command], is_transaction: bool) -> Result<Vec<Reply>> {
        let (state, backend) = (&*self, &self.context.backend);
        let attempt = |base: Arc<Snapshot>| async move {
            let records = Records {
                base,
                access: state.access.clone(),
                database: state.database.to_string(),
                changes: Default::default(),
            };
            let mut draft = Draft::new(state, records);
            let (mut replies, mut limit) = (Vec::new(), SizeLimit::default());
            for command in commands {
                let mut reply = draft.run(&command.name, &command.arguments()).await?;
                if is_transaction {
                    reply = limit.admit(reply)?;
                    tokio::task::yield_now().await;
                }
                replies.push(reply);
            }
            draft.commit(is_transaction).await?;
            Ok((replies, draft.last_written))
        };
        let mut replies;
        (replies, self.last_written) = if commands.iter().any(|command| is_write(&command.name)) {
            Box::pin(backend.retry_on_conflict(attempt)).await?
        } else {
            Box::pin(attempt(backend.snapshot()?)).await?
        };
        for (command, reply) in commands.iter().zip(&mut replies) {
            if let ("publish", [channel, text]) = (&*command.name, &*command.arguments())
                && !self
                    .context
                    .config
                    .mounts
                    .for_redis()
                    .any(|mount| mount.generates(channel))
            {
                let published = self.relay.publish(backend, channel, text).await;
                *reply = published.map_or_else(Reply::from, Reply::count);
            }
        }
        Ok(replies)
    }
}

fn abort(cause: &str) -> Reply {
    Reply::Error(format!("EXECABORT Transaction discarded because of {cause}"))
}

impl Draft<'_> {
    pub(super) async fn run(&mut self, command: &str, arguments: &[&str]) -> Result<Reply> {
        check_command(&self.context.config, &self.records.access, command, arguments)?;
        match (command, arguments) {
            ("ping", []) => Ok(Reply::Status("PONG")),
            // Messages follow the writes.
            ("publish", [channel, _]) => super::glob::check_length(channel).map(|()| Reply::Integer(0)),
            ("eval" | "evalsha" | "script", _) => self.run_script_command(command, arguments),
            ("get" | "mget" | "set" | "setex" | "psetex" | "setnx", _) => {
                self.run_string_command(command, arguments).await
            }
            ("sadd" | "srem" | "smembers" | "sismember" | "scard" | "srandmember" | "sscan", [name, rest @ ..]) => {
                self.run_set_command(command, name, rest)
            }
            (_, [name, rest @ ..]) if command.starts_with('h') => self.run_hash_command(command, name, rest),
            (_, [name, rest @ ..]) if command.starts_with('z') => self.run_sorted_set_command(command, name, rest),
            _ => self.run_key_command(command, arguments).await,
        }
    }
}
