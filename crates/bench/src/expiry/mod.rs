//! `roster bench expiry`: measures how late leases expire when many are due at the same time.

mod removals;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use clap::Args;
use futures_util::{StreamExt as _, future::try_join_all, stream};
use roster_api::{
    limits::RENEWAL_IDS_MAX,
    time::{duration_to_json, format_duration},
};
use serde_json::Map;
use tokio::task::JoinSet;

use self::removals::RemovalTracker;
use crate::{
    Failure, Session,
    backend::{Backend, Connection as _, ExpiryMessage, Lease, ResponseStream},
    background_clients::{ClientState, NodeConnections, Renewer, Writer},
    measure::{
        GapTracker, Measurements, Metric, OperationStats, Pacer, ProgressCounters, Report, Schedule, format_micros,
        micros, run_client,
    },
    options::{CommonArgs, TTL_MAX, parse_delay, parse_lease_count, parse_task_count, parse_ttl, usage_error},
    run::{Bench, RunOutput},
};

/// The number of concurrent registrations during setup.
const CONCURRENT_REGISTRATIONS: usize = 128;
/// The minimum `--ttl`. The background clients need this long to measure their baseline before the leases expire.
const TTL_MIN: Duration = Duration::from_secs(2);
/// Extra TTL for the background clients' leases. It must cover the time needed to register all instances.
const BACKGROUND_TTL_MARGIN: Duration = Duration::from_secs(60 * 60);

/// Measures expiry latency when many leases expire at once
///
/// Registers instances with one lease each, renews all leases at once to align their deadlines, and watches for the
/// removals. An operation is one removal. Its latency is the time from the lease's deadline (one TTL after the last
/// renewal was sent) until the watcher receives the removal.
///
/// Meanwhile, background clients send renewals and writes. Their results are reported separately for the periods before
/// and after the first deadline. The command fails if a lease expires early or not at all.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster bench expiry --leases 1000
  roster bench expiry --leases 100000 --ttl 30s --within 30s -o json")]
pub struct ExpiryBench {
    /// Number of leases that expire at the same time
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = parse_lease_count)]
    leases: usize,
    /// TTL of the leases; at least 2s
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_ttl)]
    ttl: Duration,
    /// Maximum time to wait for the leases to expire after their deadline
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = parse_delay)]
    within: Duration,
    /// Number of background clients of each kind (writers and lease renewers)
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = parse_task_count)]
    clients: usize,
    /// Background requests per second of each kind (writes and renewals), across all clients
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rate: u32,
    #[command(flatten)]
    common: CommonArgs,
}

enum TaskResult {
    /// The measurements before and after the earliest lease deadline.
    Renewals(Box<(Measurements, Measurements)>),
    Writes(Box<(Measurements, Measurements)>),
    Removals(Box<RemovalTracker>),
}

impl ExpiryBench {
    pub(super) async fn run(self, session: Session<'_, impl Backend>) -> Result<(), Failure> {
        if self.ttl < TTL_MIN {
            return usage_error("--ttl", format!("must be at least {}", format_duration(TTL_MIN)));
        }
        let connections = self.common.connections_for(2 * self.clients);
        let mut bench = Bench::connect(session, &self.common, connections).await?;
        let result = self.measure(&mut bench).await;
        bench.finish(result).await
    }

    async fn measure(&self, bench: &mut Bench<'_, impl Backend>) -> Result<Report, Failure> {
        let ttl = (self.ttl + self.within + BACKGROUND_TTL_MARGIN).min(TTL_MAX);
        let background_leases = bench.grant(2 * self.clients, ttl).await?;
        let ids = self.register(bench).await?;
        let (messages, deadlines) = self.watch_and_renew(bench, &ids).await?;
        let first_deadline = deadlines.iter().min().copied().unwrap_or_else(Instant::now);
        let now = Instant::now();
        // Treat the time until the first lease deadline as the warm-up. The background clients' results from that
        // period are the baseline.
        let schedule = Schedule::start(first_deadline.saturating_duration_since(now), Schedule::OPEN_ENDED);
        let counters = ProgressCounters::for_tasks(1);
        let mut tasks = JoinSet::new();
        let last_deadline = deadlines.iter().max().copied().unwrap_or(first_deadline);
        let removals = RemovalTracker::new(deadlines);
        let watch_task = removals.watch(
            messages,
            schedule.clone(),
            counters[0].clone(),
            last_deadline + self.within,
        );
        tasks.spawn(async move { TaskResult::Removals(Box::new(watch_task.await)) });
        self.spawn_background_clients(bench, &background_leases, &schedule, &mut tasks);
        let results = bench.run_tasks("expiry", &schedule, &counters, tasks).await?;
        Ok(self.report(bench, first_deadline, last_deadline, results))
    }

