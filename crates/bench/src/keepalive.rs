//! `roster bench keepalive`: renews leases over streams, with many messages in flight.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use clap::Args;
use futures_util::TryStreamExt as _;
use roster_api::{limits::RENEWAL_IDS_MAX, time::duration_to_json};
use tokio::{sync::mpsc, task::JoinSet};

use crate::{
    Failure, Session,
    backend::{Backend, Connection, RenewalCounts, ResponseStream},
    measure::{
        CallError, Measurements, Metric, OperationStats, ProgressCounters, Report, Schedule, format_rate, per_second,
    },
    options::{CommonArgs, DurationArgs, parse_in_range, parse_lease_count, parse_task_count, parse_ttl, usage_error},
    run::{Bench, RunOutput},
};

/// The maximum number of in-flight messages per stream.
const IN_FLIGHT_MAX: usize = 10_000;
/// The delay before a failed stream is reopened.
const REOPEN_DELAY: Duration = Duration::from_millis(100);
/// The interval between checks for a stalled stream.
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Renews leases over streams
///
/// Grants the leases, spreads them over the streams, and renews them as fast as the cluster confirms the renewals. An
/// operation is the renewal of one lease. Latency is measured per message. The leases are revoked at the end.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster bench keepalive --to leader
  roster bench keepalive --to follower --ids-per-message 100
  roster bench keepalive --leases 100000 --streams 64 --in-flight 16")]
pub struct KeepaliveBench {
    /// Number of leases
    #[arg(long, value_name = "L", default_value_t = 10_000, value_parser = parse_lease_count)]
    leases: usize,
    /// Number of streams to spread the leases across
    #[arg(long, value_name = "S", default_value_t = 16, value_parser = parse_task_count)]
    streams: usize,
    /// Number of leases that each message renews
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = |text: &str| parse_in_range(text, 1, RENEWAL_IDS_MAX))]
    ids_per_message: usize,
    /// Maximum number of in-flight messages per stream
    #[arg(long, value_name = "N", default_value_t = 64)]
    #[arg(value_parser = |text: &str| parse_in_range(text, 1, IN_FLIGHT_MAX))]
    in_flight: usize,
    /// TTL of the leases
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_ttl)]
    ttl: Duration,
    #[command(flatten)]
    duration: DurationArgs,
    #[command(flatten)]
    common: CommonArgs,
}

impl KeepaliveBench {
    pub(crate) async fn run<B: Backend>(self, session: Session<'_, B>) -> Result<(), Failure> {
        self.validate()?;
        if self.ids_per_message > B::IDS_PER_RENEWAL_MAX {
            return usage_error(
                "--ids-per-message",
                format!("must not exceed {}", B::IDS_PER_RENEWAL_MAX),
            );
        }
        let connections = self.common.connections_for(self.streams);
        let mut bench = Bench::connect(session, &self.common, connections).await?;
        let result = self.measure(&mut bench).await;
        bench.finish(result).await
    }

    fn validate(&self) -> Result<(), Failure> {
        let per_stream = self.leases / self.streams;
        if per_stream == 0 {
            return usage_error(
                "--streams",
                format!("must not exceed the number of leases ({})", self.leases),
            );
        }
        if self.ids_per_message > per_stream {
            return usage_error(
                "--ids-per-message",
                format!(
                    "must not exceed {per_stream}, the number of leases per stream ({} leases / {} streams)",
                    self.leases, self.streams
                ),
            );
        }
        Ok(())
    }

