//! `roster bench watch`: measures the time from a write to its delivery to watchers.

mod stream;
mod writer;

use std::time::Instant;

use clap::Args;
use futures_util::future::try_join_all;
use roster_api::limits::{INSTANCES_PER_LEASE_MAX, WATCHES_PER_NODE_MAX, WATCHES_PER_STREAM_MAX};
use serde_json::Map;
use tokio::task::JoinSet;

use self::{
    stream::{StreamContext, StreamResult, StreamWatchers},
    writer::Writer,
};
use crate::{
    Failure, Session,
    backend::Backend,
    measure::{
        Deliveries, Fact, Faults, LiveCounters, OperationStats, Pace, Report, Schedule, Tally, WriteCounts, run_client,
    },
    options::{CommonArgs, DurationArgs, parse_in_range, parse_tasks, usage_error},
    run::{Bench, TaskResults},
};

/// Watches a service while writers change it
///
/// Every watcher receives every write. An operation is the delivery of one change to one watcher. Its latency is the
/// time from the sending of the write to the arrival of the change. The command fails if changes are lost or delivered
/// twice. A watcher that is too slow may correctly receive only the latest change of each record (coalesced) or a new
/// snapshot (reset).
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster bench watch --watchers 1000 --writers 16
  roster bench watch --watchers 100 --rate 500 -o json
  roster bench watch --watchers 0 --writers 16           # baseline without watchers")]
pub struct WatchBench {
    /// Number of watchers
    #[arg(long, value_name = "W", default_value_t = 1_000, value_parser = parse_watchers)]
    watchers: usize,
    /// Number of streams over which the watchers are spread, with at most 1,000 on each [default: one for each
    /// connection]
    #[arg(long, value_name = "N", value_parser = parse_tasks)]
    streams: Option<usize>,
    /// Number of writers, each with one write at a time
    #[arg(long, value_name = "M", default_value_t = 16, value_parser = parse_tasks)]
    writers: usize,
    /// Number of writes per second, by all writers together [default: unlimited]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rate: Option<u32>,
    /// Number of records that each writer changes in turn
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = parse_records)]
    records: u64,
    #[command(flatten)]
    duration: DurationArgs,
    #[command(flatten)]
    common: CommonArgs,
}

fn parse_watchers(text: &str) -> Result<usize, String> {
    parse_in_range(text, 0, WATCHES_PER_NODE_MAX)
}

/// Parses the number of records of a writer. They must all fit under one lease.
fn parse_records(text: &str) -> Result<u64, String> {
    let max = usize::try_from(INSTANCES_PER_LEASE_MAX).unwrap_or(usize::MAX);
    parse_in_range(text, 1, max).map(|records| records as u64)
}

/// The result of one task.
enum TaskResult {
    Writer(Box<Tally>),
    Stream(Box<StreamResult>),
}

impl WatchBench {
    pub(super) async fn run(self, session: Session<'_, impl Backend>) -> Result<(), Failure> {
        if let Some(streams) = self.streams {
            self.check(streams)?;
        }
        let connections = self.common.connections_for(self.writers);
        let mut bench = Bench::begin(session, &self.common, connections).await?;
        let result = self.measure(&mut bench).await;
        bench.finish(result).await
    }

    fn check(&self, streams: usize) -> Result<(), Failure> {
        if self.watchers > 0 && streams > self.watchers {
            return usage_error(
                "--streams",
                format!("must not exceed the number of watchers ({})", self.watchers),
            );
        }
        if self.watchers.div_ceil(streams) > WATCHES_PER_STREAM_MAX {
            let needed = self.watchers.div_ceil(WATCHES_PER_STREAM_MAX);
            let problem = format!("{} watchers need at least {needed} streams", self.watchers);
            return usage_error("--streams", problem);
        }
        Ok(())
    }

