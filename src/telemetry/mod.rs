//! Server logging: one line per event on stderr, as text or JSON.

mod filter;
mod output;

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    io::{self, IsTerminal as _, Write},
    sync::OnceLock,
};

use tracing_subscriber::{
    EnvFilter,
    fmt::{self, format::FmtSpan},
    layer::SubscriberExt as _,
    util::SubscriberInitExt as _,
};

pub(crate) use self::filter::parse_filter;
use self::output::LogOutput;

/// The process-wide log writer. Set by [`start_buffered`].
static OUTPUT: OnceLock<LogOutput> = OnceLock::new();

/// Starts logging. The caller must call [`flush`] before the process exits.
pub(crate) fn start_buffered(filter: EnvFilter, json: bool) -> io::Result<()> {
    let output = LogOutput::start(io::stderr())?;
    OUTPUT.get_or_init(|| output);
    install_subscriber(filter, json)
}

fn install_subscriber(filter: EnvFilter, json: bool) -> io::Result<()> {
    let registry = tracing_subscriber::registry().with(filter);
    // Each tracing span logs its duration when it closes. Roster's spans are all at level `debug`.
    let layer = fmt::layer().with_span_events(FmtSpan::CLOSE).with_writer(|| Stderr);
    let result = if json {
        registry.with(layer.json().flatten_event(true)).try_init()
    } else {
        registry.with(layer.with_ansi(io::stderr().is_terminal())).try_init()
    };
    result.map_err(io::Error::other)
}

/// Returns the number of log lines that were dropped because stderr wasn't read in time.
pub fn dropped_lines() -> u64 {
    OUTPUT.get().map_or(0, LogOutput::dropped_lines)
}

/// Returns true while writes to stderr are stalled or log lines are being dropped.
pub fn is_blocked() -> bool {
    OUTPUT.get().is_some_and(LogOutput::is_blocked)
}

/// Waits up to one second for buffered lines to be written.
pub(crate) fn flush() {
    // Best effort: a timeout means that nothing is reading stderr, so there is nowhere to report the error.
    let _ = Stderr.flush();
}

/// The stderr of this process. Once logging has started, writes go through the log buffer and never block.
pub(crate) struct Stderr;

impl Write for Stderr {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match OUTPUT.get() {
            Some(output) => output.clone().write(bytes),
            None => io::stderr().write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        OUTPUT.get().map_or(Ok(()), |output| output.clone().flush())
    }
}

/// Aborts the process on a panic in any thread. Otherwise, a node with a dead task could still appear healthy.
pub fn abort_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        let mut text = format!("thread '{}' {panic}\n", thread.name().unwrap_or("unnamed"));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            text.push_str(&format!("{backtrace}\n"));
        }
        // `Stderr` is non-blocking, so a full pipe can't prevent the abort.
        let _ = Stderr.write_all(text.as_bytes());
        tracing::error!(%panic, "aborting after a panic: this is a bug");
        flush();
        std::process::abort();
    }));
}
