//! `roster bench expiry`: measures how late leases expire when many are due at the same time.

mod removals;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use clap::Args;
use futures_util::{StreamExt as _, future::try_join_all, stream};
use roster_api::limits::{LEASES_MAX, RENEWAL_IDS_MAX};
use serde_json::Map;
use tokio::task::JoinSet;

use self::removals::Removals;
use crate::{
    Failure, Session,
    backend::{Backend, Connection as _, ExpiryMessage, Lease, Responses},
    clients::{ClientCore, NodeConnections, Renewer, Writer},
    durations,
    measure::{Fact, Gaps, LiveCounters, OperationStats, Pace, Report, Schedule, Tally, micros, run_client, time},
    options::{CommonArgs, TTL_MAX, between, refused, tasks, ttl, wait},
    run::{Bench, TaskResults},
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
pub struct ExpiryBench {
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
    pub(super) async fn run(self, session: Session<'_, impl Backend>) -> Result<(), Failure> {
        if self.ttl < TTL_MIN {
            return refused("--ttl", format!("must be at least {}", durations::exact(TTL_MIN)));
        }
        let connections = self.common.connections_for(2 * self.clients);
        let mut bench = Bench::begin(session, &self.common, connections).await?;
        let found = self.measure(&mut bench).await;
        bench.finish(found).await
    }

    async fn measure(&self, bench: &mut Bench<'_, impl Backend>) -> Result<Report, Failure> {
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
    async fn register<B: Backend>(&self, bench: &mut Bench<'_, B>) -> Result<Vec<i64>, Failure> {
        let (count, ttl) = (self.leases, self.ttl);
        let (backend, target, service) = (bench.backend(), bench.target.clone(), bench.service(0));
        let work = async move {
            let mut registering = stream::iter(0..count)
                .map(|number| {
                    let mut connection = target.connection(number);
                    let registration = connection.registration(&service, number.to_string(), None, Lease::Own(ttl));
                    async move {
                        let lease_id = connection
                            .register(registration)
                            .await
                            .and_then(B::Connection::lease_id);
                        Ok::<_, Failure>((number, lease_id.map_err(|error| error.failure("register"))?))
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
                        renew(&backend, &held).await?;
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
        bench: &mut Bench<'_, impl Backend>,
        ids: &[i64],
    ) -> Result<(Responses<ExpiryMessage>, Vec<Instant>), Failure> {
        let (backend, service, ttl) = (bench.backend(), bench.service(0), self.ttl);
        let mut connection = bench.target.connection(0);
        let work = async move {
            let messages = connection.watch_expiry(&service).await?;
            let sent = try_join_all(ids.chunks(RENEWAL_IDS_MAX).map(|chunk| {
                let backend = &backend;
                async move {
                    let sent = Instant::now();
                    renew(backend, chunk).await.map(|()| (sent, chunk.len()))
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
        bench: &Bench<'_, impl Backend>,
        leases: &[i64],
        schedule: &Arc<Schedule>,
        tasks: &mut JoinSet<TaskResult>,
    ) {
        let connections: Arc<[_]> = (0..bench.target.connections())
            .map(|at| bench.target.connection(at))
            .collect();
        let gaps = Arc::new(Gaps::new());
        for number in 0..self.clients {
            let other = |lease_id: i64, number: usize| ClientCore {
                connections: NodeConnections::starting_at(connections.clone(), number),
                pace: Pace::for_task(number, self.clients, Some(self.rate), schedule.began()),
                lease_id,
                gaps: gaps.clone(),
            };
            let renewer = Renewer(other(leases[2 * number], number));
            let writer = Writer {
                core: other(leases[2 * number + 1], number),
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

    fn report(
        &self,
        bench: &Bench<'_, impl Backend>,
        first_due: Instant,
        last_due: Instant,
        ran: TaskResults<TaskResult>,
    ) -> Report {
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
async fn renew(backend: &impl Backend, ids: &[i64]) -> Result<(), Failure> {
    for chunk in ids.chunks(RENEWAL_IDS_MAX) {
        let left = chunk.len() - backend.renew(chunk).await?;
        if left > 0 {
            return Err(Failure::Failed(format!(
                "cannot renew {left} leases during the setup: increase --ttl"
            )));
        }
    }
    Ok(())
}
