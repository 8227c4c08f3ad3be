//! The commands of this crate, in the two groups in which `roster --help` lists them.
//!
//! The `run` methods block, because the code of a future is generated in the crate that polls it.

use std::process::ExitCode;

use clap::Subcommand;
use tokio::runtime::Builder;

use super::{
    apply::ApplyArgs,
    auth, bench,
    changes::ChangesArgs,
    cluster::ClusterCommand,
    datacenters,
    drain::{DrainArgs, DrainsArgs, UndrainArgs},
    edit::{DeregisterArgs, GetArgs, UpdateArgs},
    explain,
    failure::Failure,
    health::HealthArgs,
    import, kv,
    lease::LeaseCommand,
    list::{ListArgs, NamespacesArgs, ServicesArgs},
    lock,
    lost::DismissArgs,
    register::RegisterArgs,
    resolve::ResolveArgs,
    run::RunArgs,
    runtime::{block_on, build_runtime},
    session::Session,
    split::SplitArgs,
    wait::WaitArgs,
    watch::WatchArgs,
};

#[derive(Subcommand, Debug)]
pub enum ClientCommand {
    Register(Box<RegisterArgs>),
    Run(Box<RunArgs>),
    Deregister(DeregisterArgs),
    Update(UpdateArgs),
    Drain(DrainArgs),
    Undrain(UndrainArgs),
    Drains(DrainsArgs),
    Split(SplitArgs),
    Get(GetArgs),
    Explain(explain::ExplainArgs),
    Changes(ChangesArgs),
    List(ListArgs),
    Watch(WatchArgs),
    Services(ServicesArgs),
    Dismiss(DismissArgs),
    Namespaces(NamespacesArgs),
    Datacenters(datacenters::DatacentersArgs),
    Resolve(ResolveArgs),
    Wait(WaitArgs),
    /// Reads, writes and watches keys
    ///
    /// These are the same keys that etcd clients see. They don't belong to any namespace.
    #[command(subcommand)]
    Kv(kv::KvCommand),
    Lock(lock::LockArgs),
    Elect(lock::ElectArgs),
    Apply(ApplyArgs),
    /// Manages leases
    #[command(subcommand)]
    Lease(LeaseCommand),
    /// Inspects the cluster, and manages its members and settings
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Manages tokens and anonymous access
    ///
    /// Commands authenticate with the token from --token-file, ROSTER_TOKEN_FILE or ROSTER_TOKEN.
    #[command(subcommand)]
    Auth(auth::AuthCommand),
    /// Copies keys and services from etcd, Consul, ZooKeeper or Eureka
    ///
    /// Without --copy-back, an import only reads the source. It ends with a comparison, can be interrupted and
    /// repeated, and by default changes nothing in Roster that others have written. It needs an admin token if the
    /// cluster requires tokens.
    #[command(subcommand)]
    Import(Box<import::ImportCommand>),
}

impl ClientCommand {
    pub fn run(self, session: &mut Session) -> Result<ExitCode, Failure> {
        match self {
            Self::Run(args) => return block_on(args.run(session)),
            Self::Lock(args) => return block_on(args.run(session)),
            Self::Elect(args) => return block_on(args.run(session)),
            Self::Apply(args) => return block_on(args.run(session)),
            Self::Kv(command) => block_on(command.run(session)),
            Self::Register(args) => block_on(args.run(session)),
            Self::Deregister(args) => block_on(args.run(session)),
            Self::Update(args) => block_on(args.run(session)),
            Self::Drain(args) => block_on(args.run(session)),
            Self::Undrain(args) => block_on(args.run(session)),
            Self::Drains(args) => block_on(args.run(session)),
            Self::Split(args) => block_on(args.run(session)),
            Self::Get(args) => block_on(args.run(session)),
            Self::Explain(args) => block_on(args.run(session)),
            Self::Changes(args) => block_on(args.run(session)),
            Self::List(args) => block_on(args.run(session)),
            Self::Watch(args) => block_on(args.run(session)),
            Self::Services(args) => block_on(args.run(session)),
            Self::Dismiss(args) => block_on(args.run(session)),
            Self::Namespaces(args) => block_on(args.run(session)),
            Self::Datacenters(args) => block_on(args.run(session)),
            Self::Resolve(args) => block_on(args.run(session)),
            Self::Wait(args) => block_on(args.run(session)),
            Self::Lease(args) => block_on(args.run(session)),
            Self::Cluster(args) => block_on(args.run(session)),
            Self::Auth(command) => block_on(command.run(session)),
            Self::Import(command) => block_on(command.run(session)),
        }?;
        Ok(ExitCode::SUCCESS)
    }
}

#[derive(Subcommand, Debug)]
pub enum DiagnosticCommand {
    Health(HealthArgs),
    /// Measures the performance of a cluster
    #[command(subcommand)]
    Bench(Box<roster_bench::Workload>),
}

impl DiagnosticCommand {
    pub fn run(self, session: &mut Session) -> Result<(), Failure> {
        match self {
            Self::Health(args) => block_on(args.run(session)),
            // Benchmarks use one thread per CPU.
            Self::Bench(workload) => {
                build_runtime(&mut Builder::new_multi_thread())?.block_on(bench::run(*workload, session))
            }
        }
    }
}
