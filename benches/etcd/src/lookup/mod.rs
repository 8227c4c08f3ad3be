//! Looks up one service of 20 instances over HTTP or DNS. The same clients call Consul's servers and Roster's agents.

mod blocking;
mod dns;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use clap::{Args, ValueEnum};
use futures_util::future::try_join_all;
use roster_bench::measure::{
    CallError, ClosedLoopClient, Measurements, Processes, ProgressCounters, Schedule, run_client,
};
use serde_json::json;
use tokio::time::{sleep, sleep_until};

use crate::{
    error::{Error, ResultExt as _},
    http::Connection,
    report,
};

const SERVICE: &str = "web";
const INSTANCES: usize = 20;
const VERSION: &str = "1.2.3";
const WARMUP: Duration = Duration::from_secs(1);
const SETUP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Lookup {
    /// A linearizable list over Roster's HTTP API
    List,
    /// Consul's health query
    Health,
    /// Consul's health query, which blocks until the service changes
    Blocking,
    /// A query for A records over UDP
    Dns,
}

/// Measures lookups of a service over HTTP or DNS
#[derive(Args, Debug)]
pub(crate) struct LookupArgs {
    lookup: Lookup,
    /// Number of clients, each with its own socket and one request in flight
    #[arg(long)]
    clients: usize,
    /// HTTP addresses of the servers
    #[arg(long, required = true, value_delimiter = ',')]
    endpoints: Vec<String>,
    /// DNS addresses of the servers
    #[arg(long, value_delimiter = ',', required_if_eq("lookup", "dns"))]
    dns: Vec<String>,
    /// Process ids of the servers
    #[arg(long, value_delimiter = ',')]
    server_pids: Vec<u32>,
    /// Duration of the measurement, in seconds
    #[arg(long, default_value_t = 10)]
    seconds: u64,
}

impl LookupArgs {
    pub(crate) async fn run(self) -> Result<(), Error> {
        let processes = Processes::new(&self.server_pids)?;
        self.populate().await.map_err(|error| Error(error.message))?;
        let schedule = Schedule::start(WARMUP, Duration::from_secs(self.seconds));
        let usage = async {
            sleep_until(schedule.measurement_start().into()).await;
            processes.usage()
        };
        let (usage, measurements) = tokio::join!(usage, self.measure(&schedule));
        let measurements = measurements.map_err(|error| error.message).context("cannot look up")?;
        let usage = processes.usage_since(Some(usage));
        report::print("lookup", measurements, schedule.measured_duration(), usage);
        Ok(())
    }

    async fn measure(&self, schedule: &Arc<Schedule>) -> Result<Measurements, CallError> {
        let addresses = if self.lookup == Lookup::Dns {
            &self.dns
        } else {
            &self.endpoints
        };
        let addresses = addresses.iter().cycle().take(self.clients);
        match self.lookup {
            Lookup::List | Lookup::Health => {
                let clients = addresses.map(|address| HttpClient::connect(address, self.lookup));
                run_clients(try_join_all(clients).await?, schedule).await
            }
            Lookup::Dns => {
                let clients = addresses.map(|address| dns::Client::connect(address));
                run_clients(try_join_all(clients).await?, schedule).await
            }
            Lookup::Blocking => {
                let connections = try_join_all(addresses.map(|address| Connection::open(address))).await?;
                blocking::measure(Connection::open(&self.endpoints[0]).await?, connections, schedule).await
            }
        }
    }

    /// Registers the instances, and waits until every server has them.
    async fn populate(&self) -> Result<(), CallError> {
        for (number, address) in (0..INSTANCES).zip(self.endpoints.iter().cycle()) {
            let mut connection = Connection::open(address).await?;
            if self.lookup == Lookup::List {
                let ports = json!([{ "name": "http", "number": 8080 }]);
                let instance = json!({ "address": "10.1.2.3", "ports": ports, "zone": "z1", "version": VERSION });
                let path = format!("/v1/services/{SERVICE}/{number}?ttl=1h");
                connection.put(&path, &instance).await?;
            } else {
                connection.register_in_consul(SERVICE, number, VERSION).await?;
            }
        }
        let deadline = Instant::now() + SETUP_TIMEOUT;
        for address in &self.endpoints {
            let mut client = HttpClient::connect(address, self.lookup).await?;
            while let Err(error) = client.call().await {
                if Instant::now() > deadline {
                    return Err(error);
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}

async fn run_clients(clients: Vec<impl ClosedLoopClient>, schedule: &Arc<Schedule>) -> Result<Measurements, CallError> {
    let spawn = |client| tokio::spawn(run_client(client, schedule.clone(), ProgressCounters::default().into()));
    let results = try_join_all(clients.into_iter().map(spawn)).await;
    let results = results.map_err(|error| CallError::new("FAILED", error.to_string()))?;
    Ok(Measurements::merged(results.into_iter().map(|result| result.measured)))
}

/// Fails unless a response had all instances.
fn check_count(count: usize) -> Result<u64, CallError> {
    if count == INSTANCES {
        return Ok(1);
    }
    let message = format!("got {count} instances, expected {INSTANCES}");
    Err(CallError::new("INCOMPLETE", message))
}

struct HttpClient {
    connection: Connection,
    path: String,
}

impl HttpClient {
    async fn connect(address: &str, lookup: Lookup) -> Result<Self, CallError> {
        let path = match lookup {
            Lookup::List => format!("/v1/services/{SERVICE}"),
            Lookup::Health | Lookup::Blocking | Lookup::Dns => format!("/v1/health/service/{SERVICE}?passing&stale"),
        };
        let connection = Connection::open(address).await?;
        Ok(Self { connection, path })
    }
}

impl ClosedLoopClient for HttpClient {
    async fn call(&mut self) -> Result<u64, CallError> {
        check_count(self.connection.get(&self.path).await?.count_version(VERSION))
    }
}
