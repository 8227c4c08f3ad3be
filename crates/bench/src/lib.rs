//! The workloads of `roster bench`, which measure the performance of a running cluster.
//!
//! Each [`Workload`] is written against the traits in [`backend`]. This crate implements them for [`Roster`], and
//! `benches/etcd` implements them for etcd.
//!
//! All clients run in this process. They call the API through its generated stubs, without the client library's
//! retries, so every response and error is counted. Operations during the warm-up aren't measured. Each task or
//! group of tasks keeps its own statistics, and the results are merged at the end.
//!
//! Each run uses unique service names. At the end, the run revokes its leases, which removes its instances. Only
//! `register` and `memory --keep` leave their instances to expire.
//!
//! The `run` module handles setup, task supervision and cleanup. The `measure` module contains everything that doesn't
//! depend on Roster's API, such as the schedule, the histograms and the report. Each workload has its own module.

pub mod backend;
mod background_clients;
mod batch_register;
mod closed_loop;
mod expiry;
mod failover;
mod failure;
mod keepalive;
mod list;
pub mod measure;
mod memory;
mod options;
mod register;
mod register_shared;
mod roster;
mod run;
mod sample;
mod session;
mod shared_lease;
mod target;
mod watch;

use clap::Subcommand;

use self::{
    backend::Backend, batch_register::BatchRegisterBench, expiry::ExpiryBench, failover::FailoverBench,
    keepalive::KeepaliveBench, list::ListBench, memory::MemoryBench, register::RegisterBench,
    register_shared::RegisterSharedBench, watch::WatchBench,
};
pub use self::{
    failure::Failure,
    roster::Roster,
    sample::sample_instance,
    session::{Console, Session},
    target::transport_endpoint,
};

/// A benchmark workload.
#[derive(Subcommand, Debug)]
// The variants have no doc comments, because clap would use those as help text instead of the doc comments on each
// variant's options struct.
pub enum Workload {
    Register(RegisterBench),
    RegisterShared(RegisterSharedBench),
    BatchRegister(BatchRegisterBench),
    #[command(visible_alias = "keep-alive")]
    Keepalive(KeepaliveBench),
    List(ListBench),
    Watch(WatchBench),
    Expiry(ExpiryBench),
    Failover(FailoverBench),
    Memory(MemoryBench),
}

impl Workload {
    /// Runs the workload, prints its report and cleans up.
    ///
    /// # Errors
    /// Returns an error if setup fails, no operation succeeds, or the cluster violates a guarantee.
    pub async fn run(self, session: Session<'_, impl Backend>) -> Result<(), Failure> {
        match self {
            Self::Register(args) => args.run(session).await,
            Self::RegisterShared(args) => args.run(session).await,
            Self::BatchRegister(args) => args.run(session).await,
            Self::Keepalive(args) => args.run(session).await,
            Self::List(args) => args.run(session).await,
            Self::Watch(args) => args.run(session).await,
            Self::Expiry(args) => args.run(session).await,
            Self::Failover(args) => args.run(session).await,
            Self::Memory(args) => args.run(session).await,
        }
    }
}
