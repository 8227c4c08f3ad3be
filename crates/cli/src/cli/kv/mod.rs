//! `roster kv`: reads, writes and watches keys.

pub(super) mod batch;
mod diff;
mod earlier;
mod export;
mod export_file;
pub(super) mod format;
mod get;
mod history;
mod import;
mod keys;
mod locks;
mod rollback;
mod rollback_prefix;
mod timeline;
mod undo;
mod versions;
mod watch;
mod write;

use clap::Subcommand;

use super::{etcd, failure::Failure, session::Session};

#[derive(Subcommand, Debug)]
pub enum KvCommand {
    Get(get::GetArgs),
    #[command(alias = "ls")]
    List(get::ListArgs),
    Put(write::PutArgs),
    #[command(alias = "del")]
    Delete(write::DeleteArgs),
    Watch(watch::WatchArgs),
    History(history::HistoryArgs),
    Diff(diff::DiffArgs),
    Rollback(rollback::RollbackArgs),
    Undo(undo::UndoArgs),
    Export(export::ExportArgs),
    Import(import::ImportArgs),
}

impl KvCommand {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        session.reject_namespace_flag(etcd::NAMESPACE_FLAG_ERROR)?;
        match self {
            Self::Get(args) => args.run(session).await,
            Self::List(args) => get::GetArgs::from(args).run(session).await,
            Self::Put(args) => args.run(session).await,
            Self::Delete(args) => args.run(session).await,
            Self::Watch(args) => args.run(session).await,
            Self::History(args) => args.run(session).await,
            Self::Diff(args) => args.run(session).await,
            Self::Rollback(args) => args.run(session).await,
            Self::Undo(args) => args.run(session).await,
            Self::Export(args) => args.run(session).await,
            Self::Import(args) => args.run(session).await,
        }
    }
}
