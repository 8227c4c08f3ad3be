//! The `roster sync kubernetes` command. The crate `roster-kubernetes` does the work.
//!
//! A build without the feature `kubernetes` has the same options, so that it can say what is missing.

#![cfg_attr(
    not(feature = "kubernetes"),
    allow(dead_code, reason = "the options are only parsed")
)]

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use roster_api::limits::{TTL_MAX_MS, TTL_MIN_MS};
use roster_cli::cli::{failure::Failure, session::Session, values::parse_nonzero_duration};

use crate::model::Namespace;

/// The maximum length of a DNS label, and so of a Kubernetes namespace.
const LABEL_MAX_BYTES: usize = 63;

#[derive(Subcommand, Debug)]
pub(super) enum SyncCommand {
    Kubernetes(KubernetesArgs),
}

/// Registers the endpoints of the Kubernetes Services that have the label roster/sync=true
///
/// A ready endpoint is UP, a terminating one is DRAINING, and any other is DOWN. The annotation roster/service chooses
/// another name than that of the Service. Several replicas may run at once. When the last one stops, the instances stay
/// until --ttl has passed. See docs/use/kubernetes.md.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster sync kubernetes --cluster east --dry-run
  roster sync kubernetes --cluster east --from-namespace shop --http-addr 127.0.0.1:7480")]
pub(super) struct KubernetesArgs {
    /// Name of the Kubernetes cluster; each cluster that feeds Roster needs its own
    #[arg(long, value_name = "NAME", value_parser = parse_label)]
    cluster: String,
    /// Kubernetes namespace to read, and the Roster namespace to write it to, which is otherwise --namespace; may be
    /// repeated [default: all]
    #[arg(long = "from-namespace", value_name = "NAME[=TARGET]", value_delimiter = ',', value_parser = parse_mapping)]
    from_namespaces: Vec<(String, Option<Namespace>)>,
    /// Time after which the instances expire if no replica of the sync follows Kubernetes, 1s to 24h
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_ttl)]
    ttl: Duration,
    /// File that names the API server [default: KUBECONFIG, ~/.kube/config, or the Pod's service account]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Context of that file [default: its current context]
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// Address on which to serve /metrics, /readyz and /livez
    #[arg(long, value_name = "IP:PORT")]
    http_addr: Option<SocketAddr>,
    /// Print what would change, and exit
    #[arg(long)]
    dry_run: bool,
    /// Log level (error, warn, info or debug), or a filter such as info,roster::sync=debug
    #[arg(long, env = "ROSTER_LOG", value_name = "FILTER")]
    log: Option<String>,
    /// Log one JSON object per line
    #[arg(long, env = "ROSTER_LOG_JSON")]
    log_json: bool,
}

fn parse_label(text: &str) -> Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let is_valid = (1..=LABEL_MAX_BYTES).contains(&text.len()) && text.bytes().all(is_allowed);
    if !is_valid || text.starts_with('-') || text.ends_with('-') {
        return Err(format!(
            "expected 1 to {LABEL_MAX_BYTES} lower-case letters, digits or '-', with no '-' at either end"
        ));
    }
    Ok(text.into())
}

fn parse_mapping(text: &str) -> Result<(String, Option<Namespace>), String> {
    let (name, target) = text
        .split_once('=')
        .map_or((text, None), |(name, target)| (name, Some(target)));
    let target = target.map(Namespace::parse).transpose();
    Ok((
        parse_label(name)?,
        target.map_err(|error| format!("the target {error}"))?,
    ))
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = parse_nonzero_duration(text)?;
    let range = Duration::from_millis(TTL_MIN_MS)..=Duration::from_millis(TTL_MAX_MS);
    let is_valid = range.contains(&ttl) && ttl.subsec_nanos().is_multiple_of(1_000_000);
    is_valid
        .then_some(ttl)
        .ok_or_else(|| "must be between 1s and 24h, in whole milliseconds".into())
}

impl SyncCommand {
    #[cfg(feature = "kubernetes")]
    pub(super) fn run(self, session: &mut Session) -> Result<(), Failure> {
        let Self::Kubernetes(args) = self;
        roster_cli::cli::runtime::block_on(kubernetes::run(args, session))
    }

    #[cfg(not(feature = "kubernetes"))]
    #[allow(clippy::unused_self, reason = "the other variant uses it")]
    pub(super) fn run(self, _: &mut Session) -> Result<(), Failure> {
        Err(Failure::Usage(
            "this binary has no support for Kubernetes: use a package, or build with `--features kubernetes`".into(),
        ))
    }
}

