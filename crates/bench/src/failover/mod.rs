//! `roster bench failover`: measures how long the cluster is unavailable after its leader is killed.

mod leader_killer;

use std::{sync::Arc, time::Duration};

use clap::Args;
use roster_api::time::duration_to_json;
use serde_json::{Map, Value, json};
use tokio::task::JoinSet;

use self::leader_killer::{LeaderKiller, RECOVERY_TIMEOUT, RoundResult};
use crate::{
    Failure, Session,
    backend::Backend,
    background_clients::{ClientState, NodeConnections, Renewer, Writer},
    measure::{
        GapTracker, Measurements, Metric, OperationStats, Pacer, ProgressCounters, Report, Schedule, format_micros,
        micros, run_client,
    },
    options::{
        CommonArgs, DELAY_OR_TIMEOUT_MAX, NodeSelection, TTL_MAX, parse_delay, parse_in_range, parse_task_count,
        usage_error,
    },
    run::{Bench, RunOutput},
    target::transport_endpoint,
};

/// The per-call timeout. A client that times out fails over to the next node.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Measures the longest time without an acknowledged write or renewal when the leader is killed
///
/// Clients write and renew continuously, and try the next node after an error. Each round waits until the cluster is
/// healthy, kills the leader, and measures the gap.
///
/// --kill-command is run by sh, with the leader's name in ROSTER_LEADER and its address in ROSTER_LEADER_ENDPOINT. With
/// more than one round, the command must also restart the node. Without --kill-command, the leader's process is killed
/// with SIGKILL and not restarted. That mode requires --server-pids, in the same order as --endpoints.
///
/// Clients share one connection to each node, so --to and --connections don't apply. They fail over if a call takes
/// longer than --timeout [default: 1s].
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster bench failover --endpoints 127.0.0.1:7400,7401,7402 --server-pids 4711,4712,4713
  roster bench failover --rounds 10 --kill-command 'systemctl kill -s KILL roster@$ROSTER_LEADER'
  roster bench failover --rounds 5 --kill-command ./kill-and-restart.sh -o json")]
pub struct FailoverBench {
    /// Number of times to kill the leader
    #[arg(long, value_name = "R", default_value_t = 1, value_parser = |text: &str| parse_in_range(text, 1, 1_000))]
    rounds: usize,
    /// Command that kills the leader
    #[arg(long, value_name = "COMMAND")]
    kill_command: Option<String>,
    /// Time to wait before and after each kill
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_delay)]
    settle: Duration,
    /// Number of clients of each kind (writers and lease renewers)
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = parse_task_count)]
    clients: usize,
    /// Requests per second of each kind (writes and renewals), across all clients
    #[arg(long, value_name = "N", default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rate: u32,
    #[command(flatten)]
    common: CommonArgs,
}

enum TaskResult {
    Rounds(Vec<RoundResult>, Option<Failure>),
    Writes(Box<Measurements>),
    Renewals(Box<Measurements>),
}

fn call_timeout(requested: Option<Duration>) -> Duration {
    requested.unwrap_or(CALL_TIMEOUT).min(DELAY_OR_TIMEOUT_MAX)
}

impl FailoverBench {
    pub(super) async fn run(self, session: Session<'_, impl Backend>) -> Result<(), Failure> {
        self.validate(session.backend.endpoints().len())?;
        let connections = self.common.connections_for(2 * self.clients);
        let mut bench = Bench::connect(session, &self.common, connections).await?;
        let result = self.measure(&mut bench).await;
        bench.finish(result).await
    }

    fn validate(&self, endpoints: usize) -> Result<(), Failure> {
        if self.common.to != NodeSelection::All {
            return usage_error("--to", "not supported: clients must be able to fail over to any node");
        }
        if self.common.connections.is_some() {
            return usage_error("--connections", "not supported: clients share one connection per node");
        }
        let pid_count = self.common.server_pids.len();
        if self.kill_command.is_some() {
            return Ok(());
        }
        if pid_count == 0 {
            return usage_error("--kill-command", "required unless --server-pids is given");
        }
        if pid_count != endpoints {
            let message =
                format!("got {pid_count} PIDs for {endpoints} endpoints: expected one per endpoint, in order");
            return usage_error("--server-pids", message);
        }
        let minority = endpoints.saturating_sub(1) / 2;
        if self.rounds > minority {
            let message = format!("must not exceed {minority} with {endpoints} nodes: killed nodes aren't restarted");
            return usage_error("--rounds", message);
        }
        Ok(())
    }