    async fn measure(&self, bench: &mut Bench<'_, impl Backend>) -> Result<Report, Failure> {
        let ids = bench.grant(self.leases, self.ttl).await?;
        let counters = ProgressCounters::for_tasks(self.streams);
        let schedule = Schedule::start(self.duration.warmup(), self.duration.measurement());
        let mut tasks = JoinSet::new();
        for (index, counters) in counters.iter().enumerate() {
            let stream = StreamTask {
                connection: bench.target.connection(index),
                ids: LeaseRotation::new(ids.iter().copied().skip(index).step_by(self.streams).collect()),
                ids_per_message: self.ids_per_message,
                in_flight: self.in_flight,
                response_timeout: bench.timeout,
                schedule: schedule.clone(),
                counters: counters.clone(),
                measurements: Measurements::new(),
            };
            tasks.spawn(stream.run());
        }
        let RunOutput { tasks, run_info } = bench.run_tasks("keepalive", &schedule, &counters, tasks).await?;
        let measurements = Measurements::merged(tasks);
        let messages = measurements.latency_us.len();
        let mut parameters = serde_json::Map::new();
        parameters.insert("leases".into(), self.leases.into());
        parameters.insert("streams".into(), self.streams.into());
        parameters.insert("ids_per_message".into(), self.ids_per_message.into());
        parameters.insert("in_flight".into(), self.in_flight.into());
        parameters.insert("ttl".into(), duration_to_json(self.ttl).into());
        self.duration.add_parameters(&mut parameters);
        let throughput = per_second(messages, run_info.duration);
        let primary = OperationStats {
            name: "renew",
            measurements,
            duration: run_info.duration,
        };
        let mut report = bench.report("keepalive", parameters, run_info, primary);
        report.metrics.push(Metric::new("messages", messages, ""));
        let line = format!("{messages} messages, {}/s", format_rate(throughput));
        report
            .metrics
            .push(Metric::new("messages_per_second", throughput, line));
        Ok(report)
    }
}

/// The leases of a stream, which are renewed round-robin.
#[derive(Debug)]
struct LeaseRotation {
    ids: Vec<i64>,
    next: usize,
}

impl LeaseRotation {
    fn new(ids: Vec<i64>) -> Self {
        Self { ids, next: 0 }
    }

    /// Returns the next `count` leases. `count` must not exceed the number of leases.
    fn take(&mut self, count: usize) -> impl Iterator<Item = i64> {
        let len = self.ids.len();
        let start = self.next;
        self.next = (start + count) % len;
        (start..start + count).map(move |index| self.ids[index % len])
    }
}

/// A task that renews leases over one stream.
struct StreamTask<C> {
    connection: C,
    ids: LeaseRotation,
    ids_per_message: usize,
    in_flight: usize,
    response_timeout: Duration,
    schedule: Arc<Schedule>,
    counters: Arc<ProgressCounters>,
    measurements: Measurements,
}

/// An open keep-alive stream. Each in-flight request has a slot in `sent_at` and uses the slot index as its `seq`. The
/// slot is reused once the response arrives.
struct OpenStream<C: Connection> {
    requests: mpsc::Sender<C::Renewal>,
    responses: ResponseStream<RenewalCounts>,
    sent_at: Vec<Instant>,
    in_flight_count: usize,
    last_response_at: Instant,
}

impl<C: Connection> StreamTask<C> {
    async fn run(mut self) -> Measurements {
        while self.schedule.is_running() {
            if let Err(error) = self.renew().await {
                self.counters.record_error();
                if self.schedule.is_measured(Instant::now()) {
                    self.measurements.record_error(error);
                }
                self.schedule.wait_until(Instant::now() + REOPEN_DELAY).await;
            }
        }
        self.measurements
    }

    /// Opens a stream and renews leases on it until the run stops or the stream fails.
    async fn renew(&mut self) -> Result<(), CallError> {
        let mut stream = self.open().await?;
        let mut timeout_check = tokio::time::interval(TIMEOUT_CHECK_INTERVAL);
        while stream.in_flight_count > 0 {
            let response = tokio::select! {
                biased;
                response = stream.responses.try_next() => response?,
                _ = timeout_check.tick() => {
                    if stream.last_response_at.elapsed() > self.response_timeout {
                        return Err(CallError::new("NO_ANSWER", "the stream timed out"));
                    }
                    continue;
                }
            };
            let Some(response) = response else {
                return Err(CallError::new("ENDED", "the node closed the stream"));
            };
            self.on_response(&mut stream, &response)?;
        }
        Ok(())
    }

