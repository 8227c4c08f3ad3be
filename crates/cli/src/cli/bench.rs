//! `roster bench`: runs a `roster-bench` workload using the CLI's client, output and signal handling.

use std::io::{self, IsTerminal as _};

use futures_util::{StreamExt as _, stream};
use roster_bench::{Console, Roster, Workload, measure::Report};
pub use roster_bench::{measure, sample_instance as sample};

use super::{failure::Failure, output::Output, session::Session, signals::Signals, table::ColumnAligner};

pub(super) async fn run(workload: Workload, session: &mut Session) -> Result<(), Failure> {
    let backend = Roster {
        client: session.client.clone(),
        namespace: session.namespace(),
    };
    let interrupts = stream::unfold(Signals::interrupts()?, |mut interrupts| async {
        interrupts.next().await;
        Some(((), interrupts))
    });
    let mut console = BenchConsole {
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
        roster_bench::Failure::Failed(text) => Failure::Other(text),
    })
}

struct BenchConsole<'a> {
    output: &'a mut Output,
    stderr_is_terminal: bool,
    has_progress_line: bool,
    /// The result of printing the report. Any error is deferred until the benchmark has cleaned up.
    print_result: Result<(), Failure>,
}

impl Console for BenchConsole<'_> {
    fn warn(&mut self, text: &str) {
        self.output.print_note(text);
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
        self.print_result = print_report(report, self.output);
    }
}

fn print_report(report: &Report, output: &mut Output) -> Result<(), Failure> {
    if output.is_json() {
        output.print_line(&report.to_json().to_string())?;
    } else {
        let mut rows = vec![Report::HEADINGS.map(String::from)];
        rows.extend(report.table_rows());
        output.print_lines(ColumnAligner::default().lines(&rows))?;
        output.print_lines(report.summary_lines())?;
        report.warnings().iter().for_each(|note| output.print_note(note));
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
    fn only_forced_progress_is_printed_without_terminal() {
        let stderr = SharedBuffer::default();
        let mut output = Output::new(Format::Json, io::sink(), stderr.clone());
        let mut printer = BenchConsole {
            output: &mut output,
            stderr_is_terminal: false,
            has_progress_line: false,
            print_result: Ok(()),
        };
        printer.progress("halfway", false);
        printer.progress("there", true);
        printer.end_progress();
        assert_eq!(stderr.text(), "roster: there\n");
    }
}
