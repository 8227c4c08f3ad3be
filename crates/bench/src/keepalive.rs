//! `roster bench keepalive`: renews leases over streams, with many messages in flight.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use clap::Args;
use futures_util::TryStreamExt as _;
use roster_api::limits::{LEASES_MAX, RENEWAL_IDS_MAX};
use tokio::{sync::mpsc, task::JoinSet};

use crate::{
    Failure, Session,
    backend::{Backend, Connection, Renewed, Responses},
    durations,
    measure::{CallError, Fact, LiveCounters, OperationStats, Report, Schedule, Tally, per_second, rate},
    options::{CommonArgs, DurationArgs, between, refused, tasks, ttl},
    run::{Bench, TaskResults},
};

/// The maximum number of unanswered messages per stream.
const IN_FLIGHT_MAX: usize = 10_000;
/// The pause before a failed stream is opened again.
const REOPEN_AFTER: Duration = Duration::from_millis(100);
/// The interval at which streams are checked for missing responses.
const SILENCE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Renews leases over streams
///
/// Grants the leases, spreads them over the streams, and renews them as fast as the cluster confirms the renewals. An
/// operation is the renewal of one lease. Its latency is that of the message that contained it. The leases are revoked
/// at the end.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster bench keepalive --to leader
  roster bench keepalive --to follower --ids-per-message 100
  roster bench keepalive --leases 100000 --streams 64 --in-flight 16")]
pub struct KeepaliveBench {
    /// Number of leases
    #[arg(long, value_name = "L", default_value_t = 10_000, value_parser = leases)]
    leases: usize,
    /// Number of streams over which the leases are spread
    #[arg(long, value_name = "S", default_value_t = 16, value_parser = tasks)]
    streams: usize,
    /// Number of leases that each message renews
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = |text: &str| between(text, 1, RENEWAL_IDS_MAX))]
    ids_per_message: usize,
    /// Maximum number of unanswered messages per stream
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = |text: &str| between(text, 1, IN_FLIGHT_MAX))]
    in_flight: usize,
    /// TTL of the leases
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = ttl)]
    ttl: Duration,
    #[command(flatten)]
    span: DurationArgs,
    #[command(flatten)]
    common: CommonArgs,
}

fn leases(text: &str) -> Result<usize, String> {
    between(text, 1, usize::try_from(LEASES_MAX).unwrap_or(usize::MAX))
}

impl KeepaliveBench {
    pub(crate) async fn run<B: Backend>(self, session: Session<'_, B>) -> Result<(), Failure> {
        self.check()?;
        if self.ids_per_message > B::IDS_PER_RENEWAL_MAX {
            return refused(
                "--ids-per-message",
                format!("must not exceed {}", B::IDS_PER_RENEWAL_MAX),
            );
        }
        let connections = self.common.connections_for(self.streams);
        let mut bench = Bench::begin(session, &self.common, connections).await?;
        let found = self.measure(&mut bench).await;
        bench.finish(found).await
    }

    fn check(&self) -> Result<(), Failure> {
        let each = self.leases / self.streams;
        if each == 0 {
            return refused(
                "--streams",
                format!("must not exceed the number of leases ({})", self.leases),
            );
        }
        if self.ids_per_message > each {
            return refused(
                "--ids-per-message",
                format!(
                    "must not exceed the leases per stream: {each} with {} leases on {} streams",
                    self.leases, self.streams
                ),
            );
        }
        Ok(())
    }

    async fn measure(&self, bench: &mut Bench<'_, impl Backend>) -> Result<Report, Failure> {
        let ids = bench.grant(self.leases, self.ttl).await?;
        let live = LiveCounters::for_tasks(self.streams);
        let schedule = Schedule::begin(self.span.warmup(), self.span.measured());
        let mut tasks = JoinSet::new();
        for (number, live) in live.iter().enumerate() {
            let stream = Stream {
                connection: bench.target.connection(number),
                ids: LeaseRotation::new(ids.iter().copied().skip(number).step_by(self.streams).collect()),
                ids_per_message: self.ids_per_message,
                in_flight: self.in_flight,
                silence_max: bench.timeout,
                schedule: schedule.clone(),
                live: live.clone(),
                tally: Tally::new(),
            };
            tasks.spawn(stream.run());
        }
        let TaskResults { tasks, around } = bench.run_tasks("keepalive", &schedule, &live, tasks).await?;
        let tally = Tally::merged(tasks);
        let messages = tally.latency_us.len();
        let mut parameters = serde_json::Map::new();
        parameters.insert("leases".into(), self.leases.into());
        parameters.insert("streams".into(), self.streams.into());
        parameters.insert("ids_per_message".into(), self.ids_per_message.into());
        parameters.insert("in_flight".into(), self.in_flight.into());
        parameters.insert("ttl".into(), durations::json(self.ttl).into());
        self.span.describe(&mut parameters);
        let speed = per_second(messages, around.duration);
        let main = OperationStats {
            name: "renew",
            tally,
            duration: around.duration,
        };
        let mut report = bench.report("keepalive", parameters, around, main);
        report.facts.push(Fact::new("messages", messages, ""));
        let line = format!("{messages} messages, {}/s", rate(speed));
        report.facts.push(Fact::new("messages_per_second", speed, line));
        Ok(report)
    }
}

/// The leases of a stream, which are renewed in turn.
#[derive(Debug)]
struct LeaseRotation {
    ids: Vec<i64>,
    next: usize,
}

impl LeaseRotation {
    fn new(ids: Vec<i64>) -> Self {
        Self { ids, next: 0 }
    }

