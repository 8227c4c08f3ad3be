//! Writes the output of all commands, in the requested format.
//!
//! Results go to standard output, notes and errors to standard error. If the reader of the output closes the pipe, as
//! in `roster watch | head -1`, the command ends without an error.

use std::io::{self, BufWriter, IsTerminal as _, Write};

use roster_client::Error;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::{
    arguments::Format,
    failure::{ErrorObject, Failure},
    json,
    table::Table,
};

/// The output of a command.
pub(super) struct Output {
    out: Box<dyn Write + Send>,
    err: Box<dyn Write + Send>,
    format: Format,
    of_process: bool,
    /// True while the terminal shows a progress line.
    progressing: bool,
}

impl Output {
    /// Writes to the standard output and standard error of this process.
    pub(super) fn stdio(format: Format) -> Self {
        Self {
            out: Box::new(BufWriter::new(io::stdout())),
            err: Box::new(io::stderr()),
            format,
            of_process: true,
            progressing: false,
        }
    }

    /// Like [`Output::of_process`], but never blocks if nobody reads standard error. A server must not hang for that
    /// reason.
    #[cfg(feature = "server")]
    pub(super) fn server_stdio(format: Format) -> Self {
        Self {
            err: Box::new(io::LineWriter::new(crate::telemetry::Stderr)),
            ..Self::stdio(format)
        }
    }

    /// Writes to other writers, for tests.
    #[cfg(test)]
    pub(super) fn new(format: Format, out: impl Write + Send + 'static, err: impl Write + Send + 'static) -> Self {
        Self {
            out: Box::new(out),
            err: Box::new(err),
            format,
            of_process: false,
            progressing: false,
        }
    }

    /// Returns whether the output format is JSON.
    pub(super) fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    /// Returns whether tables have all columns.
    pub(super) fn is_wide(&self) -> bool {
        self.format == Format::Wide
    }

    /// Writes one line of the result.
    pub(super) fn line(&mut self, line: &str) -> Result<(), Failure> {
        writeln!(self.out, "{line}").map_err(write_failure)
    }

    /// Writes a table with its headings.
    pub(super) fn table(&mut self, table: &Table) -> Result<(), Failure> {
        for line in table.lines() {
            self.line(&line)?;
        }
        Ok(())
    }

    /// Writes a message of the API as one line of JSON. `name` is its name in `roster.v1`.
    pub(super) fn message(&mut self, name: &str, message: &impl prost::Message) -> Result<(), Failure> {
        let line = json::message(name, message).map_err(Failure::Failed)?;
        self.line(&line)
    }

    /// Writes raw bytes, for completion scripts.
    pub(super) fn bytes(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.out.write_all(bytes).map_err(write_failure)
    }

    /// Flushes the results. A command that prints a stream does this after each step.
    pub(super) fn flush(&mut self) -> Result<(), Failure> {
        self.out.flush().map_err(write_failure)
    }

    /// Returns an error if nobody reads the output any more. Otherwise, a command without new results would never
    /// notice.
    pub(super) fn check_reader(&self) -> Result<(), Failure> {
        if !self.of_process {
            return Ok(());
        }
        let stdout = io::stdout();
        if stdout.is_terminal() {
            return Ok(());
        }
        let mut fds = [PollFd::new(&stdout, PollFlags::empty())];
        let at_once = Timespec::default();
        match poll(&mut fds, Some(&at_once)) {
            Ok(_) if fds[0].revents().contains(PollFlags::ERR) => Err(Failure::ClosedPipe),
            // If the state of the pipe is unknown, assume that it is open.
            _ => Ok(()),
        }
    }

    /// Writes a note for people to standard error. With JSON output, notes are omitted.
    pub(super) fn note(&mut self, text: &str) {
        if !self.is_json() {
            self.write_err(&format!("roster: {text}"));
        }
    }

    /// Writes progress to standard error. On a terminal, each progress line replaces the previous one. Elsewhere, it is
    /// only written if `asked` is true.
    pub(super) fn progress(&mut self, text: &str, asked: bool) {
        if self.of_process && io::stderr().is_terminal() {
            self.progressing = true;
            self.show(&format!("\r{text}\x1b[K"));
        } else if asked {
            self.write_err(&format!("roster: {text}"));
        }
    }