    async fn measure(&self, bench: &mut Bench<'_, impl Backend>) -> Result<Report, Failure> {
        let streams = self
            .streams
            .unwrap_or_else(|| bench.target.connections().min(self.watchers).max(1));
        self.check(streams)?;
        let leases = bench.grant(self.writers, self.duration.lease_ttl()).await?;
        let open_streams = self.open(bench, streams).await?;
        let epoch = Instant::now();
        let counters = LiveCounters::for_tasks(open_streams.len());
        // The progress shows the deliveries, or the writes if there are no watchers.
        let writer_counters = LiveCounters::for_tasks(self.writers);
        let schedule = Schedule::begin(self.duration.warmup(), self.duration.measured());
        let write_counts = WriteCounts::new(self.writers);
        let mut tasks = JoinSet::new();
        for (stream, counters) in open_streams.into_iter().zip(&counters) {
            let context = StreamContext {
                schedule: schedule.clone(),
                counters: counters.clone(),
                write_counts: write_counts.clone(),
                writers_done: write_counts.wait(),
                epoch,
                timeout: bench.timeout,
            };
            tasks.spawn(async move { TaskResult::Stream(Box::new(stream.run(context).await)) });
        }
        for (number, lease_id) in leases.into_iter().enumerate() {
            let writer = Writer {
                connection: bench.target.connection(number),
                service: bench.service(0),
                lease_id,
                number,
                ring_size: self.records,
                epoch,
                pace: Pace::for_task(number, self.writers, self.rate, epoch),
                write_count: 0,
                pending_request: None,
            };
            let (schedule, counters, write_counts) =
                (schedule.clone(), writer_counters[number].clone(), write_counts.clone());
            tasks.spawn(async move {
                let client_result = run_client(writer, schedule, counters).await;
                write_counts.finish(client_result.caller.number, client_result.caller.write_count);
                TaskResult::Writer(Box::new(client_result.measured))
            });
        }
        let progress_counters = if counters.is_empty() {
            &writer_counters
        } else {
            &counters
        };
        let results = bench.run_tasks("watch", &schedule, progress_counters, tasks).await?;
        Ok(self.report(bench, streams, results))
    }

    /// Opens the streams, spread over the connections.
    async fn open<B: Backend>(
        &self,
        bench: &mut Bench<'_, B>,
        streams: usize,
    ) -> Result<Vec<StreamWatchers<B::Connection>>, Failure> {
        if self.watchers == 0 {
            return Ok(Vec::new());
        }
        let service = bench.service(0);
        let deliveries = Deliveries::new(self.writers, self.records);
        let target = bench.target.clone();
        let watchers = self.watchers;
        let open_all = try_join_all((0..streams).map(|number| {
            // The first streams take the remainder.
            let count = watchers / streams + usize::from(number < watchers % streams);
            StreamWatchers::open(target.connection(number), count, &service, &deliveries)
        }));
        let work = async { open_all.await.map_err(|error| error.failure("watch")) };
        bench.set_up(&format!("opening watches ({watchers})"), work).await
    }

    fn report(&self, bench: &Bench<'_, impl Backend>, streams: usize, results: TaskResults<TaskResult>) -> Report {
        let (mut writes, mut deliveries) = (Tally::new(), Tally::new());
        let (mut faults, mut canceled_watches) = (Faults::default(), 0);
        for result in results.tasks {
            match result {
                TaskResult::Writer(tally) => writes.merge(*tally),
                TaskResult::Stream(result) => {
                    deliveries.merge(result.tally);
                    faults.add(result.faults);
                    canceled_watches += result.canceled_watches;
                }
            }
        }
        let mut parameters = Map::new();
        parameters.insert("watchers".into(), self.watchers.into());
        parameters.insert("streams".into(), streams.into());
        parameters.insert("writers".into(), self.writers.into());
        parameters.insert("rate_per_second".into(), self.rate.into());
        parameters.insert("records".into(), self.records.into());
        self.duration.describe(&mut parameters);
        let duration = results.run_info.duration;
        let stats = |name, tally| OperationStats { name, tally, duration };
        let writes = stats("write", writes);
        if self.watchers == 0 {
            return bench.report("watch", parameters, results.run_info, writes);
        }
        let mut report = bench.report("watch", parameters, results.run_info, stats("deliver", deliveries));
        report.others.push(writes);
        let line = format!(
            "lost {}, duplicated {}; coalesced {}, resets {}, watches canceled by a node {canceled_watches}",
            faults.lost, faults.duplicated, faults.coalesced, faults.resets
        );
        report.facts = vec![
            Fact::new("lost_events", faults.lost, line),
            Fact::new("doubled_events", faults.duplicated, ""),
            Fact::new("coalesced_events", faults.coalesced, ""),
            Fact::new("resets", faults.resets, ""),
            Fact::new("watchers_ended", canceled_watches, ""),
        ];
        if faults.lost + faults.duplicated > 0 {
            let message = format!("{} changes were lost and {} duplicated", faults.lost, faults.duplicated);
            report.violation = Some(message);
        }
        report
    }
}
