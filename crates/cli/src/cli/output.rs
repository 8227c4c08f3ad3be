//! Writes the output of all commands, in the requested format.
//!
//! Results go to standard output, notes and errors to standard error. If the reader of the output closes the pipe, as
//! in `roster watch | head -1`, the command exits without an error.

use std::{
    io::{self, IsTerminal as _, Write},
    time::Duration,
};

use clap::ValueEnum;
use prost::Name;
use roster_api::v1;
use roster_client::Error;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::{
    failure::{Failure, error_object},
    table::duration_or_dash,
};
use crate::wire::json::{ErrorObject, Json};

/// The interval at which [`wait_for_closed_pipe`] polls standard output.
const PIPE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// A table.
    #[default]
    Table,
    /// A table with more columns.
    Wide,
    /// One JSON object per line.
    Json,
}

pub struct Output {
    stdout: Box<dyn Write + Send>,
    stderr: Box<dyn Write + Send>,
    format: Format,
}

impl Output {
    pub fn new(format: Format, stdout: impl Write + Send + 'static, stderr: impl Write + Send + 'static) -> Self {
        Self {
            stdout: Box::new(stdout),
            stderr: Box::new(stderr),
            format,
        }
    }

    pub fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    pub fn is_wide(&self) -> bool {
        self.format == Format::Wide
    }

    pub fn print_line(&mut self, line: &str) -> Result<(), Failure> {
        writeln!(self.stdout, "{line}").map_err(failure_from_write_error)
    }

    pub fn print_lines(&mut self, lines: impl IntoIterator<Item = String>) -> Result<(), Failure> {
        lines.into_iter().try_for_each(|line| self.print_line(&line))
    }

    /// Prints an API message as one line of JSON.
    pub fn print_json(&mut self, message: &impl Name) -> Result<(), Failure> {
        self.print_line(&serde_json::to_string(&Json::new(message))?)
    }

    /// Prints a response in the requested format: as JSON, or as the lines that `render` returns.
    pub(super) fn print_response<L>(&mut self, response: &impl Name, render: impl FnOnce() -> L) -> Result<(), Failure>
    where
        L: IntoIterator<Item = String>,
    {
        if self.is_json() {
            return self.print_json(response);
        }
        self.print_lines(render())
    }

    /// Like [`Output::print_response`], but also prints a note with the age of the data if the read was stale.
    pub(super) fn print_read_response(
        &mut self,
        response: &impl Name,
        header: Option<&v1::Header>,
        render: impl FnOnce() -> Vec<String>,
    ) -> Result<(), Failure> {
        self.print_response(response, render)?;
        self.note_staleness(header, "");
        Ok(())
    }

    /// Like [`Self::print_read_response`], and names the datacenter of the list.
    pub(super) fn print_instances(
        &mut self,
        response: &v1::ListResponse,
        render: impl FnOnce() -> Vec<String>,
    ) -> Result<(), Failure> {
        if self.is_json() {
            return self.print_list_json(response);
        }
        self.print_lines(render())?;
        self.note_staleness(response.header.as_ref(), &response.datacenter);
        Ok(())
    }

    /// Prints the same line as [`Self::print_json`], but converts one instance at a time. The intermediate form of a
    /// message takes many times as much memory as its JSON.
    fn print_list_json(&mut self, response: &v1::ListResponse) -> Result<(), Failure> {
        const LIST_START: &str = r#""instances":["#;
        let envelope = serde_json::to_string(&Json::new(&v1::ListResponse {
            header: response.header.clone(),
            instances: Vec::new(),
            next_page_token: response.next_page_token.clone(),
            position: response.position.clone(),
            datacenter: response.datacenter.clone(),
            restricted: response.restricted,
        }))?;
        // No value can match, because the quotes in a string are escaped.
        let start = envelope.find(LIST_START).expect("the JSON of a message has all fields");
        let (head, tail) = envelope.split_at(start + LIST_START.len());
        self.print_bytes(head.as_bytes())?;
        for (index, instance) in response.instances.iter().enumerate() {
            if index > 0 {
                self.print_bytes(b",")?;
            }
            self.print_bytes(&serde_json::to_vec(&Json::new(instance))?)?;
        }
        self.print_line(tail)
    }

    fn note_staleness(&mut self, header: Option<&v1::Header>, datacenter: &str) {
        if let Some(header) = header.filter(|header| header.stale) {
            let of = if datacenter.is_empty() { "" } else { " of " };
            let age = match header.age {
                Some(_) => format!("at most {} old", duration_or_dash(header.age)),
                None => "of unknown age".into(),
            };
            let (node, revision) = (&header.node, header.revision);
            self.print_note(&format!(
                "stale read{of}{datacenter} from {node} at revision {revision}, {age}"
            ));
        }
    }

    pub fn print_bytes(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.stdout.write_all(bytes).map_err(failure_from_write_error)
    }

    pub fn flush(&mut self) -> Result<(), Failure> {
        self.stdout.flush().map_err(failure_from_write_error)
    }

    /// Discards all subsequent writes to standard output, so that write errors no longer fail the command.
    pub(super) fn discard(&mut self) {
        self.stdout = Box::new(std::io::sink());
    }

    /// Prints an informational message to standard error, unless the format is JSON.
    pub fn print_note(&mut self, text: &str) {
        if !self.is_json() {
            self.write_stderr(&format!("roster: {text}\n"));
        }
    }

