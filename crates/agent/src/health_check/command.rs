//! Probes that run a command.

use std::{
    fs::File,
    io::{self, Read as _},
    pin::pin,
    process::Stdio,
    sync::LazyLock,
    time::Duration,
};

use regex_lite::Regex;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::{
    io::AsyncReadExt as _,
    net::unix::pipe,
    process::{Child, Command},
    time::sleep,
};

use super::{
    REASON_MAX_BYTES,
    connection::{NO_FILE_DESCRIPTORS, lacks_descriptors, log_and_map_error},
};

/// The amount of output in which a probe looks for the last line.
const TAIL_BYTES: usize = 4 << 10;
/// The most that a pipe holds when its writer exits.
const PIPE_MAX_BYTES: u64 = 1 << 20;

/// Succeeds if the command exits with 0. Otherwise, the reason ends with the last line of its output.
pub(super) async fn run(command: &mut Command, timeout: Duration) -> Result<(), String> {
    let (mut group, mut output) = match start(command) {
        Err(error) if lacks_descriptors(&error) => return Err(NO_FILE_DESCRIPTORS.into()),
        result => result.map_err(log_and_map_error("cannot start the command"))?,
    };
    let (mut tail, mut deadline) = (Vec::new(), pin!(sleep(timeout)));
    // A child of the command may keep the pipe open, so only the exit ends the probe.
    let status = loop {
        tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
        tail.reserve(TAIL_BYTES);
        tokio::select! {
            status = group.0.wait() => break status,
            () = &mut deadline => return Err(with_last_line("timeout".into(), &tail)),
            Ok(1..) = output.read_buf(&mut tail) => {}
        }
    };
    let summary = match status.map_err(log_and_map_error("cannot wait for the command"))?.code() {
        Some(0) => return Ok(()),
        Some(code) => format!("exit {code}"),
        None => "killed by a signal".into(),
    };
    if let Ok(rest) = output.into_nonblocking_fd() {
        // This fails once the pipe is empty.
        let _ = File::from(rest).take(PIPE_MAX_BYTES).read_to_end(&mut tail);
    }
    Err(with_last_line(summary, &tail))
}

fn start(command: &mut Command) -> io::Result<(ProcessGroup, pipe::Receiver)> {
    let (reader, writer) = io::pipe()?;
    let output = pipe::Receiver::from_owned_fd(reader.into())?;
    command.stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer);
    Ok((ProcessGroup(command.process_group(0).spawn()?), output))
}

fn with_last_line(summary: String, output: &[u8]) -> String {
    static COLOR: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\x1b\[[0-9;]*m").expect("the pattern is valid"));
    let output = String::from_utf8_lossy(output);
    let output = COLOR.replace_all(&output, "");
    let mut lines = output
        .rsplit(['\n', '\r'])
        .map(|line| line.replace(char::is_control, " "));
    let Some(line) = lines.find(|line| !line.trim().is_empty()) else {
        return summary;
    };
    let mut reason = format!("{summary}: {}", line.trim());
    reason.truncate(reason.floor_char_boundary(REASON_MAX_BYTES));
    reason
}

/// The leader of a process group. Dropping this value kills the whole group, unless the leader has already been reaped.
struct ProcessGroup(Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(id) = self.0.id().and_then(|id| Pid::from_raw(id.try_into().ok()?))
            && let Err(error) = kill_process_group(id, Signal::KILL)
        {
            tracing::debug!(target: "roster::health_check::command", %error, "cannot kill a check command");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reason_has_the_last_line_as_bounded_text() {
        let long = format!("exit 2: {}", "ä".repeat(124));
        for (script, reason) in [
            ("exit 3", "exit 3"),
            ("echo a; echo ' no disk ' >&2; echo; exit 2", "exit 2: no disk"),
            (r"printf 'a\033b\377\r\n'; exit 2", "exit 2: a b\u{fffd}"),
            (r"printf '\033[31mFAIL\033[0m'; exit 2", "exit 2: FAIL"),
            ("seq 100000; exit 2", "exit 2: 100000"),
            ("printf 'ä%.0s' $(seq 500); exit 2", &long),
        ] {
            let result = run(Command::new("sh").args(["-c", script]), Duration::MAX).await;
            assert_eq!(result, Err(reason.into()), "{script}");
        }
    }
}
