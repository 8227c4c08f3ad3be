//! Runs an agent and another datacenter's mirror beside a cluster, and checks that their copies recover from its
//! faults (C1).
//!
//! Both reach the nodes by name, through the proxies of the first client. They therefore share the faults of that
//! client's links, and those of the resolver.

use std::{
    collections::BTreeSet,
    fs, io,
    net::SocketAddr,
    process::{Child, Command},
    time::Duration,
};

use rustix::process::Signal;
use serde_json::Value;
use tokio::time::Instant;

use super::{cluster::http_get, names::host_name, test_run::TestRun};
use crate::{
    harness::{
        loopback::free_address,
        processes::{open_log, spawn},
    },
    simulate::child,
    traffic,
};

/// The time in which a copy must agree with the cluster after the last fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
const READ_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A process with a copy of the registry. Dropping it kills the process.
pub(super) struct Replica {
    kind: Kind,
    address: SocketAddr,
    process: Child,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Agent,
    Mirror,
}

impl Drop for Replica {
    fn drop(&mut self) {
        let _killed = self.process.kill();
        let _reaped = self.process.wait();
    }
}

/// Starts an agent and a mirror, and waits until both have read the cluster.
pub(super) async fn start(test: &mut TestRun) -> io::Result<[Replica; 2]> {
    let endpoint = |node: usize| {
        let proxy = test.cluster.client_proxy(node, 0);
        format!("{}:{}", host_name(proxy.ip()), proxy.port())
    };
    let endpoints: Vec<String> = (0..test.cluster.servers.len()).map(endpoint).collect();
    let config = test.dir.join("mirror.toml");
    let remote = format!("datacenter = \"other\"\n[[remote]]\nname = \"main\"\nendpoints = {endpoints:?}\n");
    fs::write(&config, remote)?;
    let agent_dir = test.dir.join("agent-data");
    let agent = start_replica(test, Kind::Agent, |command, address| {
        command.args(["agent", "--name=agent", "--address=127.0.0.1", "--only-endpoints"]);
        command.args([
            format!("--consul={address}"),
            format!("--data-dir={}", agent_dir.display()),
            format!("--endpoints={}", endpoints.join(",")),
        ]);
    })?;
    let mirror = start_replica(test, Kind::Mirror, |command, address| {
        command
            .args(["server", "--name=mirror", "--insecure", "--config"])
            .arg(&config);
        command.args([
            format!("--client-addr={address}"),
            format!("--peer-addr={}", free_address()),
        ]);
    })?;
    let mut replicas = [agent, mirror];
    check(test, &mut replicas).await;
    Ok(replicas)
}

fn start_replica(test: &TestRun, kind: Kind, arguments: impl FnOnce(&mut Command, SocketAddr)) -> io::Result<Replica> {
    let (address, dir) = (free_address(), test.dir.join(format!("{kind:?}").to_lowercase()));
    let mut command = child::command(&test.cluster.launch_options.binary, Signal::KILL);
    command
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap_or_default());
    command.env("LD_PRELOAD", &test.cluster.resolver.library);
    test.cluster.resolver.configure(&mut command);
    arguments(&mut command, address);
    command.arg("--data-dir").arg(&dir);
    let process = spawn(command, open_log(&dir.with_extension("log"))?.into())?;
    Ok(Replica { kind, address, process })
}

/// Checks that each copy runs, and comes to agree with the cluster on every service. No fault may be active.
pub(super) async fn check(test: &mut TestRun, replicas: &mut [Replica]) {
    for replica in replicas {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        for service in (0..test.options.services).map(traffic::service_name) {
            while let Err(problem) = replica.compare(test, &service).await {
                if Instant::now() > deadline {
                    let (kind, status) = (replica.kind, replica.process.try_wait());
                    let description = format!("{kind:?} (exit: {status:?}) is wrong about {service}: {problem}");
                    return test.results.add_violation("C1", description);
                }
                test.wait(POLL_INTERVAL).await;
            }
        }
    }
}

impl Replica {
    /// Reads this copy between two linearizable lists. It must have what both have, and nothing that both lack. A
    /// correct copy can still fail that if it lags or an instance comes and goes, but not every time.
    async fn compare(&self, test: &TestRun, service: &str) -> Result<(), String> {
        let leader = test.cluster.leader().await.ok_or("there is no leader")?;
        let (node, path) = (
            test.cluster.servers[leader].addresses.client,
            format!("/v1/services/{service}"),
        );
        let before = list(node, &path).await?;
        let copy = match self.kind {
            Kind::Mirror => list(self.address, &format!("{path}?dc=main&stale&max-age=5s")).await?,
            Kind::Agent => {
                let rows = get(self.address, &format!("/v1/catalog/service/{service}?consistent")).await?;
                ids(&rows, "/ServiceID")
            }
        };
        let after = list(node, &path).await?;
        let is_right = (&before & &after).is_subset(&copy) && copy.is_subset(&(&before | &after));
        is_right
            .then_some(())
            .ok_or_else(|| format!("it has {copy:?} between {before:?} and {after:?}"))
    }
}

async fn list(address: SocketAddr, path: &str) -> Result<BTreeSet<String>, String> {
    Ok(ids(&get(address, path).await?["instances"], "/key/id"))
}

async fn get(address: SocketAddr, path: &str) -> Result<Value, String> {
    let response = http_get(address, path, READ_TIMEOUT).await;
    let response = response.ok_or_else(|| format!("no response to {path}"))?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    match serde_json::from_str(body) {
        Ok(value) if head.split(' ').nth(1) == Some("200") => Ok(value),
        _ => Err(format!("{path} returned {response}")),
    }
}

fn ids(rows: &Value, pointer: &str) -> BTreeSet<String> {
    let rows = rows.as_array().into_iter().flatten();
    rows.filter_map(|row| Some(row.pointer(pointer)?.as_str()?.to_owned()))
        .collect()
}