    /// Returns the next `count` leases. There must be at least as many.
    fn take(&mut self, count: usize) -> impl Iterator<Item = i64> {
        let all = self.ids.len();
        let from = self.next;
        self.next = (from + count) % all;
        (from..from + count).map(move |at| self.ids[at % all])
    }
}

/// The task of one stream.
struct Stream<C> {
    connection: C,
    ids: LeaseRotation,
    ids_per_message: usize,
    in_flight: usize,
    silence_max: Duration,
    schedule: Arc<Schedule>,
    live: Arc<LiveCounters>,
    tally: Tally,
}

/// An open stream. The `seq` of a message is the index of its send time in `sent`. When the response arrives, the next
/// message takes the same index.
struct Open<C: Connection> {
    requests: mpsc::Sender<C::Renewal>,
    answers: Responses<Renewed>,
    sent: Vec<Instant>,
    unanswered: usize,
    /// The time of the latest response.
    last_response_at: Instant,
}

impl<C: Connection> Stream<C> {
    async fn run(mut self) -> Tally {
        while self.schedule.is_running() {
            if let Err(trouble) = self.renew().await {
                self.live.failed();
                if self.schedule.is_measured(Instant::now()) {
                    self.tally.failed(trouble);
                }
                self.schedule.wait_until(Instant::now() + REOPEN_AFTER).await;
            }
        }
        self.tally
    }

    /// Opens a stream and renews leases on it until the schedule ends or the stream fails.
    async fn renew(&mut self) -> Result<(), CallError> {
        let mut open = self.open().await?;
        let mut listen = tokio::time::interval(SILENCE_CHECK_INTERVAL);
        while open.unanswered > 0 {
            let answer = tokio::select! {
                biased;
                answer = open.answers.try_next() => answer?,
                _ = listen.tick() => {
                    if open.last_response_at.elapsed() > self.silence_max {
                        return Err(CallError::new("NO_ANSWER", "the stream timed out"));
                    }
                    continue;
                }
            };
            let Some(answer) = answer else {
                return Err(CallError::new("ENDED", "the node ended the stream"));
            };
            self.take(&mut open, &answer)?;
        }
        Ok(())
    }

    async fn open(&mut self) -> Result<Open<C>, CallError> {
        let (requests, queue) = mpsc::channel(self.in_flight);
        let mut sent = Vec::with_capacity(self.in_flight);
        for place in 0..self.in_flight {
            sent.push(Instant::now());
            self.send(&requests, place)?;
        }
        let opening = self.connection.keep_alive(queue);
        let answers = match tokio::time::timeout(self.silence_max, opening).await {
            Ok(answers) => answers?,
            Err(_) => return Err(CallError::new("NO_ANSWER", "opening the stream timed out")),
        };
        Ok(Open {
            requests,
            answers,
            unanswered: sent.len(),
            sent,
            last_response_at: Instant::now(),
        })
    }

    /// Sends a message. The queue has room for `in_flight` messages, so it is never full.
    fn send(&mut self, requests: &mpsc::Sender<C::Renewal>, place: usize) -> Result<(), CallError> {
        let seq = i64::try_from(place).unwrap_or(i64::MAX);
        let request = C::renewal(seq, self.ids.take(self.ids_per_message));
        let sent = requests.try_send(request);
        sent.map_err(|_| CallError::new("ENDED", "the stream is closed"))
    }

    /// Records a response, and sends the next message with the same `seq`.
    fn take(&mut self, open: &mut Open<C>, answer: &Renewed) -> Result<(), CallError> {
        let now = Instant::now();
        open.last_response_at = now;
        let place = usize::try_from(answer.seq).ok();
        let Some((place, sent)) = place.and_then(|place| Some((place, *open.sent.get(place)?))) else {
            return Err(CallError::new(
                "FOREIGN",
                format!("received a response to message {}, which was not sent", answer.seq),
            ));
        };
        let renewed = answer.renewed;
        self.live.done(renewed);
        if self.schedule.is_measured(sent) {
            self.tally.done(renewed, now - sent);
            if answer.not_found + answer.unconfirmed > 0 {
                let errors = &mut self.tally.errors;
                let gone = CallError::new("LEASE_NOT_FOUND", "a lease does not exist");
                errors.add_many(gone, answer.not_found);
                let unconfirmed = CallError::new("UNCONFIRMED", "a renewal was not committed in time");
                errors.add_many(unconfirmed, answer.unconfirmed);
            }
        }
        if self.schedule.is_running() {
            open.sent[place] = Instant::now();
            self.send(&open.requests, place)
        } else {
            open.unanswered -= 1;
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(leases: usize, streams: usize, ids_per_message: usize) -> KeepaliveBench {
        KeepaliveBench {
            leases,
            streams,
            ids_per_message,
            in_flight: 1,
            ttl: Duration::from_secs(60),
            span: DurationArgs { seconds: 1, warmup: 0 },
            common: CommonArgs::default(),
        }
    }

    #[test]
    fn leases_are_renewed_in_turn() {
        let mut turns = LeaseRotation::new(vec![1, 2, 3]);
        assert_eq!(turns.take(2).collect::<Vec<_>>(), [1, 2]);
        assert_eq!(turns.take(2).collect::<Vec<_>>(), [3, 1]);
        assert_eq!(turns.take(3).collect::<Vec<_>>(), [2, 3, 1]);
    }

    #[test]
    fn too_few_leases_are_rejected() {
        assert!(asked(16, 16, 1).check().is_ok());
        for (args, option) in [
            (asked(15, 16, 1), "--streams"),
            (asked(160, 16, 11), "--ids-per-message"),
        ] {
            let failure = args.check().expect_err("invalid");
            assert!(matches!(failure, Failure::Usage(_)));
            assert!(failure.to_string().starts_with(option), "{}", failure.to_string());
        }
    }
}
