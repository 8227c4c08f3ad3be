//! The `roster agent` command. The agent's settings and protocol servers are in the top-level `agent` module.

use std::{
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
    time::Duration,
};

use clap::Args;
use roster_api::{transport::HANDSHAKE_FAILED, v1};
use roster_cli::cli::{failure::Failure, session::Session, signals::Signals};
use roster_client::{Client, ErrorKind, Options};
use rustix::process::Signal;
use tokio::runtime::Handle;
use tonic::Code;

use crate::{
    agent::{Agent, Config, Settings, StartError},
    file_limit,
    model::Namespace,
    telemetry,
    throttle::Throttle,
};

const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// Is short, because a restart must leave time to renew the leases.
const START_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(500);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Serves the Consul, DNS, Eureka, Redis and ZooKeeper protocols
///
/// Programs written for these systems register and discover instances through the agent, which is an ordinary client of
/// the cluster. The agent also runs health checks for services registered through the Consul API. The etcd API is
/// served directly by the nodes.
///
/// The file passed to --config can contain the options below, `[[mounts]]` that describe a program's keys and values,
/// and `[[services]]` to register and health-check. See docs/use/agent.md.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster agent --all --data-dir /var/lib/roster-agent
  roster agent --dns 127.0.0.1:8600 --endpoints n1:7400,n2:7400,n3:7400
  roster agent --config /etc/roster-agent.toml")]
pub(super) struct AgentArgs {
    #[command(flatten)]
    settings: Settings,
    /// TOML file with settings, mounts and services
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Check the settings, all files and the token, and exit without opening a port
    #[arg(long)]
    dry_run: bool,
}

impl AgentArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let settings = match &self.config {
            Some(path) => self.settings.with_file(path).map_err(Failure::Usage)?,
            None => self.settings,
        };
        let settings = settings
            .with_default_data_dir(session.client.endpoints())
            .map_err(Failure::Usage)?;
        let filter = telemetry::parse_filter(settings.log.as_deref().unwrap_or_default());
        let filter = filter.map_err(|error| Failure::Usage(format!("--log: {error}")))?;
        let namespace = session.namespace.as_deref().map(Namespace::parse).transpose();
        let namespace = namespace.map_err(|error| Failure::Usage(format!("--namespace: {error}")))?;
        let validate = |address| {
            let result = settings
                .clone()
                .validate(namespace.clone().unwrap_or_default(), address);
            result.map_err(Failure::Usage)
        };
        let mut config = validate(Ipv4Addr::LOCALHOST.to_string())?;

        let result = telemetry::start_buffered(filter, settings.log_json.unwrap_or(false));
        result.map_err(|error| Failure::Other(format!("cannot start logging: {error}")))?;
        telemetry::abort_on_panic();
        if self.dry_run {
            let result = dry_run(&config, &session.client).await;
            telemetry::flush();
            return result;
        }
        // Many agents are configured with the same endpoints, so start with a random node to spread the load.
        let options = Options {
            random_start: true,
            ..session.client.options().clone()
        };
        // The checks share the agent's connections, and teach it the patience that slow nodes need.
        let client = Client::new(session.client.endpoints().clone(), options).with_runtime(Handle::current());
        if settings.needs_default_address() {
            let address = wait_for_address(&client, Agent::saved_address(&config)).await;
            config = validate(address.to_string())?.with_detected_address(address);
        }
        Agent::check_upgrade(&config, &client)
            .await
            .map_err(|error| to_failure(&error))?;
        // An agent outwaits a cluster that is down, and a token that hasn't been installed yet.
        let caller = client.with_timeout(START_CHECK_TIMEOUT).caller().await;
        let grants = caller.ok().map(|caller| caller.grants);
        file_limit::raise_limit();
        let mut signals = Signals::interrupts()?;
        let agent = Agent::start(config, client, grants.as_deref())
            .await
            .map_err(|error| to_failure(&error))?;
        let reload = agent.reloader();
        let stop = async {
            while signals.next().await == Signal::HUP {
                reload();
            }
        };
        tokio::select! {
            never = agent.run() => match never {},
            () = stop => tracing::info!("stopped"),
        }
        telemetry::flush();
        Ok(())
    }
}

fn to_failure(error: &StartError) -> Failure {
    Failure::Other(error.to_string())
}

async fn dry_run(config: &Config, client: &Client) -> Result<(), Failure> {
    let grants = read_grants(client).await?;
    Agent::dry_run(config, client, grants.as_deref())
        .await
        .map_err(|error| to_failure(&error))
}

/// Fails if the cluster refuses the agent, which would then never become ready. An agent outwaits a cluster that is down.
async fn read_grants(client: &Client) -> Result<Option<Vec<v1::Grant>>, Failure> {
    let error = match client.with_timeout(CHECK_TIMEOUT).caller().await {
        Ok(caller) => return Ok(Some(caller.grants)),
        Err(error) => error,
    };
    let is_refused = match &error.kind {
        ErrorKind::Unreachable(cause) => cause.starts_with(HANDSHAKE_FAILED),
        _ => matches!(error.code(), Code::Unauthenticated | Code::PermissionDenied),
    };
    if is_refused {
        return Err(error.into());
    }
    tracing::warn!(%error, "cannot check the agent's token, because the cluster doesn't answer");
    Ok(None)
}

/// Returns the address of this host. Retries, because there may be no route yet while the host is booting. If only a
/// node on this host knows the address and doesn't answer, returns `saved`, or else loopback, which the agent replaces
/// later.
async fn wait_for_address(client: &Client, saved: Option<IpAddr>) -> IpAddr {
    let warnings = Throttle::new(WARNING_INTERVAL);
    loop {
        match client.endpoints().source_address().await {
            Ok(source) => {
                let address = client.with_timeout(START_CHECK_TIMEOUT).local_address().await;
                return address.unwrap_or(saved.unwrap_or(source));
            }
            Err(error) if warnings.allow() => {
                tracing::warn!(
                    %error,
                    "cannot detect this host's address, retrying; use --address to set it"
                );
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