#[cfg(feature = "kubernetes")]
mod kubernetes {
    use roster_cli::cli::{
        failure::Failure,
        instance::{format_endpoint, format_key, status_name},
        output::Output,
        session::Session,
        signals::Signals,
    };
    use roster_kubernetes::sync::{self, Config, DryRun, Error};
    use serde_json::json;

    use super::KubernetesArgs;
    use crate::{listen::listen, model::Namespace, telemetry};

    pub(super) async fn run(mut args: KubernetesArgs, session: &mut Session) -> Result<(), Failure> {
        let namespace = session.namespace.as_deref().map(Namespace::parse).transpose();
        let namespace = namespace.map_err(|error| Failure::Usage(format!("--namespace: {error}")))?;
        let filter = telemetry::parse_filter(args.log.as_deref().unwrap_or_default());
        let filter = filter.map_err(|error| Failure::Usage(format!("--log: {error}")))?;
        args.from_namespaces.sort();
        args.from_namespaces.dedup();
        let config = Config {
            cluster: args.cluster,
            from_namespace: None,
            namespace: namespace.unwrap_or_default(),
            ttl: args.ttl,
            kubeconfig: args.kubeconfig,
            context: args.context,
        };
        let scopes = scopes(config, &args.from_namespaces)?;
        if args.dry_run {
            let report = sync::dry_run(&scopes, &session.client).await.map_err(to_failure)?;
            return print_dry_run(&report, &mut session.output);
        }
        let listener = args.http_addr.map(listen).transpose();
        let listener = listener.map_err(|error| Failure::Other(format!("--http-addr: {error}")))?;
        let result = telemetry::start_buffered(filter, args.log_json);
        result.map_err(|error| Failure::Other(format!("cannot start logging: {error}")))?;
        telemetry::abort_on_panic();
        let mut signals = Signals::interrupts()?;
        let result = tokio::select! {
            Err(error) = sync::run(&scopes, &session.client, listener) => Err(to_failure(error)),
            _ = signals.next() => Ok(()),
        };
        tracing::info!("stopped");
        telemetry::flush();
        result
    }

    /// Returns one configuration for each namespace. Their loops don't see each other, so each merger must be spelled out.
    fn scopes(config: Config, mappings: &[(String, Option<Namespace>)]) -> Result<Vec<Config>, Failure> {
        if mappings.is_empty() {
            return Ok(vec![config]);
        }
        let scope = |(name, target): &(String, Option<Namespace>)| Config {
            from_namespace: Some(name.clone()),
            namespace: target.as_ref().unwrap_or(&config.namespace).clone(),
            ..config.clone()
        };
        let scopes = Vec::from_iter(mappings.iter().map(scope));
        let is_shared = scopes.iter().filter(|it| it.namespace == config.namespace).count() > 1;
        if let Some((name, _)) = mappings.iter().find(|(_, target)| is_shared && target.is_none()) {
            return Err(Failure::Usage(format!(
                "--from-namespace: the Services of {name} would merge with those of another namespace: write \
                 {name}={name} to keep them apart, or {name}={} to merge them",
                config.namespace
            )));
        }
        Ok(scopes)
    }

    fn to_failure(error: Error) -> Failure {
        match error {
            Error::Kubeconfig(_) => Failure::Usage(error.to_string()),
            Error::Kubernetes(_) => Failure::Other(error.to_string()),
            Error::Roster(error) => Failure::Call(error),
        }
    }

    fn print_dry_run(report: &DryRun, output: &mut Output) -> Result<(), Failure> {
        let groups = [
            ("add", &report.added),
            ("change", &report.changed),
            ("remove", &report.removed),
        ];
        for (action, records) in groups {
            for record in records {
                let key = format_key(&record.key.clone().unwrap_or_default());
                let (endpoint, status) = (format_endpoint(record), status_name(record));
                output.print_line(&if output.is_json() {
                    json!({ "action": action, "instance": key, "endpoint": endpoint, "status": status }).to_string()
                } else {
                    format!("{action} {key} {endpoint} {status}")
                })?;
            }
        }
        for problem in &report.problems {
            output.print_note(&format!("warning: {problem}"));
        }
        if groups.iter().all(|(_, records)| records.is_empty()) {
            output.print_note("nothing would change; only Services with the label roster/sync=true are synced");
        }
        Ok(())
    }
}