    /// Returns an upper bound on the run's duration, for use as the TTL of the clients' leases.
    fn max_duration(&self) -> Duration {
        let round = (self.settle + RECOVERY_TIMEOUT) * 2;
        let rounds = u32::try_from(self.rounds).unwrap_or(u32::MAX);
        round.saturating_mul(rounds.saturating_add(1)).min(TTL_MAX)
    }

    async fn measure(&self, bench: &mut Bench<'_, impl Backend>) -> Result<Report, Failure> {
        let leases = bench.grant(2 * self.clients, self.max_duration()).await?;
        let backend = bench.backend();
        let timeout = call_timeout(bench.session.timeout);
        let mut connections = Vec::new();
        for endpoint in backend.endpoints() {
            let transport =
                transport_endpoint(endpoint).map_err(|error| Failure::Usage(format!("--endpoints: {error}")))?;
            let channel = backend.connector(endpoint).channel(&transport);
            connections.push(backend.connection(channel, timeout).await?);
        }
        let connections: Arc<[_]> = connections.into();
        let (write_gaps, renewal_gaps) = (Arc::new(GapTracker::new()), Arc::new(GapTracker::new()));
        let schedule = Schedule::open_ended();
        let counters = ProgressCounters::for_tasks(2 * self.clients);
        let mut tasks = JoinSet::new();
        for client_id in 0..self.clients {
            let state = |lease_id: i64, gaps: &Arc<GapTracker>| ClientState {
                connections: NodeConnections::starting_at(connections.clone(), client_id),
                pacer: Pacer::for_task(client_id, self.clients, Some(self.rate), schedule.started_at()),
                lease_id,
                gaps: gaps.clone(),
            };
            let renewer = Renewer(state(leases[2 * client_id], &renewal_gaps));
            let writer = Writer {
                state: state(leases[2 * client_id + 1], &write_gaps),
                service: bench.service(0),
                client_id,
                calls: 0,
            };
            let (renewer_schedule, writer_schedule) = (schedule.clone(), schedule.clone());
            let (renewer_counters, writer_counters) =
                (counters[2 * client_id].clone(), counters[2 * client_id + 1].clone());
            tasks.spawn(async move {
                TaskResult::Renewals(Box::new(
                    run_client(renewer, renewer_schedule, renewer_counters).await.measured,
                ))
            });
            tasks.spawn(async move {
                TaskResult::Writes(Box::new(
                    run_client(writer, writer_schedule, writer_counters).await.measured,
                ))
            });
        }
        let killer = LeaderKiller {
            rounds: self.rounds,
            settle_time: self.settle,
            command: self.kill_command.clone(),
            pids: self.common.server_pids.clone(),
            backend,
            schedule: schedule.clone(),
            write_gaps,
            renewal_gaps,
        };
        tasks.spawn(async move {
            let (rounds, failure) = killer.run().await;
            TaskResult::Rounds(rounds, failure)
        });
        let results = bench.run_tasks("failover", &schedule, &counters, tasks).await?;
        self.report(bench, results)
    }

    fn report(&self, bench: &Bench<'_, impl Backend>, results: RunOutput<TaskResult>) -> Result<Report, Failure> {
        let (mut writes, mut renewals) = (Measurements::new(), Measurements::new());
        let (mut rounds, mut failure) = (Vec::new(), None);
        for result in results.tasks {
            match result {
                TaskResult::Writes(measurements) => writes.merge(*measurements),
                TaskResult::Renewals(measurements) => renewals.merge(*measurements),
                TaskResult::Rounds(completed_rounds, error) => (rounds, failure) = (completed_rounds, error),
            }
        }
        if rounds.is_empty()
            && let Some(failure) = failure
        {
            return Err(failure);
        }
        let mut parameters = Map::new();
        parameters.insert("rounds".into(), self.rounds.into());
        parameters.insert("kill_command".into(), self.kill_command.clone().into());
        parameters.insert("settle".into(), duration_to_json(self.settle).into());
        parameters.insert("clients".into(), self.clients.into());
        parameters.insert("rate_per_second".into(), self.rate.into());
        let duration = results.run_info.duration;
        let stats = |name, measurements| OperationStats {
            name,
            measurements,
            duration,
        };
        let mut report = bench.report("failover", parameters, results.run_info, stats("write", writes));
        report.secondary.push(stats("renew", renewals));
        report.metrics = downtime_metrics(&rounds);
        report.violation = failure.map(|failure| failure.to_string());
        Ok(report)
    }
}

