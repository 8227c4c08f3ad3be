//! `roster kv`: reads, writes and watches keys.

mod format;
mod get;
mod history;
mod watch;
mod write;

use std::{ffi::OsString, os::unix::ffi::OsStrExt as _};

use clap::{Args, Subcommand};

use super::{etcd, failure::Failure, session::Session};
use crate::model::KeyRange;

#[derive(Subcommand, Debug)]
pub(super) enum KvCommand {
    Get(get::GetArgs),
    Put(write::PutArgs),
    #[command(alias = "del")]
    Delete(write::DeleteArgs),
    Watch(watch::WatchArgs),
    History(history::HistoryArgs),
}

impl KvCommand {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        session.reject_namespace_flag(etcd::NAMESPACE_FLAG_ERROR)?;
        match self {
            Self::Get(args) => args.run(session).await,
            Self::Put(args) => args.run(session).await,
            Self::Delete(args) => args.run(session).await,
            Self::Watch(args) => args.run(session).await,
            Self::History(args) => args.run(session).await,
        }
    }
}

/// Selects one key, or all keys with a prefix.
#[derive(Args, Debug)]
struct KeysArgs {
    /// The key, or a key prefix if --prefix is set
    key: OsString,
    /// Select all keys that start with KEY
    #[arg(long)]
    prefix: bool,
}

impl KeysArgs {
    fn keys(&self) -> Result<KeyRange, Failure> {
        if self.prefix {
            return Ok(KeyRange::with_prefix(self.key.as_bytes()));
        }
        nonempty_key(&self.key).map(etcd::one_key)
    }
}

fn nonempty_key(key: &OsString) -> Result<&[u8], Failure> {
    if key.is_empty() {
        return Err(Failure::Usage("invalid key: must not be empty".into()));
    }
    Ok(key.as_bytes())
}
