//! Runs the `roster` binary as a subprocess and captures its output.

use std::{
    io::Read as _,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use roster_harness::processes::TIMEOUT;
use rustix::process::{Pid, Signal, kill_process};

/// The exit code and output of a command.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl CommandOutput {
    /// Returns the lines of standard output.
    pub(crate) fn lines(&self) -> Vec<&str> {
        self.out.lines().collect()
    }

    /// Parses standard output as a single JSON value.
    pub(crate) fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    pub(crate) fn assert_success(self) -> Self {
        assert_eq!(self.code, Some(0), "{self:?}");
        self
    }
}

fn command(endpoints: &str, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_roster"));
    command
        .args(args)
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap_or_default())
        .env("ROSTER_ENDPOINTS", endpoints)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// Runs a command until it exits.
pub(crate) fn run_roster(endpoints: &str, args: &[&str]) -> CommandOutput {
    RunningCommand::start(endpoints, args).wait()
}

/// A running command. Dropping it kills the process.
pub(crate) struct RunningCommand {
    child: Child,
    out: Option<std::thread::JoinHandle<()>>,
    err: Option<std::thread::JoinHandle<()>>,
    output: std::sync::Arc<std::sync::Mutex<(String, String)>>,
}

impl RunningCommand {
    pub(crate) fn start(endpoints: &str, args: &[&str]) -> Self {
        let mut child = command(endpoints, args).spawn().expect("the binary can be started");
        let output = std::sync::Arc::<std::sync::Mutex<(String, String)>>::default();
        let (stdout, stderr) = (child.stdout.take().expect("piped"), child.stderr.take().expect("piped"));
        let out = capture(stdout, output.clone(), |output| &mut output.0);
        let err = capture(stderr, output.clone(), |output| &mut output.1);
        Self {
            child,
            out: Some(out),
            err: Some(err),
            output,
        }
    }

    pub(crate) fn output(&self) -> (String, String) {
        self.output.lock().expect("the lock isn't poisoned").clone()
    }

    /// Waits until `text` appears on stdout or stderr.
    pub(crate) fn wait_for_output(&self, text: &str) {
        let started_at = Instant::now();
        loop {
            let output = self.output();
            if output.0.contains(text) || output.1.contains(text) {
                return;
            }
            assert!(
                started_at.elapsed() < TIMEOUT,
                "timed out waiting for {text:?}: {output:?}"
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    pub(crate) fn send_signal(&self, signal: Signal) {
        let id = i32::try_from(self.child.id())
            .ok()
            .and_then(Pid::from_raw)
            .expect("a valid process id");
        kill_process(id, signal).expect("the process is running");
    }

    /// Waits until the command exits.
    pub(crate) fn wait(mut self) -> CommandOutput {
        let started_at = Instant::now();
        let status = loop {
            match self.child.try_wait().expect("the process can be waited for") {
                Some(status) => break status,
                None => assert!(
                    started_at.elapsed() < TIMEOUT,
                    "the command is still running: {:?}",
                    self.output()
                ),
            }
            std::thread::sleep(Duration::from_millis(5));
        };
        for reader in [self.out.take(), self.err.take()].into_iter().flatten() {
            reader.join().expect("the thread doesn't panic");
        }
        let (out, err) = self.output();
        CommandOutput {
            code: status.code(),
            out,
            err,
        }
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        // This fails if the command has already exited, which is fine.
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

fn capture(
    mut reader: impl std::io::Read + Send + 'static,
    output: std::sync::Arc<std::sync::Mutex<(String, String)>>,
    select_buffer: fn(&mut (String, String)) -> &mut String,
) -> std::thread::JoinHandle<()> {
    std::thread::spawn(move || {
        let mut bytes = [0; 4_096];
        while let Ok(count) = reader.read(&mut bytes) {
            if count == 0 {
                break;
            }
            let text = String::from_utf8_lossy(&bytes[..count]).into_owned();
            select_buffer(&mut output.lock().expect("the lock isn't poisoned")).push_str(&text);
        }
    })
}

/// Runs a command, reads the first line of its output, and closes the pipe.
pub(crate) fn run_with_closed_pipe(endpoints: &str, args: &[&str], after_close: impl FnOnce()) -> CommandOutput {
    let mut child = command(endpoints, args).spawn().expect("the binary can be started");
    let mut stdout = child.stdout.take().expect("piped");
    let mut line = Vec::new();
    let mut byte = [0; 1];
    while stdout.read(&mut byte).is_ok_and(|count| count == 1) {
        line.push(byte[0]);
        if byte[0] == b'\n' {
            break;
        }
    }
    drop(stdout);
    after_close();
    let started_at = Instant::now();
    let status = loop {
        match child.try_wait().expect("the process can be waited for") {
            Some(status) => break status,
            None if started_at.elapsed() > TIMEOUT => {
                child.kill().expect("the process is running");
                panic!("the command kept running after the pipe was closed");
            }
            None => std::thread::sleep(Duration::from_millis(5)),
        }
    };
    let mut err = String::new();
    child
        .stderr
        .take()
        .expect("piped")
        .read_to_string(&mut err)
        .expect("the output is UTF-8");
    CommandOutput {
        code: status.code(),
        out: String::from_utf8_lossy(&line).into_owned(),
        err,
    }
}
