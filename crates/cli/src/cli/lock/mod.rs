//! `roster lock` and `roster elect`: run a command on at most one host at a time.
//!
//! Both join the lock's wait queue (`candidate`), and run the command once they hold the lock (`command`). A separate
//! process starts the command, and kills all its `descendants` even if `roster` itself is unable to (`watchdog`).

mod command;
mod descendants;
mod protocol;
mod watchdog;
mod watchdog_process;

use std::{ffi::OsString, process::ExitCode, time::Duration};

use clap::{Args, builder::NonEmptyStringValueParser};
use procfs_core::{FromRead as _, process::Stat};
use roster_api::time::format_duration;
use roster_client::DEFAULT_TTL;
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use super::{
    failure::Failure,
    process::{self, FORWARDED_SIGNALS},
    session::Session,
    signals::Signals,
    values::parse_duration,
};
use crate::key_client::candidate::{self, Candidate, grant_lease};

/// The environment variable that contains the lock holder's key.
pub(super) const KEY_VARIABLE: &str = "ROSTER_LOCK_KEY";
/// The environment variable that contains the `create_revision` of the lock holder's key.
pub(super) const FENCING_TOKEN_VARIABLE: &str = "ROSTER_FENCING_TOKEN";
/// The timeout for revoking the lease. It is short because a supervisor can't restart the command until this process
/// exits.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const INTERRUPTED_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
const REJOIN_DELAY: Duration = Duration::from_secs(1);

/// Runs a command while holding a lock
///
/// Waits for the lock, runs the command, and releases the lock when the command exits. Waiters acquire the lock in
/// arrival order, and `etcdctl lock NAME` takes the same lock. The exit code is that of the command, 5 if the lock
/// wasn't acquired in time, or 6 if the lock was lost.
///
/// The command and all its descendants are killed before the lock can expire, even if roster itself is paused or killed.
/// They are also stopped if someone deletes the lock's key or revokes its lease. The variable ROSTER_FENCING_TOKEN is
/// set to a number that increases with each new lock holder, and ROSTER_LOCK_KEY is set to the lock's key.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster lock migrations -- ./migrate
  roster lock backup --no-wait -- ./backup    # skip the backup if another one is running
  roster lock deploy --wait 5m -- sh -c './deploy --token $ROSTER_FENCING_TOKEN'")]
pub struct LockArgs {
    /// Exit with 5 if the lock is still held after this time [default: wait forever]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    wait: Option<Duration>,
    /// Exit immediately with code 5 if the lock is held
    #[arg(long, conflicts_with = "wait")]
    no_wait: bool,
    #[command(flatten)]
    holder: HolderArgs,
}

impl LockArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<ExitCode, Failure> {
        let wait = self.wait.or(self.no_wait.then_some(Duration::ZERO));
        let mut signals = Signals::listen(&forwarded_signals())?;
        self.holder.run(session, &mut signals, "lock", wait).await
    }
}

/// Runs a command while this process is the leader of an election
///
/// Waits until all earlier candidates are gone, runs the command, and resigns when the command exits. `etcdctl elect
/// NAME` takes part in the same election. The exit code is that of the command, or 6 if leadership was lost.
///
/// The command runs with the same environment variables as under `roster lock`, and is stopped if leadership is lost.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster elect scheduler -- ./scheduler
  roster elect scheduler --value 10.0.0.7:8080 --rejoin -- ./scheduler")]
pub struct ElectArgs {
    /// After losing leadership, become a candidate again instead of exiting
    #[arg(long)]
    rejoin: bool,
    #[command(flatten)]
    holder: HolderArgs,
}

impl ElectArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<ExitCode, Failure> {
        let mut signals = Signals::listen(&forwarded_signals())?;
        loop {
            let failure = match self.holder.run(session, &mut signals, "leadership of", None).await {
                Err(failure) if self.rejoin && is_transient(&failure) && !signals.exit_requested() => failure,
                result => return result,
            };
            session.output.print_note(&format!("{}; rejoining", failure.message()));
            tokio::select! {
                () = sleep(REJOIN_DELAY) => {}
                signal = signals.next_termination_signal() => return Ok(process::signal_exit_code(signal)),
            }
        }
    }
}

/// Runs the main function of the watchdog, if this process was spawned as one. Otherwise, returns `None`.
pub fn run_helper_process() -> Option<ExitCode> {
    watchdog_process::is_this_process().then(watchdog_process::main)
}

/// Returns the signals that are forwarded to the command. Under `nohup`, both this process and the command keep
/// ignoring SIGHUP.
fn forwarded_signals() -> Vec<Signal> {
    // The lowest bit of the mask is signal 1, SIGHUP.
    let ignores_hangup = Stat::from_file("/proc/self/stat").is_ok_and(|stat| stat.sigignore & 1 == 1);
    let mut signals = FORWARDED_SIGNALS.to_vec();
    signals.retain(|signal| *signal != Signal::HUP || !ignores_hangup);
    signals
}

fn is_transient(failure: &Failure) -> bool {
    match failure {
        Failure::Call(error) => !error.is_permanent(),
        failure => matches!(failure, Failure::LockLost(_)),
    }
}

