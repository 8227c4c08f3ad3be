//! Runs ZooKeeper's workloads. The same client calls ZooKeeper's servers and Roster's agents.

use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use futures_util::future::try_join_all;
use roster_bench::measure::{Measurements, Processes};
use zookeeper_client::{Acls, Client, CreateMode, Error as ZookeeperError};

use crate::{error::Error, report};

const PIPELINED_CREATES: usize = 2_000;
const REGISTERING_SESSIONS: usize = 200;
const QUEUE_SESSIONS: usize = 4;
const QUEUE_ITEMS_PER_SESSION: usize = 100;
const MEASURED_ROUNDS: usize = 10;
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);
const DATA: &[u8] = b"{}";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Workload {
    /// One session sends many creates before it reads their responses
    Pipeline,
    /// Many sessions each start, create an ephemeral node in Roster's default mount, and close
    Register,
    /// A few sessions each add a sequential node, and take the oldest one
    Queue,
}

/// Measures writes over ZooKeeper's protocol
#[derive(Args, Debug)]
pub(crate) struct ZookeeperArgs {
    workload: Workload,
    /// Addresses of the servers, over which the sessions are spread
    #[arg(long, required = true, value_delimiter = ',')]
    endpoints: Vec<String>,
    /// Connect all sessions to the first server
    #[arg(long)]
    one_server: bool,
    /// Process ids of the servers
    #[arg(long, value_delimiter = ',')]
    server_pids: Vec<u32>,
    /// Time for which the workload runs before it is measured, so that a JVM compiles it
    #[arg(long)]
    warmup_seconds: u64,
}

impl ZookeeperArgs {
    pub(crate) async fn run(self) -> Result<(), Error> {
        let processes = Processes::new(&self.server_pids)?;
        let sessions = try_join_all((0..QUEUE_SESSIONS).map(|index| self.connect(index))).await?;
        let first = &sessions[0];
        let root = if self.workload == Workload::Register {
            "/services"
        } else {
            "/bench"
        };
        let parents = Vec::from_iter((0..=MEASURED_ROUNDS).map(|round| format!("{root}/round-{round}")));
        for parent in &parents {
            first
                .mkdir(parent, &CreateMode::Persistent.with_acls(Acls::anyone_all()))
                .await?;
        }
        let warm_at = Instant::now() + Duration::from_secs(self.warmup_seconds);
        while Instant::now() < warm_at {
            self.run_round(&sessions, &parents[0]).await?;
            let children = self.check_children(first, &parents[0]).await?;
            try_join_all(children.iter().map(|path| first.delete(path, None))).await?;
        }

        let (usage, start, mut measurements) = (processes.usage(), Instant::now(), Measurements::new());
        for parent in &parents[1..] {
            let round_start = Instant::now();
            let operations = self.run_round(&sessions, parent).await?;
            measurements.record(operations as u64, round_start.elapsed());
        }
        let (duration, usage) = (start.elapsed(), processes.usage_since(Some(usage)));
        for parent in &parents[1..] {
            self.check_children(first, parent).await?;
        }
        report::print("zookeeper", measurements, duration, usage);
        Ok(())
    }

    async fn connect(&self, index: usize) -> Result<Client, ZookeeperError> {
        let server = if self.one_server {
            0
        } else {
            index % self.endpoints.len()
        };
        Client::connector()
            .with_session_timeout(SESSION_TIMEOUT)
            .connect(&self.endpoints[server])
            .await
    }

    /// Returns the number of nodes, sessions or items.
    async fn run_round(&self, sessions: &[Client], parent: &str) -> Result<usize, ZookeeperError> {
        match self.workload {
            Workload::Pipeline => {
                let path = |number| format!("{parent}/{number}");
                let creates = (0..PIPELINED_CREATES).map(|it| create(&sessions[0], path(it), CreateMode::Persistent));
                Ok(try_join_all(creates).await?.len())
            }
            Workload::Register => {
                let register = async |index| {
                    let session = self.connect(index).await?;
                    create(&session, format!("{parent}/10.0.0.{index}:80"), CreateMode::Ephemeral).await?;
                    Ok::<_, ZookeeperError>(session)
                };
                let sessions = try_join_all((0..REGISTERING_SESSIONS).map(register)).await?;
                // Dropping a client closes its session.
                for mut watcher in Vec::from_iter(sessions.into_iter().map(|session| session.state_watcher())) {
                    while !watcher.state().is_terminated() {
                        watcher.changed().await;
                    }
                }
                Ok(REGISTERING_SESSIONS)
            }
            Workload::Queue => {
                try_join_all(sessions.iter().map(|session| add_and_take(session, parent))).await?;
                Ok(QUEUE_SESSIONS * QUEUE_ITEMS_PER_SESSION)
            }
        }
    }

    /// Returns the paths that a round has left behind. Fails if their number is wrong.
    async fn check_children(&self, session: &Client, parent: &str) -> Result<Vec<String>, Error> {
        session.sync(parent).await?;
        let names = session.list_children(parent).await?;
        let expected = if self.workload == Workload::Pipeline {
            PIPELINED_CREATES
        } else {
            0
        };
        if names.len() != expected {
            return Err(Error(format!(
                "{parent} has {} children, expected {expected}",
                names.len()
            )));
        }
        Ok(names.iter().map(|name| format!("{parent}/{name}")).collect())
    }
}

async fn create(session: &Client, path: String, mode: CreateMode) -> Result<(), ZookeeperError> {
    session
        .create(&path, DATA, &mode.with_acls(Acls::anyone_all()))
        .await
        .map(drop)
}

async fn add_and_take(session: &Client, parent: &str) -> Result<(), ZookeeperError> {
    for _ in 0..QUEUE_ITEMS_PER_SESSION {
        create(session, format!("{parent}/item-"), CreateMode::PersistentSequential).await?;
        loop {
            let oldest = session
                .list_children(parent)
                .await?
                .into_iter()
                .min()
                .ok_or(ZookeeperError::NoNode)?;
            match session.delete(&format!("{parent}/{oldest}"), None).await {
                Err(ZookeeperError::NoNode) => {}
                result => break result?,
            }
        }
    }
    Ok(())
}
