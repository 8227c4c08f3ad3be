//! `roster bench expiry`: measures how late leases expire when many are due at the same time.

mod removals;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use clap::Args;
use futures_util::{StreamExt as _, future::try_join_all, stream};
use roster_client::Client;
use serde_json::Map;
use tokio::task::JoinSet;
use tonic::{Streaming, transport::Channel};

use self::removals::Removals;
use super::{
    super::{durations, failure::Failure, session::Session},
    clients::{ClientCore, NodeConnections, Renewer, Writer},
    measure::{
        CallError, Fact, Gaps, LiveCounters, OperationStats, Pace, Report, Schedule, Tally, micros, run_client, time,
    },
    options::{CommonArgs, TTL_MAX, between, refused, tasks, ttl, wait},
    run::{Bench, TaskResults},
    target::with_timeout,
};
use crate::{
    model::limits::{LEASES_MAX, RENEWAL_IDS_MAX},
    wire::{
        time::duration_to_proto,
        v1::{
            self, register_request::Hold, registry_client::RegistryClient, renew_result::Outcome, watch_request::Start,
        },
    },
};

/// The number of concurrent registrations during setup.
const CONCURRENT_REGISTRATIONS: usize = 128;
/// The shortest TTL that leaves time to measure the other clients before the leases expire.
const TTL_MIN: Duration = Duration::from_secs(2);
/// The time that the leases of the other clients live beyond the expiry. It must cover the registration of all
/// instances.
const OTHERS_TTL_MARGIN: Duration = Duration::from_secs(60 * 60);

/// Lets many leases expire at the same time
///
/// Registers instances with their own leases, renews all leases once more at the same time, and watches the instances
/// disappear. An operation is one removal. Its latency is the time from the lease's deadline (one TTL after the last
/// renewal was sent) until the watcher receives the removal.
///
/// Meanwhile, other clients renew and write. Their results are shown separately for the last TTL before the expiry and
/// for the time after it. The command fails if a lease expires early or not at all.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster bench expiry --leases 1000
  roster bench expiry --leases 100000 --ttl 30s --within 30s -o json")]
pub(in super::super) struct ExpiryBench {
    /// Number of leases that expire at the same time
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = leases)]
    leases: usize,
    /// TTL of the leases; at least 2s
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = ttl)]
    ttl: Duration,
    /// Time after the deadline within which all leases must have expired
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = wait)]
    within: Duration,
    /// Number of clients that renew meanwhile; as many others write
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = tasks)]
    clients: usize,
    /// Total number of their renewals per second, and of their writes per second
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rate: u32,
    #[command(flatten)]
    common: CommonArgs,
}

fn leases(text: &str) -> Result<usize, String> {
    between(text, 1, usize::try_from(LEASES_MAX).unwrap_or(usize::MAX))
}

/// The result of one task.
enum TaskResult {
    /// The measurements before and after the first deadline.
    Renewals(Box<(Tally, Tally)>),
    Writes(Box<(Tally, Tally)>),
    Removals(Box<Removals>),
}