/// Reports the downtime in each round, and the median and maximum across rounds.
fn downtime_metrics(rounds: &[RoundResult]) -> Vec<Metric> {
    let details = rounds.iter().map(|round| {
        json!({
            "leader": round.leader,
            "write_gap_us": micros(round.write_gap),
            "renewal_gap_us": micros(round.renewal_gap),
        })
    });
    let mut metrics = vec![Metric::new("rounds", details.collect::<Vec<Value>>(), "")];
    let mut add_summary = |operation, median_field, longest_field, gap: fn(&RoundResult) -> Duration| {
        let mut gaps: Vec<u64> = rounds.iter().map(|round| micros(gap(round))).collect();
        gaps.sort_unstable();
        let (median, longest) = (gaps.get(gaps.len() / 2).copied(), gaps.last().copied());
        let line = match (median, longest) {
            (Some(median), Some(longest)) => format!(
                "{operation} downtime per failover: median {}, max {} ({} rounds)",
                format_micros(median),
                format_micros(longest),
                gaps.len()
            ),
            _ => String::new(),
        };
        metrics.push(Metric::new(median_field, median, line));
        metrics.push(Metric::new(longest_field, longest, ""));
    };
    add_summary("write", "write_gap_median_us", "write_gap_max_us", |round| {
        round.write_gap
    });
    add_summary("renewal", "renewal_gap_median_us", "renewal_gap_max_us", |round| {
        round.renewal_gap
    });
    metrics
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args_with(rounds: usize, kill_command: Option<&str>, server_pids: &[u32]) -> FailoverBench {
        FailoverBench {
            rounds,
            kill_command: kill_command.map(str::to_owned),
            settle: Duration::from_secs(1),
            clients: 1,
            rate: 10,
            common: CommonArgs {
                server_pids: server_pids.to_vec(),
                ..CommonArgs::default()
            },
        }
    }

    #[test]
    fn node_selection_and_connection_count_are_rejected() {
        for (to, connections, option) in [
            (NodeSelection::Leader, None, "--to"),
            (NodeSelection::Follower, None, "--to"),
            (NodeSelection::All, Some(3), "--connections"),
        ] {
            let mut args = args_with(1, Some("true"), &[]);
            (args.common.to, args.common.connections) = (to, connections);
            assert!(matches!(args.validate(3), Err(Failure::Usage(message)) if message.starts_with(option)));
        }
    }

    #[test]
    fn timeout_option_overrides_the_default() {
        let requested = Duration::from_millis(200);
        assert_eq!(call_timeout(None), CALL_TIMEOUT);
        assert_eq!(call_timeout(Some(requested)), requested);
        assert_eq!(call_timeout(Some(Duration::MAX)), DELAY_OR_TIMEOUT_MAX);
    }

    #[test]
    fn invalid_kill_options_are_rejected() {
        assert!(args_with(10, Some("true"), &[]).validate(3).is_ok());
        assert!(args_with(1, None, &[1, 2, 3]).validate(3).is_ok());
        for (args, endpoints, option) in [
            (args_with(1, None, &[]), 3, "--kill-command"),
            (args_with(1, None, &[1, 2]), 3, "--server-pids"),
            (args_with(2, None, &[1, 2, 3]), 3, "--rounds"),
            (args_with(1, None, &[1]), 1, "--rounds"),
        ] {
            let failure = args.validate(endpoints).unwrap_err();
            assert!(matches!(failure, Failure::Usage(_)));
            assert!(failure.to_string().starts_with(option), "{}", failure.to_string());
        }
    }

    #[test]
    fn report_has_median_and_longest_gap() {
        let round = |ms| RoundResult {
            leader: "n1".into(),
            write_gap: Duration::from_millis(ms),
            renewal_gap: Duration::from_millis(2 * ms),
        };
        let metrics = downtime_metrics(&[round(500), round(700), round(600)]);
        let value = |field: &str| {
            metrics
                .iter()
                .find(|metric| metric.json_key == field)
                .map(|metric| metric.value.clone())
        };
        assert_eq!(value("write_gap_median_us"), Some(600_000.into()));
        assert_eq!(value("renewal_gap_max_us"), Some(1_400_000.into()));
        assert_eq!(
            value("rounds").and_then(|rounds| rounds.as_array().map(Vec::len)),
            Some(3)
        );
        assert!(metrics.iter().any(|metric| {
            metric
                .line
                .contains("per failover: median 600 ms, max 700 ms (3 rounds)")
        }));
    }

    #[test]
    fn downtime_metrics_are_null_without_rounds() {
        assert!(
            downtime_metrics(&[])
                .iter()
                .skip(1)
                .all(|metric| metric.value.is_null() && metric.line.is_empty())
        );
    }
}
