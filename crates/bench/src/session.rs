//! The dependencies that the calling program passes to a workload.

use std::time::Duration;

use futures_util::stream::BoxStream;

use crate::measure::Report;

/// The context in which a workload runs.
pub struct Session<'a, B> {
    /// The cluster under test.
    pub backend: B,
    /// The call timeout, or `None` for the default.
    pub timeout: Option<Duration>,
    /// The destination of all output.
    pub console: &'a mut dyn Console,
    /// A stream of interrupt signals, such as Ctrl-C.
    pub interrupts: BoxStream<'static, ()>,
}

/// Displays warnings, progress and the final report.
pub trait Console: Send {
    /// Prints a warning.
    fn warn(&mut self, text: &str);

    /// Shows a progress line. `force` shows it even if standard error is not a terminal.
    fn progress(&mut self, text: &str, force: bool);

    /// Clears the progress line.
    fn end_progress(&mut self) {}

    /// Prints the report. Called before cleanup, which can be slow.
    fn report(&mut self, report: &Report);
}
