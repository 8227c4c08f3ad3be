//! `roster bench`: runs a `roster-bench` workload using the CLI's client, output and signal handling.

use std::io::{self, IsTerminal as _};

use futures_util::{StreamExt as _, stream};
use roster_bench::{Console, Roster, Workload, measure::Report};

use super::{failure::Failure, output::Output, session::Session, signals::Signals, table::Columns};

pub(super) async fn run(workload: Workload, session: &mut Session) -> Result<(), Failure> {
    let backend = Roster {
        client: session.client.clone(),
        namespace: session.namespace(),
    };
    let interrupts = stream::unfold(Signals::interrupts()?, |mut interrupts| async {
        interrupts.next().await;
        Some(((), interrupts))
    });
    let mut console = Printer {
        output: &mut session.output,
        stderr_is_terminal: io::stderr().is_terminal(),
        has_progress_line: false,
        print_result: Ok(()),
    };
    let session = roster_bench::Session {
        backend,
        timeout: session.timeout,
        console: &mut console,
        interrupts: interrupts.boxed(),
    };
    let result = workload.run(session).await;
    console.print_result?;
    result.map_err(|failure| match failure {
        roster_bench::Failure::Usage(text) => Failure::Usage(text),
        roster_bench::Failure::Call(error) => Failure::Call(error),
        roster_bench::Failure::Unavailable(text) => Failure::Unavailable(text),
        roster_bench::Failure::Failed(text) => Failure::Failed(text),
    })
}

struct Printer<'a> {
    output: &'a mut Output,
    stderr_is_terminal: bool,
    has_progress_line: bool,
    /// The result of printing the report. Any error is deferred until the benchmark has cleaned up.
    print_result: Result<(), Failure>,
}

impl Console for Printer<'_> {
    fn note(&mut self, text: &str) {
        self.output.note(text);
    }

    fn progress(&mut self, text: &str, force: bool) {
        if self.stderr_is_terminal {
            self.has_progress_line = true;
            self.output.write_stderr(&format!("\r{text}\x1b[K"));
        } else if force {
            self.output.write_stderr(&format!("roster: {text}\n"));
        }
    }

    fn end_progress(&mut self) {
        if std::mem::take(&mut self.has_progress_line) {
            self.output.write_stderr("\r\x1b[K");
        }
    }

    fn report(&mut self, report: &Report) {
        self.print_result = print(report, self.output);
    }
}

fn print(report: &Report, output: &mut Output) -> Result<(), Failure> {
    if output.is_json() {
        output.line(&report.object().to_string())?;
    } else {
        let mut rows = vec![Report::HEADINGS.map(String::from)];
        rows.extend(report.rows());
        output.lines(Columns::default().lines(&rows))?;
        output.lines(report.lines())?;
        report.notes().iter().for_each(|note| output.note(note));
    }
    output.flush()
}

#[cfg(test)]
mod tests {
    use super::{
        super::output::{Format, tests::SharedBuffer},
        *,
    };

    #[test]
    fn progress_without_terminal_must_be_requested() {
        let err = SharedBuffer::default();
        let mut output = Output::new(Format::Json, io::sink(), err.clone());
        let mut printer = Printer {
            output: &mut output,
            stderr_is_terminal: false,
            has_progress_line: false,
            print_result: Ok(()),
        };
        printer.progress("halfway", false);
        printer.progress("there", true);
        printer.end_progress();
        assert_eq!(err.text(), "roster: there\n");
    }
}