    /// Like [`Output::print_note`], but drops the note if standard error is blocked, such as by a full pipe.
    pub(super) fn try_print_note(&mut self, text: &str) {
        let stderr = io::stderr();
        if poll(&mut [PollFd::new(&stderr, PollFlags::OUT)], Some(&Timespec::default())) != Ok(0) {
            self.print_note(text);
        }
    }

    /// Prints a non-fatal error. `consequence` tells the user what happens next, for example "trying again".
    pub(super) fn print_recoverable_error(&mut self, consequence: &str, error: &Error) {
        if self.is_json() {
            self.write_error_object(&error_object(error));
        } else {
            self.print_note(&format!("{error}; {consequence}"));
        }
    }

    pub fn print_fatal_error(&mut self, failure: &Failure) {
        match failure {
            Failure::ClosedPipe => {}
            failure if self.is_json() => self.write_error_object(&failure.to_error_object()),
            failure => self.write_stderr(&format!("error: {}\n", failure.message())),
        }
        self.stderr.flush().ok();
    }

    fn write_error_object(&mut self, object: &ErrorObject) {
        let json = serde_json::to_string(object).expect("an error object contains only strings");
        self.write_stderr(&format!("{json}\n"));
    }

    pub(super) fn write_stderr(&mut self, text: &str) {
        // There is nowhere to report a failed write to standard error.
        self.stderr.write_all(text.as_bytes()).ok();
    }
}

/// Waits until the reader of standard output closes the pipe. Polling is necessary, because only a write returns
/// `EPIPE`, and an idle command doesn't write.
pub(super) async fn wait_for_closed_pipe() -> Failure {
    let stdout = io::stdout();
    loop {
        let mut fds = [PollFd::new(&stdout, PollFlags::empty())];
        let result = poll(&mut fds, Some(&Timespec::default()));
        if result.is_ok() && fds[0].revents().contains(PollFlags::ERR) && !stdout.is_terminal() {
            return Failure::ClosedPipe;
        }
        tokio::time::sleep(PIPE_POLL_INTERVAL).await;
    }
}

fn failure_from_write_error(error: io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::ClosedPipe,
        _ => Failure::Output(error),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::{Arc, Mutex, PoisonError};

    use super::*;

    /// An in-memory writer that lets tests inspect the output.
    #[derive(Clone, Default)]
    pub(in super::super) struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

    impl SharedBuffer {
        pub(in super::super) fn text(&self) -> String {
            let bytes = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
            String::from_utf8(bytes).expect("UTF-8")
        }
    }

    impl Write for SharedBuffer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap_or_else(PoisonError::into_inner).write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    struct ClosedWriter;

    impl Write for ClosedWriter {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(io::ErrorKind::BrokenPipe.into())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// A writer that fails the test if a single write has more bytes than this.
    struct SmallWrites(usize);

    impl Write for SmallWrites {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            assert!(bytes.len() <= self.0, "a write has {} bytes", bytes.len());
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn list_of(count: usize) -> v1::ListResponse {
        let instance = |number: usize| v1::Instance {
            address: format!("host-{number}"),
            ..Default::default()
        };
        v1::ListResponse {
            header: Some(v1::Header {
                node: r#""instances":["#.into(),
                ..Default::default()
            }),
            instances: (0..count).map(instance).collect(),
            next_page_token: "next".into(),
            position: Some(v1::Position::default()),
            datacenter: "west".into(),
            restricted: true,
        }
    }

    #[test]
    fn json_list_equals_the_whole_message() {
        for count in 0..3 {
            let response = list_of(count);
            let stdout = SharedBuffer::default();
            let mut output = Output::new(Format::Json, stdout.clone(), io::sink());
            output.print_instances(&response, Vec::new).unwrap();
            let whole = serde_json::to_string(&Json::new(&response)).unwrap();
            assert_eq!(stdout.text(), format!("{whole}\n"));
        }
    }

    #[test]
    fn json_list_is_written_by_instance() {
        let list_of_one = serde_json::to_string(&Json::new(&list_of(1))).unwrap();
        let mut output = Output::new(Format::Json, SmallWrites(list_of_one.len()), io::sink());
        output.print_instances(&list_of(100), Vec::new).unwrap();
    }

    #[test]
    fn closed_pipe_is_not_an_error() {
        let stderr = SharedBuffer::default();
        let mut output = Output::new(Format::Table, ClosedWriter, stderr.clone());
        let failure = output.print_line("anything").expect_err("the pipe is closed");
        assert_eq!(failure.exit_code(), 0);
        output.print_fatal_error(&failure);
        assert_eq!(stderr.text(), "");
    }

    #[test]
    fn json_output_omits_notes() {
        let stderr = SharedBuffer::default();
        Output::new(Format::Table, io::sink(), stderr.clone()).print_note("a note");
        assert_eq!(stderr.text(), "roster: a note\n");
        let stderr = SharedBuffer::default();
        Output::new(Format::Json, io::sink(), stderr.clone()).print_note("a note");
        assert_eq!(stderr.text(), "");
    }

    #[test]
    fn errors_follow_output_format() {
        let failure = Failure::Other("no".into());
        let stderr = SharedBuffer::default();
        Output::new(Format::Table, io::sink(), stderr.clone()).print_fatal_error(&failure);
        assert_eq!(stderr.text(), "error: no\n");
        let stderr = SharedBuffer::default();
        Output::new(Format::Json, io::sink(), stderr.clone()).print_fatal_error(&failure);
        let object: serde_json::Value = serde_json::from_str(&stderr.text()).unwrap();
        assert_eq!(object["message"], "no");
    }
}
