//! Starts the agent, and runs its tasks.

mod grants;
mod inputs;
mod listener;
mod threads;
mod upgrade;

use std::{
    convert::Infallible,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use roster_api::route;
use roster_api::v1;
use roster_client::{Client, Options};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use self::{inputs::Inputs, listener::Listener, threads::BackgroundRuntime};
use super::{
    adapters::{Adapters, consul::config_dir},
    anonymous::Level,
    backend::{Backend, read_level},
    config::Config,
    error::StartError,
    limits::{client_tls::ClientTls, connection},
    local::{Dialers, LocalState},
    protocol::Protocol,
    shared::{context::Context, counts::Counts},
};

const THREADS_PER_ADAPTER: usize = 2;

/// An agent whose ports are bound.
pub struct Agent {
    /// For the renewals of local services, which need connections of their own.
    client: Client,
    context: Arc<Context>,
    listeners: Vec<Listener>,
    renewal_thread: BackgroundRuntime,
}

impl Agent {
    /// Binds the ports, and loads the registrations of the previous run. `grants` are those of the agent's token, if
    /// they are known.
    pub async fn start(config: Config, mut client: Client, grants: Option<&[v1::Grant]>) -> Result<Self, StartError> {
        let inputs = Inputs::load(&config, &client)?;
        let mut listeners = Vec::new();
        for &(protocol, address) in &config.listeners {
            let threads =
                BackgroundRuntime::start(protocol.name(), THREADS_PER_ADAPTER).map_err(StartError::Threads)?;
            let listener = Listener::bind(protocol, address, threads);
            listeners.push(listener.map_err(|error| StartError::Listen {
                protocol,
                address,
                error,
            })?);
        }
        let renewal_thread = BackgroundRuntime::start("renewals", 1).map_err(StartError::Threads)?;
        if config.only_endpoints {
            let options = Options {
                discover_members: false,
                ..client.options().clone()
            };
            client = Client::new(client.endpoints().clone(), options);
        }
        let client = client.with_runtime(Handle::current());
        let backend = Arc::new(Backend::new(&config, client.clone()));
        let addresses = listeners.iter().map(|listener| listener.address).collect();
        let dialers = Dialers::new(&config, addresses, inputs.check_credentials);
        let (local, instances) =
            LocalState::open(&config, inputs.files, inputs.inheritance, Arc::clone(&backend), dialers)?;
        grants::check(&config, grants, &instances)?;
        local.start().await;
        let threads = listeners
            .iter()
            .map(|listener| &listener.threads)
            .chain([&renewal_thread]);
        let runtimes = threads
            .map(|it| it.handle().clone())
            .chain([Handle::current()])
            .collect();
        let context = Arc::new(Context {
            config,
            backend,
            local,
            counts: Counts::new(runtimes),
            main_runtime: Handle::current(),
            tls: inputs.tls,
            are_nodes_loaded: Default::default(),
        });
        Ok(Self {
            client,
            context,
            listeners,
            renewal_thread,
        })
    }

    /// Fails if an upgrade has changed what the agent's callers may do, and nobody has confirmed that. Changes nothing.
    pub async fn check_upgrade(config: &Config, client: &Client) -> Result<(), StartError> {
        if !upgrade::was_open(config, client) {
            return Ok(());
        }
        upgrade::check(upgrade::wait_for_level(client).await)
    }

    /// Returns the address that the agent has detected before its last stop, if the host still has it.
    #[must_use]
    pub fn saved_address(config: &Config) -> Option<IpAddr> {
        LocalState::saved_address(config).filter(|address| route::is_local(*address))
    }

    /// Checks all that a start does, except for the ports, and writes nothing.
    pub async fn dry_run(config: &Config, client: &Client, grants: Option<&[v1::Grant]>) -> Result<(), StartError> {
        if upgrade::was_open(config, client) {
            upgrade::check(read_level(client, Level::Unknown).await)?;
        }
        let inputs = Inputs::load(config, client)?;
        let (from_files, from_data_dir) = (inputs.files.services.len(), inputs.inheritance.services.len());
        let instances = LocalState::check(config, inputs.files, inputs.inheritance)?;
        grants::check(config, grants, &instances)?;
        tracing::info!(target: "roster::agent", from_files, from_data_dir, "the settings and services are valid");
        Ok(())
    }

    pub fn addresses(&self) -> Vec<(Protocol, SocketAddr)> {
        let listeners = self.listeners.iter();
        listeners
            .map(|listener| (listener.protocol, listener.address))
            .collect()
    }

    /// Returns a future that completes once the running agent has loaded the registry.
    pub fn ready(&self) -> impl Future<Output = ()> + use<> {
        let context = Arc::clone(&self.context);
        async move { drop(context.wait_until_ready().await) }
    }

    /// Returns a function that starts a reload of `--consul-config-dir`, whose result is logged.
    pub fn reloader(&self) -> impl Fn() + use<> {
        let context = Arc::clone(&self.context);
        move || drop(context.main_runtime.spawn(reload_and_log(Arc::clone(&context))))
    }

    /// Serves clients until the future is dropped. The agent's instances then remain registered until their leases
    /// expire, so that they don't disappear while the agent restarts.
    pub async fn run(self) -> Infallible {
        let Self {
            client,
            context,
            listeners,
            renewal_thread,
        } = self;
        let adapters = Arc::new(Adapters::new(Arc::clone(&context)));
        let limit = connection::limit(listeners.len(), context.config.max_connections);
        let spawn = |(index, listener): (usize, Listener)| {
            let tls = context
                .tls
                .clone()
                .filter(|_| context.config.plain_consul != Some(index));
            listener.spawn(Arc::clone(&adapters), limit, tls)
        };
        let _adapter_threads: Vec<_> = listeners.into_iter().enumerate().map(spawn).collect();
        let reload = context.tls.clone().map(ClientTls::reload_periodically);
        let _reload_task = reload.map(tokio::spawn).map(AbortOnDropHandle::new);
        renewal_thread
            .handle()
            .spawn(renew_leases(Arc::clone(&context), client.clone()));
        if context.config.keys {
            renewal_thread.handle().spawn(Arc::clone(&adapters).keep_sessions());
        }
        tokio::select! {
            never = keep_services(&context, &client) => never,
            never = adapters.run() => never,
            never = context.backend.run() => never,
            never = log_readiness(&context) => never,
        }
    }
}

async fn keep_services(context: &Context, client: &Client) -> Infallible {
    let address = context.local.settle_address(&context.config, client).await;
    tokio::select! {
        never = context.local.run() => never,
        never = context.local.follow_address(&context.config, client, address) => never,
    }
}

async fn renew_leases(context: Arc<Context>, client: Client) -> Infallible {
    let client = client.with_runtime(Handle::current());
    context.local.renew_leases(&client).await
}

async fn reload_and_log(context: Arc<Context>) {
    if let Err(error) = config_dir::reload(&context).await {
        tracing::warn!(target: "roster::agent", reason = ?error.to_string(), "cannot reload");
    }
}

async fn log_readiness(context: &Context) -> Infallible {
    let revision = context.wait_until_ready().await.revision;
    tracing::info!(target: "roster::agent", name = context.config.name, %revision, "ready");
    std::future::pending().await
}
