//! Runs one workload against an etcd cluster.
//!
//! The workloads use etcd the way a typical service registry does. Registering an instance grants a lease and puts a
//! key with that lease. Listing and watching a service operate on a key prefix. Calls go through the `etcd-client`
//! crate. Renewals are the exception, because that crate can't renew multiple leases on one stream.
//!
//! With `--keys`, the workloads use plain keys without leases instead. Roster also serves etcd's API, so the same code
//! can benchmark both systems.

mod backend;
mod connection;
mod error;
mod keepalive;
pub(crate) mod keys;
pub(crate) mod messages;
mod plain_keys;
mod watch;

use std::time::Duration;

use clap::Args;
use futures_util::{StreamExt as _, stream};
use roster_bench::{Console, Session, Workload, measure::Report};
use roster_client::Endpoints;
use tokio::signal::unix::{SignalKind, signal};

use self::plain_keys::{KeyWrite, PlainKeyWriter};
use crate::error::Error;

/// Runs a workload against an etcd cluster, and prints the same JSON object as `roster bench -o json`
#[derive(Args, Debug)]
pub(crate) struct EtcdArgs {
    #[command(subcommand)]
    workload: Workload,
    /// Client addresses of the nodes
    #[arg(long, global = true)]
    endpoints: Option<Endpoints>,
    /// Use this operation to write keys without a lease, and read single keys instead of prefixes
    #[arg(long, global = true, value_enum, value_name = "WRITE")]
    keys: Option<KeyWrite>,
    /// Timeout of each call
    #[arg(long, global = true, value_name = "DURATION", value_parser = roster_api::time::parse_duration)]
    timeout: Option<Duration>,
}

impl EtcdArgs {
    pub(crate) async fn run(self) -> Result<(), Error> {
        let endpoints = self
            .endpoints
            .ok_or("--endpoints: expected the client addresses of the nodes")?;
        let mut interrupts = stream::SelectAll::new();
        for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()] {
            let mut signal = signal(kind)?;
            interrupts.push(stream::poll_fn(move |context| signal.poll_recv(context)));
        }
        let session = Session {
            backend: backend::Etcd::new(endpoints, self.keys.map(PlainKeyWriter::new)).await?,
            timeout: self.timeout,
            console: &mut JsonConsole,
            interrupts: interrupts.boxed(),
        };
        Ok(self.workload.run(session).await?)
    }
}

struct JsonConsole;

impl Console for JsonConsole {
    fn warn(&mut self, text: &str) {
        eprintln!("{text}");
    }

    fn progress(&mut self, text: &str, force: bool) {
        if force {
            self.warn(text);
        }
    }

    fn report(&mut self, report: &Report) {
        println!("{}", report.to_json());
    }
}