    /// Registers the instances, keeping their leases alive in the meantime. Returns the lease ids in instance order.
    async fn register<B: Backend>(&self, bench: &mut Bench<'_, B>) -> Result<Vec<i64>, Failure> {
        let (count, ttl) = (self.leases, self.ttl);
        let (backend, target, service) = (bench.backend(), bench.target.clone(), bench.service(0));
        let work = async move {
            let mut registrations = stream::iter(0..count)
                .map(|index| {
                    let mut connection = target.connection(index);
                    let registration =
                        connection.registration(&service, index.to_string(), None, Lease::Dedicated(ttl));
                    async move {
                        let lease_id = connection
                            .register(registration)
                            .await
                            .and_then(B::Connection::lease_id);
                        Ok::<_, Failure>((index, lease_id.map_err(|error| error.into_failure("register"))?))
                    }
                })
                .buffer_unordered(CONCURRENT_REGISTRATIONS);
            let mut ids = vec![0; count];
            let mut renewal_interval = tokio::time::interval(ttl / 4);
            loop {
                let result = tokio::select! {
                    result = registrations.next() => result,
                    _ = renewal_interval.tick() => {
                        let lease_ids: Vec<i64> = ids.iter().copied().filter(|&id| id > 0).collect();
                        renew(&backend, &lease_ids).await?;
                        continue;
                    }
                };
                match result {
                    Some(result) => {
                        let (index, id) = result?;
                        ids[index] = id;
                    }
                    None => return Ok(ids),
                }
            }
        };
        bench.run_phase(&format!("registering instances ({count})"), work).await
    }

    /// Opens a watch, then renews all leases at the same time. Returns the watch and the deadline of each lease.
    async fn watch_and_renew(
        &self,
        bench: &mut Bench<'_, impl Backend>,
        ids: &[i64],
    ) -> Result<(ResponseStream<ExpiryMessage>, Vec<Instant>), Failure> {
        let (backend, service, ttl) = (bench.backend(), bench.service(0), self.ttl);
        let mut connection = bench.target.connection(0);
        let work = async move {
            let messages = connection.watch_expiry(&service).await?;
            let renewals = try_join_all(ids.chunks(RENEWAL_IDS_MAX).map(|chunk| {
                let backend = &backend;
                async move {
                    let sent_at = Instant::now();
                    renew(backend, chunk).await.map(|()| (sent_at, chunk.len()))
                }
            }));
            let deadlines = renewals
                .await?
                .into_iter()
                .flat_map(|(sent_at, count)| vec![sent_at + ttl; count]);
            Ok((messages, deadlines.collect()))
        };
        bench.run_phase("renewing all leases", work).await
    }

    fn spawn_background_clients(
        &self,
        bench: &Bench<'_, impl Backend>,
        leases: &[i64],
        schedule: &Arc<Schedule>,
        tasks: &mut JoinSet<TaskResult>,
    ) {
        let connections: Arc<[_]> = (0..bench.target.connection_count())
            .map(|index| bench.target.connection(index))
            .collect();
        let gaps = Arc::new(GapTracker::new());
        for index in 0..self.clients {
            let state = |lease_id: i64, index: usize| ClientState {
                connections: NodeConnections::starting_at(connections.clone(), index),
                pacer: Pacer::for_task(index, self.clients, Some(self.rate), schedule.started_at()),
                lease_id,
                gaps: gaps.clone(),
            };
            let renewer = Renewer(state(leases[2 * index], index));
            let writer = Writer {
                state: state(leases[2 * index + 1], index),
                service: bench.service(1),
                client_id: index,
                calls: 0,
            };
            let (renewer_schedule, writer_schedule) = (schedule.clone(), schedule.clone());
            tasks.spawn(async move {
                let client_result = run_client(renewer, renewer_schedule, Arc::default()).await;
                TaskResult::Renewals(Box::new((client_result.warmup, client_result.measured)))
            });
            tasks.spawn(async move {
                let client_result = run_client(writer, writer_schedule, Arc::default()).await;
                TaskResult::Writes(Box::new((client_result.warmup, client_result.measured)))
            });
        }
    }

