//! A fleet starts: thousands of clients connect at once. Each registers an instance, and lists and watches five services
//! until it has seen all their instances.

mod consul;
mod etcd;
mod libraries;
mod member;
mod roster;

use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use clap::{Args, ValueEnum};
use futures_util::future::{BoxFuture, try_join_all};
use roster_api::transport::Connector;
use roster_bench::measure::{CallError, Measurements, Processes};
use roster_client::{Endpoint, Endpoints};
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

pub(crate) use self::libraries::LibrariesArgs;
use self::member::{CLIENTS_MIN, INSTANCES_PER_SERVICE, Member};
use crate::{
    compare::process,
    error::{Error, ResultExt as _},
    grpc::{self, TokenHeader},
    report,
};

/// The TTL of the leases. No client needs to renew its lease during a run.
const TTL: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_millis(100);
const RUN_TIMEOUT: Duration = Duration::from_secs(300);

/// Reads a client's watches until its connection breaks.
type Watches = BoxFuture<'static, ()>;

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Protocol {
    Roster,
    Etcd,
    Consul,
}

/// Starts a fleet of clients, and measures the time until all their views are complete
#[derive(Args, Debug)]
pub(crate) struct FleetArgs {
    /// Number of clients, ten for each service
    #[arg(long)]
    clients: usize,
    /// List and watch each service separately, instead of with as few calls as the API allows
    #[arg(long)]
    separate_calls: bool,
    /// API that the clients use
    #[arg(long, value_enum)]
    protocol: Protocol,
    /// Client addresses of the nodes
    #[arg(long)]
    endpoints: Endpoints,
    /// Process ids of the servers, in the order of the endpoints
    #[arg(long, value_delimiter = ',')]
    server_pids: Vec<u32>,
    /// Start all clients on the node with this index. Then kill it, and measure how they move to the others
    #[arg(long, value_name = "INDEX")]
    kill: Option<usize>,
    #[command(flatten)]
    credentials: Credentials,
}

#[derive(Args, Debug)]
struct Credentials {
    /// Certificate of the CA, for https:// endpoints
    #[arg(long)]
    ca: Option<PathBuf>,
    /// Token of all clients
    #[arg(long)]
    token: Option<String>,
}

impl Credentials {
    fn connector(&self) -> Result<Connector, Error> {
        Ok(match &self.ca {
            Some(path) => Connector::with_ca(&std::fs::read(path).context(path.display())?)?,
            None => Connector::default(),
        })
    }
}

/// The settings that all clients share.
struct Fleet {
    protocol: Protocol,
    connector: Connector,
    token: Option<TokenHeader>,
}

/// A client whose views are complete.
struct Joined {
    member: Member,
    watches: Watches,
    errors: Vec<CallError>,
    completed_at: Instant,
}

impl FleetArgs {
    pub(crate) async fn run(self) -> Result<(), Error> {
        check_size(self.clients)?;
        let fleet = Arc::new(self.fleet()?);
        let (mut endpoints, mut pids) = (self.endpoints.as_slice().to_vec(), self.server_pids);
        let members = (0..self.clients).map(|number| Member::new(number, self.clients, self.separate_calls));
        let mut clients = Vec::from_iter(members.map(|member| (member, None)));
        let mut victim = None;
        if let Some(index) = self.kill {
            if index >= endpoints.len().min(pids.len()) {
                return Err(Error(
                    "--kill: expected the index of an endpoint and a process id".into(),
                ));
            }
            victim = Some(pids.remove(index));
            let joined = join_all(&fleet, &[endpoints.remove(index)], clients).await?;
            let next = |client: Joined| (client.member.with_next_version(), Some(client.watches));
            clients = joined.into_iter().map(next).collect();
        }
        let processes = Processes::new(&pids)?;
        let (usage, started_at) = (processes.usage(), Instant::now());
        if let Some(pid) = victim {
            process::signal(pid, Signal::KILL)?;
        }
        let mut joined = join_all(&fleet, &endpoints, clients).await?;
        let usage = processes.usage_since(Some(usage));
        let (mut measurements, mut duration) = (Measurements::new(), Duration::ZERO);
        for client in &mut joined {
            duration = duration.max(client.completed_at - started_at);
            measurements.record(1, client.completed_at - started_at);
            client.errors.drain(..).for_each(|it| measurements.record_error(it));
        }
        report::print("fleet", measurements, duration, usage);
        Ok(())
    }

    fn fleet(&self) -> Result<Fleet, Error> {
        let token = match (&self.credentials.token, self.protocol) {
            (None, _) => None,
            (Some(token), Protocol::Roster) => Some(("authorization", format!("Bearer {token}").parse()?)),
            (Some(token), Protocol::Etcd) => Some(("token", token.parse()?)),
            (Some(_), Protocol::Consul) => return Err(Error("--token: not supported for Consul's API".into())),
        };
        Ok(Fleet {
            protocol: self.protocol,
            connector: self.credentials.connector()?,
            token,
        })
    }
}

fn check_size(clients: usize) -> Result<(), Error> {
    if clients < CLIENTS_MIN || !clients.is_multiple_of(INSTANCES_PER_SERVICE) {
        let expected = format!("a multiple of {INSTANCES_PER_SERVICE} from {CLIENTS_MIN}");
        return Err(Error(format!("--clients: expected {expected}")));
    }
    Ok(())
}

/// Spreads the clients over `endpoints`, and waits until all their views are complete. A client that still has watches
/// starts once they break.
async fn join_all(
    fleet: &Arc<Fleet>,
    endpoints: &[Endpoint],
    clients: Vec<(Member, Option<Watches>)>,
) -> Result<Vec<Joined>, Error> {
    let clients = clients.into_iter().zip(endpoints.iter().cloned().cycle());
    let tasks = clients.map(|((member, watches), endpoint)| {
        let fleet = Arc::clone(fleet);
        tokio::spawn(async move {
            if let Some(watches) = watches {
                watches.await;
            }
            fleet.join(&endpoint, member).await
        })
    });
    let joined = timeout(RUN_TIMEOUT, try_join_all(tasks)).await;
    Ok(joined.context("some views are still incomplete")??)
}

impl Fleet {
    /// Connects again after each error, until the member's views are complete.
    async fn join(&self, endpoint: &Endpoint, mut member: Member) -> Joined {
        let mut errors = Vec::new();
        loop {
            match self.try_join(endpoint, &mut member).await {
                Ok(watches) => {
                    return Joined {
                        member,
                        watches,
                        errors,
                        completed_at: Instant::now(),
                    };
                }
                Err(error) => errors.push(error),
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn try_join(&self, endpoint: &Endpoint, member: &mut Member) -> Result<Watches, CallError> {
        let connect = || grpc::Connection::open(endpoint, &self.connector, self.token.clone());
        match self.protocol {
            Protocol::Roster => roster::join(connect().await?, member).await,
            Protocol::Etcd => etcd::join(connect().await?, member).await,
            Protocol::Consul => consul::join(&endpoint.to_string(), member).await,
        }
    }
}