    /// Removes the progress line, so that other output can follow.
    pub(super) fn end_progress(&mut self) {
        if std::mem::take(&mut self.progressing) {
            self.show("\r\x1b[K");
        }
    }

    fn show(&mut self, text: &str) {
        let shown = write!(self.err, "{text}").and_then(|()| self.err.flush());
        if let Err(error) = shown {
            tracing::trace!(%error, "cannot write to standard error");
        }
    }

    /// Writes an error that doesn't end the command, and what the command does about it.
    pub(super) fn recoverable_error(&mut self, doing: &str, error: &Error) {
        if self.is_json() {
            self.object(&ErrorObject::from_call(error));
        } else {
            self.write_err(&format!("roster: {error}; {doing}"));
        }
    }

    /// Writes the error that ends the command.
    pub(super) fn failure(&mut self, failure: &Failure) {
        match failure {
            Failure::ClosedPipe => {}
            failure if self.is_json() => self.object(&failure.object()),
            failure => self.write_err(&format!("error: {}", failure.line())),
        }
        if let Err(error) = self.err.flush() {
            tracing::trace!(%error, "cannot write to standard error");
        }
    }

    fn object(&mut self, object: &ErrorObject) {
        match serde_json::to_string(object) {
            Ok(line) => self.write_err(&line),
            Err(error) => self.write_err(&format!("error: {error}")),
        }
    }

    /// Writes a line to standard error. If that fails, there is no other place to report it.
    fn write_err(&mut self, line: &str) {
        if let Err(error) = writeln!(self.err, "{line}") {
            tracing::trace!(%error, "cannot write to standard error");
        }
    }
}

/// Converts a failed write, and tells a closed pipe from other errors.
fn write_failure(error: io::Error) -> Failure {
    if error.kind() == io::ErrorKind::BrokenPipe {
        Failure::ClosedPipe
    } else {
        Failure::Output(error)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::{Arc, Mutex, PoisonError};

    use super::*;

    /// A writer whose content tests can read.
    #[derive(Clone, Default)]
    pub(in super::super) struct Shared(Arc<Mutex<Vec<u8>>>);

    impl Shared {
        pub(in super::super) fn text(&self) -> String {
            let bytes = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
            String::from_utf8(bytes).expect("UTF-8")
        }
    }

    impl Write for Shared {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap_or_else(PoisonError::into_inner).write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    struct Closed;

    impl Write for Closed {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(io::ErrorKind::BrokenPipe.into())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn closed_pipe_ends_command_without_error() {
        let err = Shared::default();
        let mut output = Output::new(Format::Table, Closed, err.clone());
        let failure = output.line("anything").expect_err("closed");
        assert_eq!(failure.exit_code(), 0);
        output.failure(&failure);
        assert_eq!(err.text(), "");
    }

    #[test]
    fn json_output_omits_notes() {
        let err = Shared::default();
        Output::new(Format::Table, io::sink(), err.clone()).note("a note");
        assert_eq!(err.text(), "roster: a note\n");
        let err = Shared::default();
        Output::new(Format::Json, io::sink(), err.clone()).note("a note");
        assert_eq!(err.text(), "");
    }

    #[test]
    fn progress_without_terminal_must_be_requested() {
        let err = Shared::default();
        let mut output = Output::new(Format::Json, io::sink(), err.clone());
        output.progress("halfway", false);
        output.progress("there", true);
        output.end_progress();
        assert_eq!(err.text(), "roster: there\n");
    }

    #[test]
    fn errors_follow_output_format() {
        let failure = Failure::Failed("no".into());
        let err = Shared::default();
        Output::new(Format::Table, io::sink(), err.clone()).failure(&failure);
        assert_eq!(err.text(), "error: no\n");
        let err = Shared::default();
        Output::new(Format::Json, io::sink(), err.clone()).failure(&failure);
        let object: serde_json::Value = serde_json::from_str(&err.text()).expect("JSON");
        assert_eq!(object["message"], "no");
    }
}
