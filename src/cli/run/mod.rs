//! `roster run`: runs a command as a child process and keeps its instance registered until it exits.
//!
//! The child process and its registration run concurrently, so an unavailable cluster never delays the child.

use std::{
    convert::Infallible,
    ffi::OsString,
    io,
    net::Ipv4Addr,
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixDatagram},
    },
    process::ExitCode,
    time::Duration,
};

use clap::Args;
use futures_util::future::OptionFuture;
use roster_api::{
    time::format_duration,
    v1::{self, instance::Status},
};
use roster_client::{DEFAULT_TTL, Registration};
use tokio::{
    net::{TcpSocket, TcpStream},
    time::timeout,
};

use super::{
    check::{self, CheckArgs},
    failure::Failure,
    instance::{InstanceArgs, format_key, port_host},
    process::{self, FORWARDED_SIGNALS},
    register::{RegistrationReporter, ensure_id},
    session::Session,
    signals::Signals,
};
use crate::health_check::HealthCheck;

/// The interval between attempts to detect the local address. Detection fails until the host name of at least one
/// endpoint can be resolved.
const ADDRESS_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between attempts to connect to the child process's port.
const PORT_POLL_INTERVAL: Duration = Duration::from_millis(100);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for deregistering the instance after the child process has exited. It is short because a supervisor such
/// as systemd can't restart the command until this process exits.
const DEREGISTER_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs a command and registers it as an instance while it runs
///
/// The instance is STARTING until its first port accepts connections, then UP, and is deregistered when the command
/// exits. The signals INT, TERM, HUP, QUIT, USR1 and USR2 are forwarded to the command. The exit code is that of the
/// command, or 128 + N if signal N killed it. If another program already listens on the port, the command isn't
/// started.
///
/// With --check, the instance is UP once a probe succeeds, and DOWN while the probes fail. The metadata entry "check"
/// holds the reason for the failure. The check never overrides a DRAINING status. An instance whose health changes more
/// than 5 times in a minute stays DOWN for 1 to 10 minutes.
///
/// If the cluster is unavailable, the command starts anyway, and the instance is registered later. It is also
/// registered again if its lease is lost. If roster itself is killed with SIGKILL, the instance remains until its
/// lease expires. If a newer process registers the same id, the command keeps running without a registration.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster run web --port 8080 -- python3 -m http.server 8080

  # Start ./server only if the instance can be registered.
  roster run web/a --port http=8080 --zone a --tag canary --require -- ./server --listen :8080

  # Take the instance out of service while its health endpoint fails or hangs.
  roster run web --port http=8080 --check http://:8080/health -- ./server

  # Mark the instance as UP immediately.
  roster run worker --no-wait -- ./worker")]
pub(super) struct RunArgs {
    #[command(flatten)]
    instance: InstanceArgs,
    /// Set the status to UP without waiting for the first TCP port to open
    #[arg(long)]
    no_wait: bool,
    /// Don't start the command unless the instance can be registered
    #[arg(long)]
    require: bool,
    /// Start the command even if the first port is already open, as with socket activation or a proxy
    #[arg(long)]
    allow_open_port: bool,
    /// Command to run, with its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    #[command(flatten)]
    check: CheckArgs,
}

