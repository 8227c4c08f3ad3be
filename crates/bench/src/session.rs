//! The environment that a program provides for a run.

use std::time::Duration;

use futures_util::stream::BoxStream;

use crate::measure::Report;

/// The cluster, the output and the signals of a run.
pub struct Session<'a, B> {
    /// The cluster under test.
    pub backend: B,
    /// The timeout of a call, unless it is the default.
    pub timeout: Option<Duration>,
    /// The destination of all output.
    pub console: &'a mut dyn Console,
    /// The requests to stop, such as Ctrl-C.
    pub interrupts: BoxStream<'static, ()>,
}

/// The output of a run.
pub trait Console: Send {
    /// Prints a warning.
    fn note(&mut self, text: &str);

    /// Shows the progress. `force` is the value of `--progress`.
    fn progress(&mut self, text: &str, force: bool);

    /// Removes the progress from the terminal.
    fn end_progress(&mut self) {}

    /// Prints the report. This precedes the cleanup, which can be slow.
    fn report(&mut self, report: &Report);
}
