//! Runs one `roster server` process, and injects faults into its disk, clock, output and system calls.

use std::{
    fs,
    io::{self, Read as _, Write as _},
    ops::{Deref, DerefMut},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{
        Arc, Condvar, Mutex, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Resource, Rlimit, Signal};

use super::{disk::Disk, names::Resolver};
use crate::{
    harness::processes::{Node, open_log},
    simulate::child,
};

/// The time to wait for a node to exit after SIGTERM. Roster guarantees an exit within 10 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// The time to wait for a node to exit after SIGKILL. Only a frozen disk can delay the exit for this long.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The options that are the same for all nodes of a cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct LaunchOptions {
    pub(crate) binary: PathBuf,
    /// Extra command-line flags.
    pub(crate) flags: Vec<String>,
    /// The path of libfaketime, if faults change the wall clock.
    pub(crate) libfaketime: Option<PathBuf>,
    /// The library that delays syncs: see [`Server::set_sync_delay`].
    pub(crate) slow_sync_library: PathBuf,
    /// The resolver, if the nodes advertise host names.
    pub(crate) resolver: Option<Resolver>,
    /// True if the node's output goes to a pipe, which the harness can stop draining.
    pub(crate) pipe_output: bool,
}

/// Copies the output of a node from a pipe to its log file. The harness can suspend copying to fill the pipe.
#[derive(Clone, Debug, Default)]
struct OutputReader(Arc<(Mutex<bool>, Condvar)>);

impl OutputReader {
    fn set_suspended(&self, suspended: bool) {
        let (is_suspended, changed) = &*self.0;
        *is_suspended.lock().unwrap_or_else(PoisonError::into_inner) = suspended;
        changed.notify_all();
    }

    /// Creates a pipe and returns the write end for the node's output. The reader thread exits when the node does.
    fn pipe(&self, mut log: fs::File) -> io::Result<io::PipeWriter> {
        let (mut output, writer) = io::pipe()?;
        let reader = self.clone();
        thread::Builder::new().name("output".to_owned()).spawn(move || {
            let mut chunk = [0; 4_096];
            loop {
                let (is_suspended, changed) = &*reader.0;
                let suspended = is_suspended.lock().unwrap_or_else(PoisonError::into_inner);
                drop(changed.wait_while(suspended, |suspended| *suspended));
                match output.read(&mut chunk) {
                    Ok(0) | Err(_) => return,
                    // Keep draining the pipe even if the log file can't be written, so that the node isn't affected.
                    Ok(length) => drop(log.write_all(&chunk[..length])),
                }
            }
        })?;
        Ok(writer)
    }
}

/// A node with its disk and its active faults.
#[derive(Debug)]
pub(crate) struct Server {
    node: Node,
    pub(crate) disk: Disk,
    /// The number of times the process was started.
    pub(crate) starts: Arc<AtomicU32>,
    /// True if the current fault may make the process exit.
    pub(crate) may_exit: bool,
    pub(crate) paused: bool,
    /// True while the node runs on an outdated image of its data, and so counts towards no quorum.
    pub(crate) is_rolled_back: bool,
    tracer: Option<Child>,
    /// Copies the node's output from a pipe to its log file. `None` if the node writes to the file directly.
    reader: Option<OutputReader>,
}

impl Deref for Server {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.node
    }
}

impl DerefMut for Server {
    fn deref_mut(&mut self) -> &mut Node {
        &mut self.node
    }
}

impl Server {
    pub(crate) fn new(node: Node, disk: Disk) -> Self {
        Self {
            node,
            disk,
            starts: Arc::default(),
            may_exit: false,
            paused: false,
            is_rolled_back: false,
            tracer: None,
            reader: None,
        }
    }

    /// Returns the file from which libfaketime reads the wall clock offset.
    fn clock_file(&self) -> PathBuf {
        self.log_path.with_extension("clock")
    }

    /// Starts the process. The calling thread must live as long as the harness, because the kernel kills the process
    /// when that thread exits.
    pub(crate) fn start(&mut self, launch_options: &LaunchOptions) -> io::Result<u32> {
        let data = self.disk.data_dir();
        self.start_on(launch_options, &data)
    }

