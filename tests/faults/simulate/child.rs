//! Runs child processes with a timeout, makes sure they don't outlive the parent, and cleans up their temporary files.
//!
//! Ctrl-C, SIGTERM and SIGHUP trigger a graceful shutdown: no new children start, running children get SIGTERM, and the
//! temporary directories are removed. After `kill -9`, the kernel terminates the children but the directories remain.

use std::{
    fs::{self, File},
    io,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, ExitCode, ExitStatus, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use procfs::process::Process;
use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::TempDir;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::oneshot,
};

/// The environment variable that the `fail` crate reads to enable failpoints.
pub const FAILPOINTS_VAR: &str = "FAILPOINTS";
/// The grace period between SIGTERM and SIGKILL.
const SIGTERM_TIMEOUT: Duration = Duration::from_secs(10);
/// The time to wait for the worker thread after a termination signal.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);
/// The interval for polling a child's exit status.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The conventional exit code for an interrupted process.
const INTERRUPTED_EXIT_CODE: u8 = 130;

/// Set when this process receives a termination signal.
static INTERRUPTED_BY_SIGNAL: AtomicBool = AtomicBool::new(false);

/// Temporary directories, which are removed when this value is dropped.
#[derive(Debug)]
pub struct ScratchSpace {
    memory: TempDir,
    disk: TempDir,
}

/// The paths of the temporary directories.
#[derive(Clone, Debug)]
pub struct ScratchDirs {
    /// A directory on tmpfs if available, for small files that are synced often.
    pub memory: PathBuf,
    /// A directory on disk, for large files.
    pub disk: PathBuf,
}

impl ScratchSpace {
    /// Creates new, empty directories.
    ///
    /// # Errors
    /// A directory can't be created.
    pub fn new() -> io::Result<Self> {
        let (memory, disk) = (PathBuf::from("/dev/shm"), std::env::temp_dir());
        Ok(Self {
            memory: tempfile::tempdir_in(if memory.is_dir() { &memory } else { &disk })?,
            disk: tempfile::tempdir_in(&disk)?,
        })
    }

    /// Returns the paths of the directories.
    #[must_use]
    pub fn dirs(&self) -> ScratchDirs {
        ScratchDirs {
            memory: self.memory.path().to_owned(),
            disk: self.disk.path().to_owned(),
        }
    }
}

/// Runs `work` with temporary directories, and removes them afterwards, even after a panic or an interrupt.
///
/// # Errors
/// The directories can't be created, or the signal handlers can't be installed.
pub fn with_scratch(work: impl FnOnce(&ScratchDirs) -> ExitCode + Send + 'static) -> io::Result<ExitCode> {
    let scratch = ScratchSpace::new()?;
    let dirs = scratch.dirs();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async move {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut hang_up = signal(SignalKind::hangup())?;
        let (done, mut finished) = oneshot::channel();
        thread::spawn(move || {
            // The receiver is gone if the shutdown timed out.
            let _result = done.send(work(&dirs));
        });
        tokio::select! {
            // A closed channel means that `work` panicked. The panic hook has already printed the reason.
            code = &mut finished => return Ok(code.unwrap_or(ExitCode::FAILURE)),
            _signal = interrupt.recv() => {}
            _signal = terminate.recv() => {}
            _signal = hang_up.recv() => {}
        }
        INTERRUPTED_BY_SIGNAL.store(true, Ordering::Relaxed);
        // On timeout, abandon the worker thread. It dies with the process.
        let _result = tokio::time::timeout(SHUTDOWN_TIMEOUT, finished).await;
        drop(scratch);
        Ok(ExitCode::from(INTERRUPTED_EXIT_CODE))
    })
}

/// Returns true if this process has received a termination signal. Callers should then start no new work and ignore
/// further failures.
#[must_use]
pub fn is_interrupted() -> bool {
    INTERRUPTED_BY_SIGNAL.load(Ordering::Relaxed)
}

