//! The health check options of `roster run` and `roster register`, and the loop that runs the check.

use std::{cell::RefCell, time::Duration};

use clap::{Args, builder::RangedI64ValueParser, value_parser};
use roster_api::limits::METADATA_ENTRIES_MAX;
use roster_client::{Registration, RegistrationState};
use tokio::sync::{mpsc, watch};

use super::{
    failure::Failure,
    instance::{InstanceArgs, format_key},
    registration_reporter::RegistrationReporter,
    session::Session,
    values::parse_duration,
};
use crate::health_check::{
    FALL_DEFAULT, Health, HealthCheck, ProbeSpec, Publisher, REASON_KEY, RISE_DEFAULT, apply_health,
};

const CHECK_DURATION_MIN: Duration = Duration::from_millis(10);
const CHECK_DURATION_MAX: Duration = Duration::from_secs(3_600);

#[derive(Args, Debug)]
#[command(next_help_heading = "Health check")]
pub(super) struct CheckArgs {
    /// Probe that decides whether the instance is UP or DOWN: tcp[://[HOST]:PORT], /PATH or
    /// http[s]://[USER:PASSWORD@][HOST]:PORT/PATH (2xx or 429), grpc[:SERVICE] or exec:COMMAND (exit code 0); the default
    /// host and port are the instance's
    #[arg(long, value_name = "PROBE", conflicts_with = "status")]
    #[allow(rustdoc::broken_intra_doc_links, rustdoc::bare_urls, reason = "this is help text")]
    check: Option<ProbeSpec>,
    /// Interval between probes
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_check_duration, requires = "check")]
    check_interval: Duration,
    /// Time after which a probe fails
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse_check_duration, requires = "check")]
    check_timeout: Duration,
    /// Number of consecutive failures after which the instance is DOWN
    #[arg(long, value_name = "N", default_value_t = FALL_DEFAULT, value_parser = count_parser(), requires = "check")]
    check_fall: u32,
    /// Number of consecutive successes after which the instance is UP
    #[arg(long, value_name = "N", default_value_t = RISE_DEFAULT, value_parser = count_parser(), requires = "check")]
    check_rise: u32,
    #[command(flatten)]
    http: HttpArgs,
}

#[derive(Args, Debug, Default, PartialEq)]
struct HttpArgs {
    /// Method of an HTTP probe [default: GET]
    #[arg(long, value_name = "METHOD", requires = "check")]
    check_method: Option<String>,
    /// Header of an HTTP probe; can be repeated
    #[arg(long, value_name = "NAME:VALUE", requires = "check")]
    check_header: Vec<String>,
    /// Body of an HTTP probe
    #[arg(long, value_name = "TEXT", requires = "check")]
    check_body: Option<String>,
    /// Treat a redirect as a failure instead of following it
    #[arg(long, requires = "check")]
    check_no_redirects: bool,
    /// Accept any certificate in an HTTPS probe
    #[arg(long, requires = "check")]
    check_tls_skip_verify: bool,
    /// Name that the certificate of an HTTPS probe must have [default: the URL's host]
    #[arg(long, value_name = "HOST", requires = "check")]
    check_tls_server_name: Option<String>,
}

impl HttpArgs {
    fn apply_to(&self, spec: &mut ProbeSpec) -> Result<(), String> {
        if *self == Self::default() {
            return Ok(());
        }
        let options = spec.http_options();
        let options = options.ok_or("the options for HTTP probes need a --check with http:// or https://")?;
        for header in &self.check_header {
            let (name, value) = header
                .split_once(':')
                .ok_or("invalid --check-header: expected NAME:VALUE")?;
            options.headers.push((name.trim().into(), value.trim().into()));
        }
        options.method = self.check_method.as_deref().map(str::to_ascii_uppercase);
        options.body = self.check_body.clone().unwrap_or_default();
        options.disable_redirects = self.check_no_redirects;
        options.tls_skip_verify = self.check_tls_skip_verify;
        options.tls_server_name.clone_from(&self.check_tls_server_name);
        options.validate()
    }
}

impl CheckArgs {
    pub(super) fn is_given(&self) -> bool {
        self.check.is_some()
    }

