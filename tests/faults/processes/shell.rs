//! Runs external programs with a timeout.

use std::{
    ffi::OsStr,
    fs::File,
    io::{self, Read as _, Seek as _},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

/// The maximum run time of a program.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Runs a program and returns its output. Blocks the thread.
///
/// Returns an error if the program can't be started, fails, or runs for longer than a minute.
pub(crate) fn run<S: AsRef<OsStr>>(program: &str, arguments: &[S]) -> io::Result<String> {
    // Capture output in files, because a full pipe would block the program.
    let (stdout, stderr) = (tempfile::tempfile()?, tempfile::tempfile()?);
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(stdout.try_clone()?)
        .stderr(stderr.try_clone()?)
        .spawn()
        .map_err(|error| io::Error::new(error.kind(), format!("{program}: {error}")))?;
    let deadline = Instant::now() + TIMEOUT;
    while child.try_wait()?.is_none() {
        if Instant::now() > deadline {
            child.kill()?;
            child.wait()?;
            return Err(io::Error::new(io::ErrorKind::TimedOut, format!("{program} timed out")));
        }
        thread::sleep(POLL_INTERVAL);
    }
    if child.wait()?.success() {
        return read_output(stdout);
    }
    let arguments: Vec<_> = arguments
        .iter()
        .map(|argument| argument.as_ref().to_string_lossy())
        .collect();
    Err(io::Error::other(format!(
        "{program} {}: {}",
        arguments.join(" "),
        read_output(stderr)?.trim()
    )))
}

fn read_output(mut file: File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns true if a program is installed.
pub(super) fn is_installed(program: &str) -> bool {
    let Some(path) = std::env::var_os("PATH") else {
        return false;
    };
    let sbin_dirs = ["/usr/sbin", "/sbin"].map(std::path::PathBuf::from);
    std::env::split_paths(&path)
        .chain(sbin_dirs)
        .any(|dir| dir.join(program).is_file())
}

#[test]
fn large_output_does_not_block_the_program() {
    assert_eq!(run("head", &["-c", "1000000", "/dev/zero"]).unwrap().len(), 1_000_000);
}