/// The output and exit status of a child process.
#[derive(Debug)]
pub struct ProgramOutput {
    /// The standard output.
    pub stdout: String,
    /// The standard error.
    pub stderr: String,
    /// The exit status, or `None` if the program timed out.
    pub status: Option<ExitStatus>,
}

impl ProgramOutput {
    /// Returns true if the program exited successfully before the timeout.
    #[must_use]
    pub fn succeeded(&self) -> bool {
        self.status.is_some_and(|status| status.success())
    }

    /// Formats the exit status and the last lines of output.
    #[must_use]
    pub fn describe_exit(&self, lines: usize) -> String {
        let all = self.stdout.lines().chain(self.stderr.lines());
        let output: Vec<&str> = all.filter(|line| !line.trim().is_empty()).collect();
        let last = output[output.len().saturating_sub(lines)..].join("\n");
        match self.status {
            Some(status) => format!("{status}\n{last}"),
            None => format!("a timeout\n{last}"),
        }
    }
}

/// Creates a command whose process receives `signal_if_orphaned` when the spawning thread or this process exits.
#[must_use]
pub fn command(program: &Path, signal_if_orphaned: Signal) -> Command {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let has_setpriv = std::env::split_paths(&path).any(|dir| dir.join("setpriv").is_file());
    if !has_setpriv {
        return Command::new(program);
    }
    let mut command = Command::new("setpriv");
    let signal = if signal_if_orphaned == Signal::TERM {
        "TERM"
    } else {
        "KILL"
    };
    command.args(["--pdeathsig", signal]).arg(program);
    command
}

/// Runs a program until it exits or times out, capturing its output in files in `dir`.
///
/// The timeout limits the program's CPU time plus the time for which all its threads are blocked. It thus ends
/// both an endless loop and a deadlock, but not a program that waits for a core on a busy machine.
///
/// # Errors
/// The program can't be started, or this process was interrupted.
pub fn run_with_timeout(command: &mut Command, dir: &Path, timeout: Duration) -> io::Result<ProgramOutput> {
    let (out, errors) = (dir.join("out"), dir.join("errors"));
    let mut child = command
        .stdin(Stdio::null())
        .stdout(File::create(&out)?)
        .stderr(File::create(&errors)?)
        // Use a separate process group, so that Ctrl-C reaches only the parent, which then stops its children
        // gracefully.
        .process_group(0)
        .spawn()?;
    let mut blocked_time = Duration::ZERO;
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break Some(status);
        }
        // If the child can't be inspected, it counts as blocked, so that it still times out.
        let activity = Activity::of(&child).unwrap_or_default();
        if !activity.is_runnable {
            // Don't add the time since the last poll: this thread may have waited for a core, too.
            blocked_time += POLL_INTERVAL;
        }
        if is_interrupted() || activity.cpu_time + blocked_time > timeout {
            stop(&mut child)?;
            break None;
        }
        thread::sleep(POLL_INTERVAL);
    };
    if is_interrupted() {
        return Err(io::ErrorKind::Interrupted.into());
    }
    let read = |path: &Path| fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    Ok(ProgramOutput {
        stdout: read(&out)?,
        stderr: read(&errors)?,
        status,
    })
}

/// A sample of a process's use of the CPU.
#[derive(Default)]
struct Activity {
    /// The CPU time of all threads, including those that have ended.
    cpu_time: Duration,
    /// True if a thread is running or waiting for a core.
    is_runnable: bool,
}

impl Activity {
    fn of(child: &Child) -> Option<Self> {
        let process = Process::new(i32::try_from(child.id()).ok()?).ok()?;
        let stat = process.stat().ok()?;
        let mut threads = process.tasks().ok()?.flatten();
        Some(Self {
            cpu_time: Duration::from_millis((stat.utime + stat.stime) * 1_000 / procfs::ticks_per_second()),
            is_runnable: threads.any(|thread| thread.stat().is_ok_and(|stat| stat.state == 'R')),
        })
    }
}