    async fn open(&mut self) -> Result<OpenStream<C>, CallError> {
        let (requests, rx) = mpsc::channel(self.in_flight);
        let mut sent_at = Vec::with_capacity(self.in_flight);
        for slot in 0..self.in_flight {
            sent_at.push(Instant::now());
            self.send(&requests, slot)?;
        }
        let call = self.connection.keep_alive(rx);
        let responses = match tokio::time::timeout(self.response_timeout, call).await {
            Ok(responses) => responses?,
            Err(_) => return Err(CallError::new("NO_ANSWER", "opening the stream timed out")),
        };
        Ok(OpenStream {
            requests,
            responses,
            in_flight_count: sent_at.len(),
            sent_at,
            last_response_at: Instant::now(),
        })
    }

    /// Sends a renewal request. The channel never fills up, because its capacity equals the in-flight limit.
    fn send(&mut self, requests: &mpsc::Sender<C::Renewal>, slot: usize) -> Result<(), CallError> {
        let seq = i64::try_from(slot).unwrap_or(i64::MAX);
        let request = C::renewal(seq, self.ids.take(self.ids_per_message));
        let result = requests.try_send(request);
        result.map_err(|_| CallError::new("ENDED", "the stream is closed"))
    }

    /// Records a response. Unless the run has stopped, sends the next request, reusing the response's `seq`.
    fn on_response(&mut self, stream: &mut OpenStream<C>, response: &RenewalCounts) -> Result<(), CallError> {
        let now = Instant::now();
        stream.last_response_at = now;
        let slot = usize::try_from(response.seq).ok();
        let Some((slot, sent_at)) = slot.and_then(|slot| Some((slot, *stream.sent_at.get(slot)?))) else {
            return Err(CallError::new(
                "FOREIGN",
                format!("received a response with unknown sequence number {}", response.seq),
            ));
        };
        let renewed_count = response.renewed;
        self.counters.record(renewed_count);
        if self.schedule.is_measured(sent_at) {
            self.measurements.record(renewed_count, now - sent_at);
            if response.not_found + response.unconfirmed > 0 {
                let errors = &mut self.measurements.errors;
                let not_found = CallError::new("LEASE_NOT_FOUND", "lease not found");
                errors.add_many(not_found, response.not_found);
                let unconfirmed = CallError::new("UNCONFIRMED", "a renewal was not committed in time");
                errors.add_many(unconfirmed, response.unconfirmed);
            }
        }
        if self.schedule.is_running() {
            stream.sent_at[slot] = Instant::now();
            self.send(&stream.requests, slot)
        } else {
            stream.in_flight_count -= 1;
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args_with(leases: usize, streams: usize, ids_per_message: usize) -> KeepaliveBench {
        KeepaliveBench {
            leases,
            streams,
            ids_per_message,
            in_flight: 1,
            ttl: Duration::from_secs(60),
            duration: DurationArgs { seconds: 1, warmup: 0 },
            common: CommonArgs::default(),
        }
    }

    #[test]
    fn leases_are_renewed_round_robin() {
        let mut rotation = LeaseRotation::new(vec![1, 2, 3]);
        assert_eq!(rotation.take(2).collect::<Vec<_>>(), [1, 2]);
        assert_eq!(rotation.take(2).collect::<Vec<_>>(), [3, 1]);
        assert_eq!(rotation.take(3).collect::<Vec<_>>(), [2, 3, 1]);
    }

    #[test]
    fn too_few_leases_are_rejected() {
        assert!(args_with(16, 16, 1).validate().is_ok());
        for (args, option) in [
            (args_with(15, 16, 1), "--streams"),
            (args_with(160, 16, 11), "--ids-per-message"),
        ] {
            let failure = args.validate().unwrap_err();
            assert!(matches!(failure, Failure::Usage(_)));
            assert!(failure.to_string().starts_with(option), "{}", failure.to_string());
        }
    }
}