impl RunArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<ExitCode, Failure> {
        let mut signals = Signals::listen(FORWARDED_SIGNALS)?;
        // Validate the key and the check now, so that a usage error is reported before the child process starts.
        self.instance.key(session)?;
        self.check.health_check("", &self.instance)?;
        let _port_lock = self.claim_port().await?;
        let mut registrar = Registrar {
            args: &self,
            session,
            pending_port: None,
            health_check: None,
            registration: None,
        };
        if self.require {
            tokio::select! {
                result = registrar.register() => result?,
                signal = signals.next_termination_signal() => return Ok(process::signal_exit_code(signal)),
            }
        } else if self.instance.address.is_some() {
            // Validate the record before the child starts. Without `--address`, skip this step: detecting the local
            // address may block on DNS, which would delay the child process.
            registrar.prepare_record().await?;
        }
        let result = match process::spawn(&self.command) {
            Ok(mut child) => tokio::select! {
                result = process::supervise(&mut child, &mut signals) => result,
                never = registrar.keep_registered() => match never {},
            },
            Err(failure) => Err(failure),
        };
        tokio::select! {
            () = registrar.deregister() => {}
            // If a signal arrives while deregistering, exit immediately and let the lease expire.
            _ = signals.next_termination_signal() => {}
        }
        result.map(process::exit_code)
    }

    /// Claims the instance's first TCP port. Fails if another program is already listening on it. Without this check,
    /// this process would see the open port and mark the instance as UP. If the other program were registered under the
    /// default id, this process would also take over that program's record, and remove the record on exit.
    ///
    /// Returns a lock on the host and port. While the lock is held, another `roster run` for the same host and port
    /// fails, even if the command hasn't opened the port yet.
    async fn claim_port(&self) -> Result<Option<UnixDatagram>, Failure> {
        let instance = v1::Instance {
            address: self.instance.address.clone().unwrap_or_default(),
            ports: self.instance.ports.clone(),
            ..Default::default()
        };
        let Some(tcp_port @ (host, port)) = &tcp_port(&instance).filter(|_| !self.allow_open_port) else {
            return Ok(None);
        };
        let is_in_use = match host.as_str() {
            "" => has_local_listener(*port),
            _ => accepts_connections(tcp_port).await,
        };
        // The kernel releases an abstract socket's name when the owning process exits, even if it crashes or is killed.
        let name = SocketAddr::from_abstract_name(format!("roster-run/{host}:{port}"));
        let lock = name.and_then(|name| UnixDatagram::bind_addr(&name));
        if is_in_use
            || lock
                .as_ref()
                .is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
        {
            return Err(Failure::Other(format!(
                "port {port} is already in use: stop the other program, choose another --port, or pass \
                 --allow-open-port if this is expected"
            )));
        }
        Ok(lock.ok())
    }
}

/// Maintains the registration of the instance that represents the child process.
struct Registrar<'a> {
    args: &'a RunArgs,
    session: &'a mut Session,
    /// The host and port that must accept connections before the status becomes UP.
    pending_port: Option<(String, u16)>,
    health_check: Option<HealthCheck>,
    registration: Option<Registration>,
}