    /// Starts the process on the given data directory instead of its own.
    pub(crate) fn start_on(&mut self, launch_options: &LaunchOptions, data: &Path) -> io::Result<u32> {
        self.node.data_dir = data.to_owned();
        let log = open_log(&self.log_path)?;
        self.reader = launch_options.pipe_output.then(OutputReader::default);
        let output = match &self.reader {
            Some(reader) => reader.pipe(log)?.into(),
            None => log.into(),
        };
        let mut command = child::command(&launch_options.binary, Signal::KILL);
        for (variable, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("ROSTER_")) {
            command.env_remove(variable);
        }
        command.env("RUST_BACKTRACE", "1");
        let libraries = launch_options
            .libfaketime
            .iter()
            .chain([&launch_options.slow_sync_library])
            .chain(launch_options.resolver.iter().map(|resolver| &resolver.library));
        command.env("LD_PRELOAD", std::env::join_paths(libraries).map_err(io::Error::other)?);
        command.env("SLOW_SYNC_FILE", self.sync_delay_file());
        if let Some(resolver) = &launch_options.resolver {
            resolver.configure(&mut command);
        }
        if launch_options.libfaketime.is_some() {
            fs::write(self.clock_file(), "+0")?;
            command
                .env("FAKETIME_TIMESTAMP_FILE", self.clock_file())
                .env("FAKETIME_NO_CACHE", "1")
                // Only the wall clock jumps, not the monotonic clock.
                .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        self.node.spawn(command, &launch_options.flags, output)?;
        self.starts.fetch_add(1, Ordering::Relaxed);
        self.paused = false;
        Ok(self.running_pid()?.as_raw_nonzero().get().cast_unsigned())
    }

    /// Sets the offset of the wall clock in libfaketime's format: `+1d`, `-1d`, `+0`.
    pub(crate) fn set_clock_offset(&self, offset: &str) -> io::Result<()> {
        fs::write(self.clock_file(), offset)
    }

    fn sync_delay_file(&self) -> PathBuf {
        self.log_path.with_extension("sync-ms")
    }

    /// Delays all syncs of the node, also after a restart.
    pub(crate) fn set_sync_delay(&self, delay: Duration) -> io::Result<()> {
        fs::write(self.sync_delay_file(), delay.as_millis().to_string())
    }

    /// Sends SIGKILL and waits until the process has exited.
    pub(crate) fn kill(&mut self) {
        self.detach_strace();
        self.signal(Signal::KILL);
        self.reap(KILL_TIMEOUT);
    }

    /// Sends SIGTERM, and kills the process on timeout. Returns true if it exited cleanly in time.
    pub(crate) fn stop(&mut self) -> bool {
        self.resume();
        self.detach_strace();
        if !self.is_running() {
            self.clean_up_process();
            return true;
        }
        self.signal(Signal::TERM);
        let clean_exit = self.wait_for_exit(STOP_TIMEOUT).is_some_and(|status| status.success());
        self.kill();
        clean_exit
    }

    /// Pauses the process with SIGSTOP.
    pub(crate) fn pause(&mut self) {
        self.signal(Signal::STOP);
        self.paused = true;
    }

    /// Resumes a paused process.
    pub(crate) fn resume(&mut self) {
        if std::mem::take(&mut self.paused) {
            self.signal(Signal::CONT);
        }
    }

    /// Frees the space that RocksDB has preallocated for its write-ahead log. Otherwise appends would keep succeeding
    /// even though the disk is full.
    pub(crate) fn free_preallocated_space(&mut self) -> io::Result<()> {
        // Pause the node so that the truncation can't race with an append.
        self.pause_and_wait()?;
        let freed = truncate_wal_files(&self.disk.data_dir().join("log"));
        self.resume();
        freed
    }

    /// Pauses the process, and waits until all its threads have stopped.
    pub(crate) fn pause_and_wait(&mut self) -> io::Result<()> {
        let pid = self.running_pid()?.as_raw_nonzero().to_string();
        self.pause();
        let deadline = Instant::now() + ATTACH_TIMEOUT;
        while !all_threads_have_status(&pid, "State:\tT") {
            if Instant::now() > deadline {
                self.resume();
                return Err(io::Error::other(format!("{} did not pause", self.name)));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Stops or resumes draining the node's output. Returns an error if the output isn't piped.
    pub(crate) fn set_output_blocked(&self, blocked: bool) -> io::Result<()> {
        let reader = self.reader.as_ref();
        let file = || io::Error::new(io::ErrorKind::Unsupported, "the node's output is not a pipe");
        reader.ok_or_else(file)?.set_suspended(blocked);
        Ok(())
    }

    /// Sets the process's file descriptor limit.
    pub(crate) fn set_file_limit(&self, limit: u64) -> io::Result<()> {
        let pid = self.running_pid()?;
        let limits = Rlimit {
            current: Some(limit),
            maximum: rustix::process::getrlimit(Resource::Nofile).maximum,
        };
        rustix::process::prlimit(Some(pid), Resource::Nofile, limits)?;
        Ok(())
    }

    /// Uses strace to inject errors or delays into the process's fsyncs. `injection` is appended to strace's
    /// `inject=fsync,fdatasync:` option. Returns once strace has attached to every thread.
    ///
    /// Returns an `Unsupported` or `NotFound` error if strace can't be used on this machine.
    pub(crate) fn inject_fsync_faults(&mut self, injection: &str) -> io::Result<()> {
        self.detach_strace();
        let pid = self.running_pid()?.as_raw_nonzero().to_string();
        let log = self.log_path.with_extension("strace");
        let tracer = Command::new("strace")
            .args(["-f", "-p", &pid, "-e", "trace=fsync,fdatasync", "-o"])
            .arg(self.log_path.with_extension("syncs"))
            .arg("-e")
            .arg(format!("inject=fsync,fdatasync:{injection}"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(fs::File::create(&log)?)
            .spawn()
            .map_err(|error| io::Error::new(error.kind(), format!("strace: {error}")))?;
        let status_line = format!("TracerPid:\t{}\n", tracer.id());
        let tracer = self.tracer.insert(tracer);
        let deadline = Instant::now() + ATTACH_TIMEOUT;
        while !all_threads_have_status(&pid, &status_line) {
            if Instant::now() > deadline || tracer.try_wait()?.is_some() {
                let message = fs::read_to_string(&log).unwrap_or_default();
                self.detach_strace();
                // Don't report strace as unsupported if it failed because the node exited.
                if !self.is_running() {
                    return Err(self.not_running_error());
                }
                return Err(io::Error::new(
                    io::ErrorKind::Unsupported,
                    format!("strace can't attach: {}", message.trim()),
                ));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Returns true if the last [`Server::inject_fsync_faults`] call affected at least one fsync.
    pub(crate) fn injection_had_effect(&self) -> bool {
        let traced = fs::read_to_string(self.log_path.with_extension("syncs"));
        traced.is_ok_and(|traced| traced.contains("(INJECTED") || traced.contains("(DELAYED"))
    }

    /// Detaches strace, if it is attached.
    pub(crate) fn detach_strace(&mut self) {
        if let Some(mut tracer) = self.tracer.take() {
            // On SIGTERM, strace detaches from all threads.
            if let Some(pid) = Pid::from_raw(tracer.id().cast_signed()) {
                let _signalled = rustix::process::kill_process(pid, Signal::TERM);
            }
            let deadline = Instant::now() + KILL_TIMEOUT;
            while matches!(tracer.try_wait(), Ok(None)) {
                if Instant::now() > deadline {
                    let _killed = tracer.kill();
                    let _reaped = tracer.wait();
                    return;
                }
                thread::sleep(POLL_INTERVAL);
            }
        }
    }

    /// Returns the process id, or an error if the node isn't running.
    fn running_pid(&self) -> io::Result<Pid> {
        self.try_pid().ok_or_else(|| self.not_running_error())
    }

    fn not_running_error(&self) -> io::Error {
        io::Error::other(format!("cannot inject the fault: {} is not running", self.name))
    }

    fn reap(&mut self, timeout: Duration) {
        // A killed process whose disk is frozen exits only after the disk is thawed.
        if self.is_running() && self.wait_for_exit(timeout).is_none() {
            let _thawed = self.disk.thaw();
            self.wait_for_exit(KILL_TIMEOUT);
        }
        self.clean_up_process();
        self.paused = false;
    }

    /// Drops the handle of an exited process, and removes the shared memory that libfaketime leaks when killed.
    fn clean_up_process(&mut self) {
        let Some(child) = self.take_child() else { return };
        for prefix in ["faketime_shm_", "sem.faketime_sem_"] {
            // The files exist only if libfaketime was loaded.
            let _removed = fs::remove_file(format!("/dev/shm/{prefix}{}", child.id()));
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(reader) = &self.reader {
            reader.set_suspended(false);
        }
        let _thawed = self.disk.thaw();
        self.kill();
    }
}

fn all_threads_have_status(pid: &str, status_line: &str) -> bool {
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else {
        return false;
    };
    threads
        .flatten()
        .all(|thread| fs::read_to_string(thread.path().join("status")).is_ok_and(|status| status.contains(status_line)))
}

/// Truncates each write-ahead log to its current length, which frees any preallocated blocks.
fn truncate_wal_files(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "log") {
            let file = fs::File::options().write(true).open(path)?;
            file.set_len(file.metadata()?.len())?;
            file.sync_all()?;
        }
    }
    Ok(())
}
