//! `roster bench watch`: measures the time from a write to its delivery to watchers.

mod stream;
mod writer;

use std::time::Instant;

use clap::Args;
use futures_util::future::try_join_all;
use roster_api::limits::{INSTANCES_PER_LEASE_MAX_DEFAULT, WATCHES_PER_NODE_MAX, WATCHES_PER_STREAM_MAX};
use serde_json::Map;
use tokio::task::JoinSet;

use self::{
    stream::{StreamContext, StreamResult, WatchStream},
    writer::Writer,
};
use crate::{
    Failure, Session,
    backend::Backend,
    measure::{
        Anomalies, DeliveryTracker, Measurements, Metric, OperationStats, Pacer, ProgressCounters, Report, Schedule,
        WriteCounts, run_client,
    },
    options::{CommonArgs, DurationArgs, parse_in_range, parse_task_count, usage_error},
    run::{Bench, RunOutput},
};

/// Watches a service while writers change it
///
/// Every watcher receives every write. An operation is the delivery of one change to one watcher. Its latency is the
/// time from sending the write to receiving the change. The command fails if changes are lost or delivered twice. A
/// watcher that is too slow may legitimately receive only the latest change of each record (coalesced) or a new
/// snapshot (reset).
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster bench watch --watchers 1000 --writers 16
  roster bench watch --watchers 100 --rate 500 -o json
  roster bench watch --watchers 0 --writers 16           # baseline without watchers")]
pub struct WatchBench {
    /// Number of watchers
    #[arg(long, value_name = "W", default_value_t = 1_000, value_parser = parse_watcher_count)]
    watchers: usize,
    /// Number of streams to spread the watchers across, each with at most 1,000 watchers [default: one per connection]
    #[arg(long, value_name = "N", value_parser = parse_task_count)]
    streams: Option<usize>,
    /// Number of writers, each with one write in flight
    #[arg(long, value_name = "M", default_value_t = 16, value_parser = parse_task_count)]
    writers: usize,
    /// Number of writes per second, across all writers [default: unlimited]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rate: Option<u32>,
    /// Number of records that each writer updates round-robin
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = parse_record_count)]
    records: u64,
    #[command(flatten)]
    duration: DurationArgs,
    #[command(flatten)]
    common: CommonArgs,
}

fn parse_watcher_count(text: &str) -> Result<usize, String> {
    parse_in_range(text, 0, WATCHES_PER_NODE_MAX)
}

/// Parses the number of records per writer. A writer uses one lease, so the per-lease instance limit applies.
fn parse_record_count(text: &str) -> Result<u64, String> {
    let max = usize::try_from(INSTANCES_PER_LEASE_MAX_DEFAULT).unwrap_or(usize::MAX);
    parse_in_range(text, 1, max).map(|records| records as u64)
}

enum TaskResult {
    Writer(Box<Measurements>),
    Stream(Box<StreamResult>),
}

impl WatchBench {
    pub(super) async fn run(self, session: Session<'_, impl Backend>) -> Result<(), Failure> {
        if let Some(streams) = self.streams {
            self.validate(streams)?;
        }
        let connections = self.common.connections_for(self.writers);
        let mut bench = Bench::connect(session, &self.common, connections).await?;
        let result = self.measure(&mut bench).await;
        bench.finish(result).await
    }

    fn validate(&self, streams: usize) -> Result<(), Failure> {
        if self.watchers > 0 && streams > self.watchers {
            return usage_error(
                "--streams",
                format!("must not exceed the number of watchers ({})", self.watchers),
            );
        }
        if self.watchers.div_ceil(streams) > WATCHES_PER_STREAM_MAX {
            let min_streams = self.watchers.div_ceil(WATCHES_PER_STREAM_MAX);
            let message = format!(
                "too many watchers per stream: {} watchers need {min_streams} streams",
                self.watchers
            );
            return usage_error("--streams", message);
        }
        Ok(())
    }