/// Sends SIGTERM to a child's process group, followed by SIGKILL if the child doesn't exit in time.
fn stop(child: &mut Child) -> io::Result<()> {
    let group = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
    let send_signal = |signal: Signal| {
        // This fails harmlessly if the process group has already exited.
        group.map(|group| kill_process_group(group, signal))
    };
    let _sent = send_signal(Signal::TERM);
    let signalled_at = Instant::now();
    while child.try_wait()?.is_none() {
        if signalled_at.elapsed() > SIGTERM_TIMEOUT {
            let _sent = send_signal(Signal::KILL);
            child.wait()?;
            return Ok(());
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_kills_the_whole_process_group() {
        let scratch = ScratchSpace::new().unwrap();
        let dir = scratch.dirs().disk;
        let mut shell = command(Path::new("/bin/sh"), Signal::KILL);
        shell.args(["-c", "echo begun; sleep 600 & sleep 600; echo over"]);
        let output = run_with_timeout(&mut shell, &dir, Duration::from_millis(300)).unwrap();
        assert_eq!((output.stdout.as_str(), output.status), ("begun\n", None));
        assert!(output.describe_exit(3).starts_with("a timeout\nbegun"));
    }

    #[test]
    fn endless_loop_times_out() {
        let scratch = ScratchSpace::new().unwrap();
        let mut shell = command(Path::new("/bin/sh"), Signal::KILL);
        shell.args(["-c", "while :; do :; done"]);
        let output = run_with_timeout(&mut shell, &scratch.dirs().disk, Duration::from_millis(300)).unwrap();
        assert_eq!(output.status, None);
    }

    /// The child is this test. It shares one core with seven loops, and its threads take turns to wait for that core.
    #[test]
    fn waiting_for_a_core_does_not_count() {
        const CHILD_VAR: &str = "WAIT_FOR_A_CORE";
        const THREADS: u32 = 30;
        const WAIT: Duration = Duration::from_millis(100);
        if std::env::var_os(CHILD_VAR).is_some() {
            for _ in 0..THREADS {
                thread::spawn(|| while wait_for_core() < WAIT {}).join().unwrap();
            }
            return;
        }
        let script = "taskset -pc $(cut -d' ' -f39 /proc/$$/stat) $$; \
                      for n in 1 2 3 4 5 6 7; do while kill -0 $$; do :; done & done; \
                      exec \"$0\" waiting_for_a_core_does_not_count";
        let mut shell = command(Path::new("/bin/sh"), Signal::KILL);
        shell.args(["-c", script]).arg(std::env::current_exe().unwrap());
        shell.env(CHILD_VAR, "1");
        let scratch = ScratchSpace::new().unwrap();
        let output = run_with_timeout(&mut shell, &scratch.dirs().disk, WAIT * THREADS * 2 / 3).unwrap();
        assert!(output.stdout.contains(" 1 passed"), "{output:?}");
    }

    /// Returns the time that this thread has spent in the kernel's run queue.
    fn wait_for_core() -> Duration {
        let statistics = fs::read_to_string("/proc/thread-self/schedstat").unwrap();
        Duration::from_nanos(statistics.split(' ').nth(1).unwrap().parse().unwrap())
    }

    #[test]
    fn output_and_exit_status_are_returned() {
        let scratch = ScratchSpace::new().unwrap();
        let dir = scratch.dirs().memory;
        let mut shell = command(Path::new("/bin/sh"), Signal::TERM);
        shell.args(["-c", "echo good; echo bad >&2; exit 3"]);
        let output = run_with_timeout(&mut shell, &dir, Duration::from_secs(60)).unwrap();
        assert_eq!((output.stdout.as_str(), output.stderr.as_str()), ("good\n", "bad\n"));
        assert_eq!(output.status.and_then(|status| status.code()), Some(3));
        assert!(!output.succeeded());
    }

    #[test]
    fn scratch_directories_are_removed_on_drop() {
        let scratch = ScratchSpace::new().unwrap();
        let ScratchDirs { memory, disk } = scratch.dirs();
        fs::write(memory.join("one"), "1").unwrap();
        assert!(memory.is_dir() && disk.is_dir() && memory != disk);
        drop(scratch);
        assert!(!memory.exists() && !disk.exists());
    }
}