impl Registrar<'_> {
    /// Returns the initial record, and sets `pending_port` and `health_check`.
    async fn prepare_record(&mut self) -> Result<v1::Instance, Failure> {
        let mut instance = self.args.instance.build_record(self.session).await?;
        ensure_id(&mut instance);
        self.pending_port = tcp_port(&instance).filter(|_| !self.args.no_wait);
        self.health_check = self.args.check.health_check(&instance.address, &self.args.instance)?;
        if self.pending_port.is_some() || self.health_check.is_some() {
            instance.set_status(Status::Starting);
        }
        Ok(instance)
    }

    /// Registers the instance, and waits for the response.
    async fn register(&mut self) -> Result<(), Failure> {
        let instance = self.prepare_record().await?;
        let (registration, _) =
            Registration::start(self.session.client.clone(), instance, self.args.instance.ttl).await?;
        self.registration = Some(registration);
        Ok(())
    }

    /// Starts the background registration as soon as the local address can be detected. Detection is retried, because
    /// the endpoints' DNS names might not resolve until after the child process has started.
    async fn register_in_background(&mut self) -> Registration {
        let mut is_first_error = true;
        loop {
            match self.prepare_record().await {
                Ok(record) => return Registration::spawn(self.session.client.clone(), record, self.args.instance.ttl),
                Err(error) if std::mem::take(&mut is_first_error) => {
                    let note = format!("not registered yet, trying again: {error}");
                    self.session.output.print_note(&note);
                }
                Err(_) => {}
            }
            tokio::time::sleep(ADDRESS_RETRY_INTERVAL).await;
        }
    }

    /// Registers the instance if necessary, prints its state changes, and moves it out of STARTING once its port
    /// accepts connections or its check succeeds.
    async fn keep_registered(&mut self) -> Infallible {
        let registration = match self.registration.take() {
            Some(registration) => registration,
            None => self.register_in_background().await,
        };
        let registration = self.registration.insert(registration);
        if let Some(health_check) = &self.health_check {
            return check::monitor(health_check, registration, self.session).await;
        }
        let key = format_key(registration.key());
        let mut reporter = RegistrationReporter::default();
        loop {
            tokio::select! {
                Some(()) = OptionFuture::from(self.pending_port.as_ref().map(wait_until_open)) => {
                    self.pending_port = None;
                    let status = self.args.instance.status.unwrap_or(Status::Up);
                    registration.update(|instance| instance.set_status(status));
                }
                state = registration.changed() => reporter.report_with_status(&mut self.session.output, &key, &state),
            }
        }
    }

    async fn deregister(self) {
        let Some(registration) = self.registration else { return };
        let key = format_key(registration.key());
        let error = match timeout(DEREGISTER_TIMEOUT, registration.close()).await {
            Ok(Ok(_)) => return,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {}", format_duration(DEREGISTER_TIMEOUT)),
        };
        let ttl = format_duration(self.args.instance.ttl.unwrap_or(DEFAULT_TTL));
        let note = format!("cannot deregister {key}: {error}; its lease expires within {ttl}");
        self.session.output.print_note(&note);
    }
}

/// Returns the host and number of the first port that isn't UDP.
fn tcp_port(instance: &v1::Instance) -> Option<(String, u16)> {
    let port = instance
        .ports
        .iter()
        .find(|port| !port.protocol.eq_ignore_ascii_case("udp"))?;
    Some((port_host(instance, port).into(), port.number.try_into().ok()?))
}

/// Returns true if a program listens on `port` at any IPv4 address of this host.
fn has_local_listener(port: u16) -> bool {
    let result = TcpSocket::new_v4().and_then(|socket| {
        // Ignore the connections of an earlier process that are still in TIME_WAIT.
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::UNSPECIFIED, port).into())
    });
    result.is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}

async fn accepts_connections((host, port): &(String, u16)) -> bool {
    let connect = TcpStream::connect((host.as_str(), *port));
    matches!(timeout(CONNECT_TIMEOUT, connect).await, Ok(Ok(_)))
}

async fn wait_until_open(tcp_port: &(String, u16)) {
    while !accepts_connections(tcp_port).await {
        tokio::time::sleep(PORT_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    fn port(number: i32, protocol: &str, address: &str) -> v1::Port {
        v1::Port {
            number,
            protocol: protocol.into(),
            address: address.into(),
            ..Default::default()
        }
    }

    #[test]
    fn tcp_port_skips_udp_ports() {
        let mut instance = v1::Instance {
            address: "10.0.0.7".into(),
            ports: vec![port(53, "UDP", ""), port(80, "tcp", ""), port(90, "", "10.0.0.8")],
            ..Default::default()
        };
        assert_eq!(tcp_port(&instance), Some(("10.0.0.7".into(), 80)));
        instance.ports.remove(1);
        assert_eq!(tcp_port(&instance), Some(("10.0.0.8".into(), 90)));
        instance.ports.truncate(1);
        assert_eq!(tcp_port(&instance), None);
    }

    #[tokio::test]
    async fn port_is_open_while_a_listener_exists() {
        // No other test uses this address, so the port stays free after the listener is dropped.
        let listener = TcpListener::bind("127.0.0.2:0").await.expect("a port");
        let number = listener.local_addr().expect("bound").port();
        let tcp_port = ("127.0.0.2".to_owned(), number);
        wait_until_open(&tcp_port).await;
        drop(listener);
        assert!(!accepts_connections(&tcp_port).await);
    }
}
