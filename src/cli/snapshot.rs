//! `roster snapshot save` and `roster snapshot inspect`.

use std::{
    env,
    fs::File,
    io::{self, BufWriter, IsTerminal as _, Write as _},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use clap::Subcommand;
use roster_cli::cli::{failure::Failure, instance, session::Session, signals::Signals, table::ColumnAligner};
use serde_json::json;
use tempfile::NamedTempFile;
use tokio::time::Instant;

use crate::{
    files,
    raft::{Backup, BackupError},
    storage::{OpenError, QuarantineCause},
    wire::instance::instance_to_proto,
};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// The file name that stands for standard output.
const STDOUT_NAME: &str = "-";
const TEMP_FILE_PREFIX: &str = ".roster-backup-";

#[derive(Subcommand, Debug)]
pub(super) enum SnapshotCommand {
    /// Saves a backup of the registry
    ///
    /// A backup from a running cluster includes every write that was acknowledged before the command started. If
    /// --data-dir points to a stopped node's directory, the backup includes everything in that node's log, and the
    /// directory isn't modified.
    ///
    /// FILE is only replaced once the backup is complete and verified. To restore the backup, start a new cluster with
    /// `roster server --restore FILE`.
    #[command(after_help = "\
Examples:
  roster snapshot save roster.backup
  roster snapshot save - | gzip > roster.backup.gz
  roster snapshot save roster.backup --data-dir /var/lib/roster    # after the quorum is lost for good")]
    Save {
        /// File to write, which only its owner can read; - for standard output
        file: PathBuf,
    },
    /// Verifies and describes a backup, or the data directory of a stopped node
    ///
    /// To find a cluster's most recent data directory, choose the highest last term, and break ties by the highest last
    /// index. Reading a data directory requires space in TMPDIR for a copy of its log.
    #[command(after_help = "\
Examples:
  roster snapshot inspect roster.backup
  roster snapshot inspect /var/lib/roster --list")]
    Inspect {
        /// Backup file or data directory
        #[arg(value_name = "FILE|DIR")]
        path: PathBuf,
        /// List the instances instead of the summary; stored keys aren't listed
        #[arg(long)]
        list: bool,
    },
    /// Explains how to restore a backup
    #[command(
        hide = true,
        after_help = "Examples:\n  roster server --name n1 --data-dir DIR --restore roster.backup"
    )]
    Restore { _files: Vec<PathBuf> },
}

fn backup_failure(error: BackupError) -> Failure {
    match error {
        BackupError::Open(OpenError::InUse { path, .. }) => {
            Failure::Other(format!("{} is in use: stop its node first", path.display()))
        }
        error => Failure::Other(error.to_string()),
    }
}

impl SnapshotCommand {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        match self {
            Self::Save { file } => {
                let mut interrupts = Signals::interrupts()?;
                let interrupted = Failure::Other(if file.as_os_str() == STDOUT_NAME {
                    "interrupted; the backup is incomplete".into()
                } else {
                    format!("interrupted; {} is unchanged", file.display())
                });
                tokio::select! {
                    // Dropping `save` deletes its temporary file.
                    biased;
                    _ = interrupts.next() => Err(interrupted),
                    result = save(&file, session) => result,
                }
            }
            Self::Restore { .. } => Err(Failure::Usage(
                "to restore a backup, start a new cluster with empty data directories, and pass --restore FILE to \
                 `roster server` on the node that --initial-cluster lists first"
                    .into(),
            )),
            Self::Inspect { path, list } => {
                let (backup, checksum) = if path.is_dir() {
                    let backup = Backup::from_data_dir(&path).map_err(backup_failure)?;
                    print_quarantine(&path, session);
                    (backup, None)
                } else {
                    Backup::read(&path)
                        .map(|(backup, checksum)| (backup, Some(checksum)))
                        .map_err(backup_failure)?
                };
                if list {
                    return print_instances(&backup, session);
                }
                print_summary(&backup, checksum, session)
            }
        }
    }
}

/// Warns that the last term and index of a quarantined node don't tell which writes it has.
fn print_quarantine(data_dir: &Path, session: &mut Session) {
    let condition = match QuarantineCause::stored_in(data_dir) {
        Ok(None) => return,
        Ok(Some(cause)) => format!("is quarantined, because it {cause}"),
        Err(error) => format!("may be quarantined ({error})"),
    };
    let note = format!("this node {condition}: keep its data, which may have the only copy of some writes");
    session.output.print_note(&note);
}

async fn save(path: &Path, session: &mut Session) -> Result<(), Failure> {
    if path.as_os_str() == STDOUT_NAME {
        return save_to_stdout(session).await;
    }
    let to_failure = |error: io::Error| Failure::Other(format!("cannot write {}: {error}", path.display()));
    // Renaming onto a device such as /dev/stdout would replace the device.
    if path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return Err(Failure::Usage(format!(
            "{} is not a regular file; for standard output, use -",
            path.display()
        )));
    }
    let directory = path.parent().filter(|parent| *parent != Path::new(""));
    let directory = directory.unwrap_or(Path::new("."));
    let (file, origin) = write_temp_file(directory, session, to_failure).await?;
    let (backup, checksum) = Backup::read(file.path()).map_err(backup_failure)?;
    files::persist(file.as_file(), file.path(), path).map_err(to_failure)?;
    confirm(origin, session).await;
    if session.output.is_json() {
        return print_summary(&backup, Some(checksum), session);
    }
    let line = format!("saved {} to {}", describe_contents(&backup), path.display());
    session.output.print_line(&line)
}