    fn report(
        &self,
        bench: &Bench<'_, impl Backend>,
        first_deadline: Instant,
        last_deadline: Instant,
        results: RunOutput<TaskResult>,
    ) -> Report {
        let (mut renewals, mut writes) = (
            (Measurements::new(), Measurements::new()),
            (Measurements::new(), Measurements::new()),
        );
        let mut removals = RemovalTracker::new(Vec::new());
        for result in results.tasks {
            match result {
                TaskResult::Removals(result) => removals = *result,
                TaskResult::Renewals(pair) => merge_measurements(&mut renewals, *pair),
                TaskResult::Writes(pair) => merge_measurements(&mut writes, *pair),
            }
        }
        let mut parameters = Map::new();
        parameters.insert("leases".into(), self.leases.into());
        parameters.insert("ttl".into(), duration_to_json(self.ttl).into());
        parameters.insert("within".into(), duration_to_json(self.within).into());
        parameters.insert("clients".into(), self.clients.into());
        parameters.insert("rate_per_second".into(), self.rate.into());
        let expiry_duration = results.run_info.duration;
        let unexpired_count = removals.unexpired_count();
        let last_delay = removals
            .last_removal_at
            .map(|last| last.saturating_duration_since(last_deadline));
        let interrupted = results.run_info.interrupted;
        let primary = OperationStats {
            name: "expire",
            measurements: removals.measurements,
            duration: removals
                .last_removal_at
                .map_or(Duration::ZERO, |last| last.saturating_duration_since(first_deadline)),
        };
        let mut report = bench.report("expiry", parameters, results.run_info, primary);
        report.secondary = [
            ("renew-before", renewals.0, self.ttl),
            ("renew-meanwhile", renewals.1, expiry_duration),
            ("write-before", writes.0, self.ttl),
            ("write-meanwhile", writes.1, expiry_duration),
        ]
        .map(|(name, measurements, duration)| OperationStats {
            name,
            measurements,
            duration,
        })
        .into();
        let last_delay_us = last_delay.map(micros);
        let line = last_delay_us.map_or_else(String::new, |us| {
            format!("the last lease expired {} after the last deadline", format_micros(us))
        });
        let counts = format!(
            "leases expired early: {}, leases not expired: {unexpired_count}, watch resets: {}",
            removals.early_count, removals.resets
        );
        report.metrics = vec![
            Metric::new("early", removals.early_count, counts),
            Metric::new("missing", unexpired_count, ""),
            Metric::new("resets", removals.resets, ""),
            Metric::new("last_gone_after_us", last_delay_us, line),
        ];
        if removals.early_count > 0 {
            report.violation = Some(format!("{} leases expired early", removals.early_count));
        } else if unexpired_count > 0 && !interrupted {
            let within = format_duration(self.within);
            report.violation = Some(format!(
                "{unexpired_count} leases did not expire within {within} of their deadline"
            ));
        }
        report
    }
}

fn merge_measurements(total: &mut (Measurements, Measurements), pair: (Measurements, Measurements)) {
    total.0.merge(pair.0);
    total.1.merge(pair.1);
}

/// Renews the leases. Returns an error if any renewal fails.
async fn renew(backend: &impl Backend, ids: &[i64]) -> Result<(), Failure> {
    for chunk in ids.chunks(RENEWAL_IDS_MAX) {
        let failures = chunk.len() - backend.renew(chunk).await?;
        if failures > 0 {
            return Err(Failure::Failed(format!(
                "{failures} leases could not be renewed during setup: increase --ttl"
            )));
        }
    }
    Ok(())
}