    async fn measure(&self, bench: &mut Bench<'_, impl Backend>) -> Result<Report, Failure> {
        let streams = self
            .streams
            .unwrap_or_else(|| bench.target.connection_count().min(self.watchers).max(1));
        self.validate(streams)?;
        let leases = bench.grant(self.writers, self.duration.lease_ttl()).await?;
        let open_streams = self.open(bench, streams).await?;
        let epoch = Instant::now();
        let counters = ProgressCounters::for_tasks(open_streams.len());
        // The progress line counts deliveries, or writes if there are no watchers.
        let writer_counters = ProgressCounters::for_tasks(self.writers);
        let schedule = Schedule::start(self.duration.warmup(), self.duration.measurement());
        let write_counts = WriteCounts::new(self.writers);
        let mut tasks = JoinSet::new();
        for (stream, counters) in open_streams.into_iter().zip(&counters) {
            let context = StreamContext {
                schedule: schedule.clone(),
                counters: counters.clone(),
                write_counts: write_counts.clone(),
                writers_done: write_counts.subscribe(),
                epoch,
                timeout: bench.timeout,
            };
            tasks.spawn(async move { TaskResult::Stream(Box::new(stream.run(context).await)) });
        }
        for (index, lease_id) in leases.into_iter().enumerate() {
            let writer = Writer {
                connection: bench.target.connection(index),
                service: bench.service(0),
                lease_id,
                index,
                records_per_writer: self.records,
                epoch,
                pacer: Pacer::for_task(index, self.writers, self.rate, epoch),
                write_count: 0,
                pending_request: None,
            };
            let (schedule, counters, write_counts) =
                (schedule.clone(), writer_counters[index].clone(), write_counts.clone());
            tasks.spawn(async move {
                let client_result = run_client(writer, schedule, counters).await;
                write_counts.finish(client_result.client.index, client_result.client.write_count);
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
    ) -> Result<Vec<WatchStream<B::Connection>>, Failure> {
        if self.watchers == 0 {
            return Ok(Vec::new());
        }
        let service = bench.service(0);
        let tracker = DeliveryTracker::new(self.writers, self.records);
        let target = bench.target.clone();
        let watchers = self.watchers;
        let open_all = try_join_all((0..streams).map(|index| {
            // Distribute the remainder over the first streams.
            let count = watchers / streams + usize::from(index < watchers % streams);
            WatchStream::open(target.connection(index), count, &service, &tracker)
        }));
        let work = async { open_all.await.map_err(|error| error.into_failure("watch")) };
        bench.run_phase(&format!("opening watches ({watchers})"), work).await
    }

    fn report(&self, bench: &Bench<'_, impl Backend>, streams: usize, results: RunOutput<TaskResult>) -> Report {
        let (mut writes, mut deliveries) = (Measurements::new(), Measurements::new());
        let (mut anomalies, mut canceled_watches) = (Anomalies::default(), 0);
        for result in results.tasks {
            match result {
                TaskResult::Writer(measurements) => writes.merge(*measurements),
                TaskResult::Stream(result) => {
                    deliveries.merge(result.measurements);
                    anomalies.add(result.anomalies);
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
        self.duration.add_parameters(&mut parameters);
        let duration = results.run_info.duration;
        let stats = |name, measurements| OperationStats {
            name,
            measurements,
            duration,
        };
        let writes = stats("write", writes);
        if self.watchers == 0 {
            return bench.report("watch", parameters, results.run_info, writes);
        }
        let mut report = bench.report("watch", parameters, results.run_info, stats("deliver", deliveries));
        report.secondary.push(writes);
        let line = format!(
            "changes lost: {}, duplicated: {}, coalesced: {}; watch resets: {}, watches canceled: {canceled_watches}",
            anomalies.lost, anomalies.duplicated, anomalies.coalesced, anomalies.resets
        );
        report.metrics = vec![
            Metric::new("lost_events", anomalies.lost, line),
            Metric::new("doubled_events", anomalies.duplicated, ""),
            Metric::new("coalesced_events", anomalies.coalesced, ""),
            Metric::new("resets", anomalies.resets, ""),
            Metric::new("watchers_ended", canceled_watches, ""),
        ];
        if anomalies.lost + anomalies.duplicated > 0 {
            let message = format!(
                "{} changes were lost and {} duplicated",
                anomalies.lost, anomalies.duplicated
            );
            report.violation = Some(message);
        }
        report
    }
}