/// Writes nothing until the backup is complete and verified.
async fn save_to_stdout(session: &mut Session) -> Result<(), Failure> {
    if io::stdout().is_terminal() {
        return Err(Failure::Usage(
            "a backup is binary: redirect standard output, or name a file".into(),
        ));
    }
    let directory = env::temp_dir();
    let to_failure = |error: io::Error| Failure::Other(format!("cannot write to {}: {error}", directory.display()));
    let (file, origin) = write_temp_file(&directory, session, to_failure).await?;
    let contents = describe_contents(&Backup::read(file.path()).map_err(backup_failure)?.0);
    let mut reader = file.reopen().map_err(to_failure)?;
    drop(file);
    // A slow reader must not keep the command from handling signals.
    let copy = tokio::task::spawn_blocking(move || {
        let mut stdout = io::stdout().lock();
        io::copy(&mut reader, &mut stdout).and_then(|_| stdout.flush())
    });
    // Unlike for other output, a closed pipe is an error, because it leaves an incomplete backup.
    copy.await
        .map_err(io::Error::other)
        .flatten()
        .map_err(Failure::Output)?;
    confirm(origin, session).await;
    session
        .output
        .print_note(&format!("saved {contents} to standard output"));
    Ok(())
}

#[derive(Clone, Copy)]
enum Origin {
    Cluster,
    StoppedNode,
}

/// Tells the cluster that its backup is safe. A failure leaves the backup as good as it is.
async fn confirm(origin: Origin, session: &mut Session) {
    if let Origin::Cluster = origin
        && let Err(error) = session.client.confirm_snapshot().await
    {
        let note = format!("the backup is complete, but roster_backup_age_seconds doesn't count it: {error}");
        session.output.print_note(&note);
    }
}

async fn write_temp_file(
    directory: &Path,
    session: &mut Session,
    to_failure: impl Fn(io::Error) -> Failure + Copy,
) -> Result<(NamedTempFile, Origin), Failure> {
    let file = NamedTempFile::with_prefix_in(TEMP_FILE_PREFIX, directory).map_err(to_failure)?;
    match session.data_dir.as_deref().map(Backup::from_data_dir) {
        None | Some(Err(BackupError::Open(OpenError::InUse { .. }))) => {
            download(file.as_file(), session, to_failure).await?;
            Ok((file, Origin::Cluster))
        }
        Some(backup) => {
            backup
                .map_err(backup_failure)?
                .write(BufWriter::new(file.as_file()))
                .map_err(to_failure)?;
            let note = "the node is stopped, so this backup only includes the writes that reached its Raft log";
            session.output.print_note(note);
            Ok((file, Origin::StoppedNode))
        }
    }
}

fn describe_contents(backup: &Backup) -> String {
    let (count, revision) = (backup.state.instance_count(), backup.state.revision());
    let noun = if count == 1 { "instance" } else { "instances" };
    let keys = match backup.state.keys().count() {
        0 => String::new(),
        1 => " and 1 key".to_owned(),
        count => format!(" and {count} keys"),
    };
    format!("{count} {noun}{keys} at revision {revision}")
}

async fn download(
    mut file: &File,
    session: &mut Session,
    to_failure: impl Fn(io::Error) -> Failure,
) -> Result<(), Failure> {
    let result = session.client.save_snapshot().await;
    if result.as_ref().is_err_and(roster_client::Error::is_unavailable) {
        let hint = "if the cluster has lost quorum, stop a node and rerun this command on it with --data-dir";
        session.output.print_note(hint);
    }
    let (mut download, mut bytes, mut reported_at) = (result?, 0, Instant::now());
    while let Some(part) = download.next().await? {
        file.write_all(&part.data).map_err(&to_failure)?;
        bytes += part.data.len();
        if reported_at.elapsed() >= PROGRESS_INTERVAL {
            reported_at = Instant::now();
            session.output.print_note(&format!("received {} MiB", bytes >> 20));
        }
    }
    Ok(())
}

fn print_summary(backup: &Backup, checksum: Option<u32>, session: &mut Session) -> Result<(), Failure> {
    let (state, (term, index)) = (&backup.state, backup.last_entry());
    let members: Vec<_> = backup.members().iter().map(|member| member.name.to_string()).collect();
    // Only a backup file has a version and an overall checksum; a data directory has neither.
    let version = checksum.map(|_| backup.version.clone());
    let fields = [
        ("cluster id", "clusterId", Some(backup.cluster_id.to_string())),
        ("members", "members", Some(members.join(","))),
        ("revision", "revision", Some(state.revision().to_string())),
        ("last term", "lastTerm", Some(term.to_string())),
        ("last index", "lastIndex", Some(index.to_string())),
        ("instances", "instances", Some(state.instance_count().to_string())),
        ("keys", "keys", Some(state.keys().count().to_string())),
        ("leases", "leases", Some(state.lease_count().to_string())),
        ("log format", "format", Some(state.format().number.to_string())),
        ("version", "version", version),
        (
            "checksum",
            "checksum",
            checksum.map(|checksum| format!("{checksum:08x}")),
        ),
    ];
    if session.output.is_json() {
        let object = serde_json::Map::from_iter(fields.map(|(_, key, value)| (key.to_owned(), json!(value))));
        return session.output.print_line(&serde_json::to_string(&object)?);
    }
    let rows = fields
        .into_iter()
        .filter_map(|(label, _, value)| Some([label.to_owned(), value?]));
    let lines = ColumnAligner::default().lines(&rows.collect::<Vec<_>>());
    session.output.print_lines(lines)
}

fn print_instances(backup: &Backup, session: &mut Session) -> Result<(), Failure> {
    let mut instances = backup.state.instances().map(instance_to_proto);
    if session.output.is_json() {
        return instances.try_for_each(|instance| session.output.print_json(&instance));
    }
    let instances: Vec<_> = instances.collect();
    let table = instance::table(&instances, true, session.output.is_wide(), SystemTime::now());
    session.output.print_lines(table.lines())
}