/// The arguments that locks and elections have in common.
#[derive(Args, Debug)]
struct HolderArgs {
    /// Name of the lock or election; its keys have the form NAME/LEASE
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: String,
    /// Time after which the next candidate takes over if this host fails, 1s to 24h [default: 15s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    ttl: Option<Duration>,
    /// Time between SIGTERM and SIGKILL when stopping the command, at most TTL/3 [default: TTL/5]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    grace: Option<Duration>,
    /// Value to store in the key, to identify the holder [default: HOST:PID]
    #[arg(long)]
    value: Option<String>,
    /// Command to run, with its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl HolderArgs {
    fn ttl(&self) -> Duration {
        self.ttl.unwrap_or(DEFAULT_TTL)
    }

    fn grace(&self) -> Duration {
        self.grace.unwrap_or(self.ttl() / 5)
    }

    /// Joins the queue of candidates, runs the command once this candidate is first, and leaves the queue. Messages use
    /// `noun` to refer to the lock or election.
    async fn run(
        &self,
        session: &mut Session,
        signals: &mut Signals,
        noun: &str,
        wait: Option<Duration>,
    ) -> Result<ExitCode, Failure> {
        if cfg!(not(target_os = "linux")) {
            let reason = "needs Linux, where a watchdog can stop the command in time";
            return Err(Failure::Usage(format!("running a command under this {noun} {reason}")));
        }
        session.reject_namespace_flag(super::etcd::NAMESPACE_FLAG_ERROR)?;
        // SIGTERM is sent one grace period before the lease's deadline. With a longer grace period, that could happen
        // between two successful renewals.
        if self.grace() > self.ttl() / 3 {
            return Err(Failure::Usage(
                "invalid --grace: must be at most a third of --ttl".into(),
            ));
        }
        let subject = format!("{noun} {}", self.name);
        let lease_id = tokio::select! {
            result = grant_lease(&session.client, self.ttl()) => result?,
            signal = signals.next_termination_signal() => return Ok(process::signal_exit_code(signal)),
        };
        let mut held_key = None;
        let result = tokio::select! {
            result = self.acquire(session, lease_id, &subject, wait) => match result {
                Ok(candidate) => {
                    held_key = Some(candidate.key.clone());
                    command::run(&self.command, candidate, self.grace(), signals).await
                }
                Err(failure) => Err(failure),
            },
            signal = signals.next_termination_signal() => Ok(process::signal_exit_code(signal)),
        };
        // A termination signal aborts the release of the lock, leaving the lease to expire. Allow a short grace period
        // first, because this may be the same signal that ended the command.
        let interrupted = async {
            signals.next_termination_signal().await;
            tokio::time::sleep(INTERRUPTED_RELEASE_TIMEOUT).await;
        };
        tokio::select! {
            () = self.release(session, lease_id, held_key, &subject) => {}
            () = interrupted => {}
        }
        result.map_err(|failure| match failure {
            Failure::LockLost(reason) => Failure::LockLost(format!("lost {subject}: {reason}")),
            failure => failure,
        })
    }

    async fn acquire(
        &self,
        session: &mut Session,
        lease_id: i64,
        subject: &str,
        wait: Option<Duration>,
    ) -> Result<Candidate, Failure> {
        let value = self.value.clone().unwrap_or_else(candidate::default_value).into();
        let mut candidate = Candidate::join(&session.client, &self.name, value, lease_id, self.ttl()).await?;
        let Some(predecessor) = candidate.predecessor().await? else {
            // No other candidate is ahead in the queue, so `wait_for_turn` only waits for a read and possibly a lease
            // renewal. If the user set a time limit, bound these calls by the call timeout instead of the `--wait`
            // duration.
            let limit = wait.map_or(Duration::MAX, |_| session.client.options().timeout);
            let result = timeout(limit, candidate.wait_for_turn()).await;
            result
                .map_err(|_| Failure::Unavailable(format!("cannot acquire {subject}: no response from a quorum")))??;
            return Ok(candidate);
        };
        let (name, key) = (&self.name, predecessor.key.escape_ascii());
        let (reason, waiting) = if predecessor.lease == 0 {
            let reason =
                format!("{subject} is blocked by the key {key}, which has no lease; delete it, or use another name");
            (reason.clone(), reason)
        } else {
            let reason = format!("{subject} is held by another process; `roster kv get --prefix {name}/` shows which");
            (reason, format!("waiting for {subject}"))
        };
        let busy = Failure::LockBusy(reason);
        if wait == Some(Duration::ZERO) {
            return Err(busy);
        }
        // Don't block on standard error. A blocked candidate would keep renewing its lease in the background, and so
        // would hold up all candidates queued behind it.
        session.output.try_print_note(&waiting);
        let result = timeout(wait.unwrap_or(Duration::MAX), candidate.wait_for_turn()).await;
        result.map_err(|_| busy)??;
        let note = format!("acquired {subject} (fencing token {})", candidate.fencing_token);
        session.output.try_print_note(&note);
        Ok(candidate)
    }

    async fn release(&self, session: &mut Session, lease_id: i64, held_key: Option<String>, subject: &str) {
        let release = candidate::leave(&session.client, lease_id, held_key);
        let error = match timeout(RELEASE_TIMEOUT, release).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {}", format_duration(RELEASE_TIMEOUT)),
        };
        let ttl = format_duration(self.ttl());
        let note = format!("cannot release {subject}: {error}; its lease expires within {ttl}");
        session.output.print_note(&note);
    }
}