    /// Builds the health check for an instance at `address`. Returns `None` if `--check` wasn't given.
    pub(super) fn health_check(&self, address: &str, instance: &InstanceArgs) -> Result<Option<HealthCheck>, Failure> {
        let Some(mut spec) = self.check.clone() else {
            return Ok(None);
        };
        self.http.apply_to(&mut spec).map_err(Failure::Usage)?;
        if instance.metadata.len() >= METADATA_ENTRIES_MAX || instance.metadata.iter().any(|(key, _)| key == REASON_KEY)
        {
            return Err(Failure::Usage(format!(
                "--check reserves the metadata key {REASON_KEY:?}: don't set it, and pass fewer than \
                 {METADATA_ENTRIES_MAX} keys with --meta"
            )));
        }
        let no_port = || Failure::Usage("this --check needs a TCP port: add --port".into());
        let probe = spec.resolve(address, &instance.ports).ok_or_else(no_port)?;
        Ok(Some(HealthCheck {
            fall: self.check_fall,
            rise: self.check_rise,
            ..HealthCheck::new(probe, self.check_interval, self.check_timeout)
        }))
    }
}

fn count_parser() -> RangedI64ValueParser<u32> {
    value_parser!(u32).range(1..)
}

fn parse_check_duration(text: &str) -> Result<Duration, String> {
    let duration = parse_duration(text)?;
    let is_valid = (CHECK_DURATION_MIN..=CHECK_DURATION_MAX).contains(&duration);
    is_valid
        .then_some(duration)
        .ok_or_else(|| "must be between 10ms and 1h".into())
}

/// Runs the health check and writes its result to the instance record. Prints each change in the instance's health or
/// registration state. Ends once `until` returns a result for a state.
pub(super) async fn monitor<T>(
    check: &HealthCheck,
    registration: &mut Registration,
    reporter: &mut RegistrationReporter,
    session: &mut Session,
    until: impl Fn(&RegistrationState) -> Option<T>,
) -> T {
    let client = &session.client;
    let mut incarnation = registration.incarnation();
    let mut publisher = Publisher::new(client.clone(), registration);
    let (replace_publisher, mut next_publishers) = mpsc::unbounded_channel();
    let output = RefCell::new(&mut session.output);
    let (probed_tx, mut probed) = watch::channel(Health::Starting(None));
    let (to_publish, to_publish_rx) = watch::channel(Health::Starting(None));
    let report = async {
        loop {
            tokio::select! {
                Ok(()) = probed.changed() => {
                    let health = probed.borrow_and_update().clone();
                    output.borrow_mut().print_note(&describe(&format_key(registration.key()), &health));
                    registration.update_locally(|instance| apply_health(&health, instance));
                    to_publish.send_replace(health);
                }
                state = registration.changed() => {
                    if matches!(state, RegistrationState::Registered { .. }) {
                        // The instance may have been registered with an outdated status, so wake the publisher to
                        // recheck the record.
                        to_publish.send_modify(|_| {});
                    }
                    reporter.report_with_status(&mut output.borrow_mut(), &format_key(registration.key()), &state);
                    if let Some(result) = until(&state) {
                        return result;
                    }
                    if incarnation != registration.incarnation() {
                        incarnation = registration.incarnation();
                        replace_publisher.send(Publisher::new(client.clone(), registration)).ok();
                    }
                }
            }
        }
    };
    let mut last_reason = None;
    let mut on_error = |error: &roster_client::Error| {
        if last_reason.replace(error.reason()) != Some(error.reason()) {
            output
                .borrow_mut()
                .print_recoverable_error("cannot update the instance's status, trying again", error);
        }
    };
    let publish = async {
        loop {
            publisher = tokio::select! {
                never = publisher.run(to_publish_rx.clone(), check.interval, &mut on_error) => return never,
                Some(next) = next_publishers.recv() => next,
            };
        }
    };
    tokio::select! {
        never = check.run(|health| drop(probed_tx.send_replace(health.clone()))) => match never {},
        never = publish => match never {},
        result = report => result,
    }
}

fn describe(name: &str, health: &Health) -> String {
    match health {
        Health::Starting(reason) => format!(
            "waiting for {name} to pass its check: {}",
            reason.as_deref().unwrap_or("no result")
        ),
        Health::Up => format!("{name} passes its check"),
        Health::Warning(reason) => format!("{name} passes its check with a warning: {reason}"),
        Health::Down(reason) => format!("{name} fails its check: {reason}"),
    }
}