impl ExpiryBench {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        if self.ttl < TTL_MIN {
            return refused("--ttl", format!("must be at least {}", durations::exact(TTL_MIN)));
        }
        let connections = self.common.connections_for(2 * self.clients);
        let mut bench = Bench::begin(session, &self.common, connections).await?;
        let found = self.measure(&mut bench).await;
        bench.finish(found).await
    }

    async fn measure(&self, bench: &mut Bench<'_>) -> Result<Report, Failure> {
        let ttl = (self.ttl + self.within + OTHERS_TTL_MARGIN).min(TTL_MAX);
        let others = bench.grant(2 * self.clients, ttl).await?;
        let ids = self.register(bench).await?;
        let (messages, due) = self.watch_and_renew(bench, &ids).await?;
        let first_due = due.iter().min().copied().unwrap_or_else(Instant::now);
        let now = Instant::now();
        // The measurement starts when the first lease is due. The time before it serves as the comparison.
        let schedule = Schedule::begin(first_due.saturating_duration_since(now), Schedule::OPEN_ENDED);
        let live = LiveCounters::for_tasks(1);
        let mut tasks = JoinSet::new();
        let last_due = due.iter().max().copied().unwrap_or(first_due);
        let removals = Removals::of(due);
        let watching = removals.watch(messages, schedule.clone(), live[0].clone(), last_due + self.within);
        tasks.spawn(async move { TaskResult::Removals(Box::new(watching.await)) });
        self.spawn_others(bench, &others, &schedule, &mut tasks);
        let ran = bench.run_tasks("expiry", &schedule, &live, tasks).await?;
        Ok(self.report(bench, first_due, last_due, ran))
    }

    /// Registers the instances, and renews their leases until all are registered. Returns the leases by instance
    /// number.
    async fn register(&self, bench: &mut Bench<'_>) -> Result<Vec<i64>, Failure> {
        let (count, ttl) = (self.leases, self.ttl);
        let (target, record_factory, service, limit) = (
            bench.target.clone(),
            bench.record_factory(),
            bench.service(0),
            bench.timeout,
        );
        let client = bench.client();
        let work = async move {
            let mut registering = stream::iter(0..count)
                .map(|number| {
                    let request = v1::RegisterRequest {
                        instance: Some(record_factory.instance(&service, number.to_string())),
                        hold: Some(Hold::OwnLease(v1::OwnLease {
                            ttl: Some(duration_to_proto(ttl)),
                        })),
                        request_id: roster_client::request_id(),
                        ..Default::default()
                    };
                    let mut client = RegistryClient::new(target.channel(number));
                    async move {
                        let answer = client
                            .register(with_timeout(request, limit))
                            .await
                            .map_err(|status| CallError::from(status).failure("register"))?;
                        let instance = answer.into_inner().instance.unwrap_or_default();
                        Ok::<_, Failure>((number, instance.lease_id))
                    }
                })
                .buffer_unordered(CONCURRENT_REGISTRATIONS);
            let mut ids = vec![0; count];
            let mut renewing = tokio::time::interval(ttl / 4);
            loop {
                let registered = tokio::select! {
                    registered = registering.next() => registered,
                    _ = renewing.tick() => {
                        let held: Vec<i64> = ids.iter().copied().filter(|&id| id > 0).collect();
                        renew(&client, &held).await?;
                        continue;
                    }
                };
                match registered {
                    Some(registered) => {
                        let (number, id) = registered?;
                        ids[number] = id;
                    }
                    None => return Ok(ids),
                }
            }
        };
        bench.set_up(&format!("registering instances ({count})"), work).await
    }

    /// Opens a watch, then renews all leases at the same time. Returns the watch and the deadline of each lease.
    async fn watch_and_renew(
        &self,
        bench: &mut Bench<'_>,
        ids: &[i64],
    ) -> Result<(Streaming<v1::WatchResponse>, Vec<Instant>), Failure> {
        let request = v1::WatchRequest {
            selector: Some(bench.record_factory().selector(&bench.service(0))),
            start: Some(Start::Now(true)),
            ..Default::default()
        };
        let (client, ttl) = (bench.client(), self.ttl);
        let mut watching: RegistryClient<Channel> = RegistryClient::new(bench.target.channel(0));
        let work = async move {
            let mut messages = watching
                .watch(request)
                .await
                .map_err(|status| CallError::from(status).failure("watch"))?
                .into_inner();
            // After the first message, the watch is open.
            let first = messages
                .message()
                .await
                .map_err(|status| CallError::from(status).failure("watch"))?;
            if first.is_none_or(|message| !message.changes.is_empty()) {
                return Err(Failure::Failed(
                    "instances expired before their last renewal: increase --ttl".into(),
                ));
            }
            let sent = try_join_all(ids.chunks(RENEWAL_IDS_MAX).map(|chunk| {
                let client = &client;
                async move {
                    let sent = Instant::now();
                    renew(client, chunk).await.map(|()| (sent, chunk.len()))
                }
            }));
            let due = sent
                .await?
                .into_iter()
                .flat_map(|(sent, count)| vec![sent + ttl; count]);
            Ok((messages, due.collect()))
        };
        bench.set_up("renewing all leases", work).await
    }

    fn spawn_others(
        &self,
        bench: &Bench<'_>,
        leases: &[i64],
        schedule: &Arc<Schedule>,
        tasks: &mut JoinSet<TaskResult>,
    ) {
        let channels: Arc<[Channel]> = (0..bench.target.connections())
            .map(|at| bench.target.channel(at))
            .collect();
        let gaps = Arc::new(Gaps::new());
        for number in 0..self.clients {
            let other = |lease_id: i64, number: usize| ClientCore {
                connections: NodeConnections::starting_at(channels.clone(), number),
                pace: Pace::for_task(number, self.clients, Some(self.rate), schedule.began()),
                timeout: bench.timeout,
                lease_id,
                gaps: gaps.clone(),
            };
            let renewer = Renewer(other(leases[2 * number], number));
            let writer = Writer {
                core: other(leases[2 * number + 1], number),
                record_factory: bench.record_factory(),
                service: bench.service(1),
                number,
                sent: 0,
            };
            let (of_renewer, of_writer) = (schedule.clone(), schedule.clone());
            tasks.spawn(async move {
                let called = run_client(renewer, of_renewer, Arc::default()).await;
                TaskResult::Renewals(Box::new((called.before, called.measured)))
            });
            tasks.spawn(async move {
                let called = run_client(writer, of_writer, Arc::default()).await;
                TaskResult::Writes(Box::new((called.before, called.measured)))
            });
        }
    }

    fn report(&self, bench: &Bench<'_>, first_due: Instant, last_due: Instant, ran: TaskResults<TaskResult>) -> Report {
        let (mut renewals, mut writes) = ((Tally::new(), Tally::new()), (Tally::new(), Tally::new()));
        let mut removals = Removals::of(Vec::new());
        for came in ran.tasks {
            match came {
                TaskResult::Removals(seen) => removals = *seen,
                TaskResult::Renewals(tallies) => add(&mut renewals, *tallies),
                TaskResult::Writes(tallies) => add(&mut writes, *tallies),
            }
        }
        let mut parameters = Map::new();
        parameters.insert("leases".into(), self.leases.into());
        parameters.insert("ttl".into(), durations::json(self.ttl).into());
        parameters.insert("within".into(), durations::json(self.within).into());
        parameters.insert("clients".into(), self.clients.into());
        parameters.insert("rate_per_second".into(), self.rate.into());
        let meanwhile = ran.around.duration;
        let missing = removals.missing();
        let all_gone = removals.last.map(|last| last.saturating_duration_since(last_due));
        let interrupted = ran.around.interrupted;
        let main = OperationStats {
            name: "expire",
            tally: removals.tally,
            duration: removals
                .last
                .map_or(Duration::ZERO, |last| last.saturating_duration_since(first_due)),
        };
        let mut report = bench.report("expiry", parameters, ran.around, main);
        report.others = [
            ("renew-before", renewals.0, self.ttl),
            ("renew-meanwhile", renewals.1, meanwhile),
            ("write-before", writes.0, self.ttl),
            ("write-meanwhile", writes.1, meanwhile),
        ]
        .map(|(name, tally, over)| OperationStats {
            name,
            tally,
            duration: over,
        })
        .into();
        let last_us = all_gone.map(micros);
        let line = last_us.map_or_else(String::new, |us| {
            format!("the last lease expired {} after the last deadline", time(us))
        });
        let counts = format!(
            "expired early {}, not expired {missing}; resets {}",
            removals.early, removals.resets
        );
        report.facts = vec![
            Fact::new("early", removals.early, counts),
            Fact::new("missing", missing, ""),
            Fact::new("resets", removals.resets, ""),
            Fact::new("last_gone_after_us", last_us, line),
        ];
        if removals.early > 0 {
            report.violation = Some(format!("{} leases expired early", removals.early));
        } else if missing > 0 && !interrupted {
            let within = durations::exact(self.within);
            report.violation = Some(format!(
                "{missing} leases had not expired {within} after their deadline"
            ));
        }
        report
    }
}

fn add(all: &mut (Tally, Tally), one: (Tally, Tally)) {
    all.0.merge(one.0);
    all.1.merge(one.1);
}

/// Renews leases. Returns an error if one of them can't be renewed.
async fn renew(client: &Client, ids: &[i64]) -> Result<(), Failure> {
    for chunk in ids.chunks(RENEWAL_IDS_MAX) {
        let answer = client.renew(chunk.to_vec()).await?;
        let renewed = |result: &&v1::RenewResult| result.outcome() == Outcome::Renewed;
        let left = chunk.len() - answer.results.iter().filter(renewed).count();
        if left > 0 {
            return Err(Failure::Failed(format!(
                "cannot renew {left} leases during the setup: increase --ttl"
            )));
        }
    }
    Ok(())
}
