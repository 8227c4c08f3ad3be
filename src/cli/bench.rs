//! `roster bench`: runs a `roster-bench` workload using the CLI's client, output and signal handling.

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
    /// The result of printing the report. Any error is deferred until the benchmark has cleaned up.
    print_result: Result<(), Failure>,
}

impl Console for Printer<'_> {
    fn note(&mut self, text: &str) {
        self.output.note(text);
    }

    fn progress(&mut self, text: &str, force: bool) {
        self.output.progress(text, force);
    }

    fn end_progress(&mut self) {
        self.output.clear_progress();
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
