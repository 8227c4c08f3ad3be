//! Finds and signals all descendants of a process, whatever their process group or session.
//!
//! The root must be a child subreaper. Otherwise, a process leaves the tree when its parent exits.

use std::{collections::BTreeMap, fs, io, time::Duration};

use procfs_core::{FromRead as _, process::Stat};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The maximum time to wait for killed processes to exit. They can no longer run user code, but may be stuck in the
/// kernel.
pub(super) const KILL_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Descendants {
    root: Pid,
    /// The processes that are left out, with their own descendants.
    excluded: Vec<Pid>,
    /// If set, the processes of all other sessions are left out.
    session: Option<i32>,
}

impl Descendants {
    pub(super) fn of(root: Pid) -> Self {
        Self {
            root,
            excluded: Vec::new(),
            session: None,
        }
    }

    pub(super) fn without(self, excluded: Vec<Pid>) -> Self {
        Self { excluded, ..self }
    }

    /// Leaves out the processes that have detached themselves with `setsid`.
    pub(super) fn without_daemons(self) -> Self {
        let session = stat(self.root).map(|stat| stat.session);
        Self { session, ..self }
    }

    /// Returns the running processes. Parents come first, so that a shell is stopped before it sees its step end.
    pub(super) fn list(&self) -> Vec<Pid> {
        // A scan misses a process whose parent exits meanwhile.
        let found = self.scan();
        if found.is_empty() { self.scan() } else { found }
    }

    fn scan(&self) -> Vec<Pid> {
        let mut children = BTreeMap::<i32, Vec<(Pid, Stat)>>::new();
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
        for pid in pids.filter(|pid| !self.excluded.contains(pid)) {
            if let Some(stat) = stat(pid) {
                children.entry(stat.ppid).or_default().push((pid, stat));
            }
        }
        let mut parents = vec![self.root];
        let mut running = Vec::new();
        while let Some(parent) = parents.pop() {
            for (pid, stat) in children.remove(&parent.as_raw_pid()).unwrap_or_default() {
                parents.push(pid);
                if !is_zombie(&stat) && self.session.is_none_or(|session| session == stat.session) {
                    running.push(pid);
                }
            }
        }
        running
    }

    /// Sends `signals` to each process. Returns false if there is none.
    pub(super) fn signal(&self, signals: &[Signal]) -> bool {
        let pids = self.list();
        for pid in &pids {
            for signal in signals {
                // The process may have exited, or belong to another user.
                kill_process(*pid, *signal).ok();
            }
        }
        !pids.is_empty()
    }

    pub(super) async fn exited(&self) {
        while !self.list().is_empty() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Kills the processes and those that they fork meanwhile, and waits until they have released their files and ports.
    pub(super) async fn kill(&self) {
        let kill_all = async {
            while self.signal(&[Signal::KILL]) {
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(KILL_TIMEOUT, kill_all).await.ok();
    }
}

/// Makes this process the parent of the orphans among its descendants.
pub(super) fn adopt_orphans() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    Ok(())
}

/// Returns the process group of `pid`. rustix's `getpgid` can't be used, because it assumes a nonzero group id, and a
/// group outside the PID namespace has the id 0.
pub(super) fn group_of(pid: Pid) -> Option<Pid> {
    Pid::from_raw(stat(pid)?.pgrp.max(0))
}

fn stat(pid: Pid) -> Option<Stat> {
    // The name of a process needn't be UTF-8, which the parser requires.
    let bytes = fs::read(format!("/proc/{}/stat", pid.as_raw_pid())).ok()?;
    Stat::from_read(String::from_utf8_lossy(&bytes).as_bytes()).ok()
}

fn is_zombie(stat: &Stat) -> bool {
    // `state` only describes the main thread, which may exit before the other threads.
    matches!(stat.state, 'Z' | 'X') && stat.num_threads <= 1
}
