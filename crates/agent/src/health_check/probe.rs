//! The probes of a health check: TCP, HTTP, gRPC and commands.

use std::{str::FromStr, time::Duration};

use http::{Response, Uri};
use http_body_util::BodyExt as _;
use hyper_util::rt::TokioIo;
use roster_api::{transport::ByteStream, v1};
use roster_client::host_port;
use serde::{Deserialize, Serialize};
use tokio::{process::Command, time::Instant};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, body::Body, transport::Endpoint};
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};
use tower::ServiceExt as _;

use super::{
    command,
    connection::{Dialer, INPUT_MAX_BYTES, RESPONSE_MAX_BYTES, limit_input, log_and_map_error},
    http_probe::{self, HttpOptions, HttpTarget},
    reach::Effect,
    summary,
    tls::Handshake,
};

const BODY_WAIT_MAX: Duration = Duration::from_secs(10);
const SYNTAX: &str = "tcp[://[HOST]:PORT], /PATH, http[s]://[HOST]:PORT/PATH, grpc[:SERVICE] or exec:COMMAND";

/// A probe as the user wrote it. An omitted host or port may be filled in from the instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeSpec {
    Tcp,
    /// A connection to this host and port. An empty host means the instance's address.
    TcpAt(String, u16),
    /// An HTTP request. An empty host means the instance's address, and port 0 its HTTP port.
    Http(HttpTarget),
    Grpc {
        service: String,
    },
    Exec {
        command: String,
    },
}

impl FromStr for ProbeSpec {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // A URL may have a password before its `@`.
        let quoted = text
            .rfind('@')
            .map_or_else(|| text.into(), |at| format!("…{}", &text[at..]));
        let invalid = || format!("invalid check {quoted:?}: expected {SYNTAX}");
        if text.starts_with('/') {
            let target = HttpTarget::parse(&format!("http://:1{text}")).ok_or_else(invalid)?;
            return Ok(Self::Http(HttpTarget { port: 0, ..target }));
        }
        let (kind, rest) = text.split_once(':').unwrap_or((text, ""));
        match (kind.to_ascii_lowercase().as_str(), rest) {
            ("tcp", "") => Ok(Self::Tcp),
            ("tcp", address) => {
                let (host, port) = address.trim_start_matches("//").rsplit_once(':').ok_or_else(invalid)?;
                let port = port.parse().ok().filter(|port| *port > 0).ok_or_else(invalid)?;
                Ok(Self::TcpAt(host.trim_matches(['[', ']']).into(), port))
            }
            ("grpc", service) => Ok(Self::Grpc {
                service: service.into(),
            }),
            ("exec", command) if !command.trim().is_empty() => Ok(Self::Exec {
                command: command.into(),
            }),
            ("http" | "https", _) => HttpTarget::parse(text).map(Self::Http).ok_or_else(invalid),
            _ => Err(invalid()),
        }
    }
}

impl ProbeSpec {
    /// Returns the options of an HTTP probe, or `None` for another kind.
    pub fn http_options(&mut self) -> Option<&mut HttpOptions> {
        match self {
            Self::Http(target) => Some(&mut target.options),
            Self::Tcp | Self::TcpAt(..) | Self::Grpc { .. } | Self::Exec { .. } => None,
        }
    }

    /// Fills in the host and the port from the instance. Returns `None` if the probe needs a TCP port and the instance
    /// has none.
    pub fn resolve(&self, address: &str, ports: &[v1::Port]) -> Option<Probe> {
        let tcp_ports = || ports.iter().filter(|port| !port.protocol.eq_ignore_ascii_case("udp"));
        let to_address = |port: &v1::Port| {
            host_port(
                if port.address.is_empty() {
                    address
                } else {
                    &port.address
                },
                port.number,
            )
        };
        Some(match self.clone() {
            Self::Tcp => Probe::Tcp {
                address: to_address(tcp_ports().next()?),
            },
            Self::TcpAt(host, port) => Probe::Tcp {
                address: host_port(if host.is_empty() { address } else { &host }, port.into()),
            },
            Self::Http(HttpTarget {
                port: 0,
                path,
                mut options,
                ..
            }) => {
                let port = tcp_ports().find(|port| port.name == "http").or(tcp_ports().next())?;
                options.uses_tls = [&port.name, &port.protocol].iter().any(|it| *it == "https");
                let address = to_address(port);
                Probe::Http { address, path, options }
            }
            Self::Http(HttpTarget {
                host,
                port,
                path,
                options,
            }) => {
                let address = host_port(if host.is_empty() { address } else { &host }, port.into());
                Probe::Http { address, path, options }
            }
            Self::Grpc { service } => {
                let port = tcp_ports().find(|port| port.name == "grpc").or(tcp_ports().next())?;
                Probe::Grpc {
                    address: to_address(port),
                    service,
                    tls: None,
                }
            }
            Self::Exec { command } => Probe::Exec { command },
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Probe {
    /// Succeeds if the address accepts a connection.
    Tcp { address: String },
    /// Succeeds if the address completes a TLS handshake.
    Tls { address: String, tls: ProbeTls },
    /// Succeeds if the request returns a 2xx status.
    Http {
        address: String,
        path: String,
        #[serde(default)]
        options: HttpOptions,
    },
    /// Succeeds if the standard gRPC health service reports SERVING.
    Grpc {
        address: String,
        service: String,
        #[serde(default)]
        tls: Option<ProbeTls>,
    },
    /// Succeeds if the shell command exits with 0.
    Exec { command: String },
    /// Succeeds if the program, which runs without a shell, exits with 0.
    Script { program: String, arguments: Vec<String> },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeTls {
    pub(crate) skip_verify: bool,
    /// The name that the certificate must have, which is the probe's host by default.
    pub(crate) server_name: Option<String>,
}

impl ProbeTls {
    fn handshake<'a>(&'a self, address: &'a str, is_http2: bool) -> Handshake<'a> {
        let (host, _) = address.rsplit_once(':').unwrap_or_default();
        Handshake {
            server_name: self.server_name.as_deref().unwrap_or(host.trim_matches(['[', ']'])),
            skip_verify: self.skip_verify,
            presents_certificate: true,
            is_http2,
        }
    }
}

impl Probe {
    /// Makes a probe of the host `old` go to `new`.
    pub(crate) fn replace_host(&mut self, old: &str, new: &str) {
        if let Self::Tcp { address }
        | Self::Tls { address, .. }
        | Self::Http { address, .. }
        | Self::Grpc { address, .. } = self
            && let Some(port) = address.rsplit(':').next().and_then(|port| port.parse().ok())
            && *address == host_port(old, port)
        {
            *address = host_port(new, port);
        }
    }

    /// Returns true if a failure of [`Self::run`] is only a warning, as in Consul.
    pub(super) fn is_warning(&self, reason: &str) -> bool {
        matches!(
            (self, summary(reason)),
            (Self::Http { .. }, "http 429") | (Self::Script { .. }, "exit 1")
        )
    }

    /// Runs the probe once, on a new connection. On failure, returns a short reason. It never includes a response,
    /// which whoever registers a check might not be allowed to read.
    pub(super) async fn run(&self, dialer: &Dialer, timeout: Duration) -> Result<(), String> {
        let body_deadline = Instant::now() + timeout.min(BODY_WAIT_MAX) / 10 * 9;
        let probe = async {
            match self {
                Self::Tcp { address } => dialer.connect(address, Effect::Read).await.map(drop),
                Self::Tls { address, tls } => {
                    let stream = limit_input(dialer.connect(address, Effect::Read).await?, INPUT_MAX_BYTES);
                    Box::pin(dialer.handshake(stream, tls.handshake(address, false)))
                        .await
                        .map(drop)
                }
                Self::Http { address, path, options } => {
                    http_probe::run(dialer, address, path, options, body_deadline).await
                }
                Self::Grpc { address, service, tls } => grpc_check(dialer, address, service, tls.as_ref()).await,
                Self::Exec { command } => command::run(Command::new("sh").args(["-c", command]), timeout).await,
                Self::Script { program, arguments } => {
                    command::run(Command::new(program).args(arguments), timeout).await
                }
            }
        };
        // A command reports its own timeout, with its output.
        if matches!(self, Self::Exec { .. } | Self::Script { .. }) {
            return probe.await;
        }
        tokio::time::timeout(timeout, probe)
            .await
            .unwrap_or_else(|_| Err("timeout".into()))
    }
}

async fn grpc_check(dialer: &Dialer, address: &str, service: &str, tls: Option<&ProbeTls>) -> Result<(), String> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(log_and_map_error("invalid address"))?;
    let mut endpoint = endpoint.initial_stream_window_size(u32::from(RESPONSE_MAX_BYTES));
    let stream = dialer.connect(address, Effect::Read).await?;
    stream.set_nodelay(true).map_err(log_and_map_error("cannot connect"))?;
    let mut stream: Box<dyn ByteStream> = Box::new(limit_input(stream, INPUT_MAX_BYTES));
    if let Some(tls) = tls {
        stream = Box::new(Box::pin(dialer.handshake(stream, tls.handshake(address, true))).await?);
        let origin = format!("https://{address}").parse::<Uri>();
        endpoint = endpoint.origin(origin.map_err(log_and_map_error("invalid address"))?);
    }
    let mut stream = Some(TokioIo::new(stream));
    let connector = tower::service_fn(move |_: Uri| std::future::ready(stream.take().ok_or("connection closed")));
    let probe_ended = CancellationToken::new();
    let endpoint = endpoint.executor(ProbeExecutor(probe_ended.clone()));
    let _guard = probe_ended.drop_guard();
    let channel = endpoint
        .connect_with_connector(connector)
        .await
        .map_err(log_and_map_error("cannot connect"))?;
    let response = HealthClient::new(channel.map_response(without_error_details))
        .max_decoding_message_size(RESPONSE_MAX_BYTES.into())
        .check(HealthCheckRequest {
            service: service.into(),
        })
        .await;
    let response = response.map_err(|status| match status.code() {
        Code::Unimplemented => "no grpc.health.v1 service".into(),
        code => format!("grpc {}", roster_client::code_name(code)),
    })?;
    match response.get_ref().status() {
        ServingStatus::Serving => Ok(()),
        status => Err(format!("grpc {}", status.as_str_name())),
    }
}

/// Runs the background tasks of a gRPC connection, and cancels them when the probe ends. A graceful close would hang
/// forever if the target stopped reading.
struct ProbeExecutor(CancellationToken);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for ProbeExecutor {
    fn execute(&self, task: F) {
        tokio::spawn(self.0.clone().run_until_cancelled_owned(task));
    }
}

/// Removes the details of a gRPC error, because tonic panics if they aren't valid Base64.
fn without_error_details(mut response: Response<Body>) -> Response<Body> {
    response.headers_mut().remove(Status::GRPC_STATUS_DETAILS);
    response.map(|body| {
        Body::new(body.map_frame(|mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                trailers.remove(Status::GRPC_STATUS_DETAILS);
            }
            frame
        }))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);
    static DIALER: LazyLock<Dialer> = LazyLock::new(Dialer::default);

    fn resolve(text: &str) -> Option<Probe> {
        let ports = ["dns=53/udp", "http=80", "grpc=90"].map(|text| {
            let (name, rest) = text.split_once('=').unwrap();
            let (number, protocol) = rest.split_once('/').unwrap_or((rest, ""));
            v1::Port {
                name: name.into(),
                number: number.parse().unwrap(),
                protocol: protocol.into(),
                address: String::new(),
            }
        });
        text.parse::<ProbeSpec>().ok()?.resolve("::1", &ports)
    }

    #[test]
    fn probes_default_to_the_instance_address() {
        let http = |address: &str, path: &str| {
            Some(Probe::Http {
                address: address.into(),
                path: path.into(),
                options: HttpOptions::default(),
            })
        };
        assert_eq!(
            resolve("tcp"),
            Some(Probe::Tcp {
                address: "[::1]:80".into()
            })
        );
        assert_eq!(
            resolve("grpc:a.B"),
            Some(Probe::Grpc {
                address: "[::1]:90".into(),
                service: "a.B".into(),
                tls: None
            })
        );
        assert_eq!(resolve("http://:81/health?full"), http("[::1]:81", "/health?full"));
        assert_eq!(resolve("http://web:/a b?\"ä\""), http("web:80", "/a%20b?%22%C3%A4%22"));
        assert_eq!(resolve("http://web"), http("web:80", "/"));
        assert_eq!(resolve("http://[::2]:81"), http("[::2]:81", "/"));
        assert_eq!(ProbeSpec::Tcp.resolve("::1", &[]), None);
        for text in [
            "",
            "tcp:80",
            "exec:",
            "http:8080",
            "http://:0/",
            "http://:99999/",
            "ftp://b/",
        ] {
            assert_eq!(resolve(text), None, "{text:?}");
        }
    }

    #[tokio::test]
    async fn http_probe_requires_a_2xx_status() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let probe = Probe::Http {
            address: listener.local_addr().unwrap().to_string(),
            path: "/".into(),
            options: HttpOptions::default(),
        };
        for (response, expected) in [
            ("HTTP/1.1 204 No Content\r\n\r\n", Ok(())),
            ("HTTP/1.0 200 OK\r\n\r\nbody", Ok(())),
            ("HTTP/1.1 200 OK\r\nA: b\r\n c\r\nD : e\r\nF G: h\r\n\r\n", Ok(())),
            ("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\ncut", Ok(())),
            ("HTTP/1.1 302 Found\r\n\r\n", Err("http 302")),
            ("secret\r\n", Err("no http response")),
            ("", Err("no http response")),
        ] {
            let serve = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                assert!(stream.read(&mut [0; 1_024]).await.unwrap() > 0);
                stream.write_all(response.as_bytes()).await.unwrap();
            };
            let (result, ()) = tokio::join!(probe.run(&DIALER, TIMEOUT), serve);
            assert_eq!(result, expected.map_err(String::from), "{response:?}");
        }
        assert_eq!(
            probe.run(&DIALER, Duration::from_millis(50)).await,
            Err("timeout".into())
        );
    }

    #[tokio::test]
    async fn grpc_probe_ignores_invalid_error_details() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let respond = async |request: bytes::Bytes| {
            let error = [(Status::GRPC_STATUS, "14"), (Status::GRPC_STATUS_DETAILS, "!")];
            let error = http::HeaderMap::from_iter(error.map(|(key, value)| (key, value.parse().unwrap())));
            if request.ends_with(b"headers") {
                return (error, axum::body::Body::empty());
            }
            let body = String::new().with_trailers(std::future::ready(Some(Ok(error))));
            (http::HeaderMap::new(), axum::body::Body::new(body))
        };
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(respond)).into_future());
        for place in ["headers", "trailers"] {
            assert_eq!(
                grpc_check(&DIALER, &address, place, None).await,
                Err("grpc UNAVAILABLE".into())
            );
        }
    }

    #[tokio::test]
    async fn probes_reject_large_responses() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let header = async || ([("large", "a".repeat(3 * usize::from(RESPONSE_MAX_BYTES)))], "");
        // A gRPC message header that declares a length of 1 MiB.
        let message = async || &[0_u8, 0, 0x10, 0, 0][..];
        let router = axum::Router::new().route("/", axum::routing::get(header));
        tokio::spawn(axum::serve(listener, router.fallback(message)).into_future());
        assert_eq!(
            http_probe::run(&DIALER, &address, "/", &HttpOptions::default(), Instant::now()).await,
            Err("http headers too large".into())
        );
        assert_eq!(
            grpc_check(&DIALER, &address, "", None).await,
            Err("grpc OUT_OF_RANGE".into())
        );
    }

    #[tokio::test]
    async fn abandoned_command_is_killed_with_its_children() {
        // The grandchild keeps a connection open for as long as it lives.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let probe = resolve(&format!(
            "exec:bash -c 'exec sleep 60 3<>/dev/tcp/127.0.0.1/{port}' & wait"
        ))
        .unwrap();
        let mut stream = tokio::select! {
            result = probe.run(&DIALER, TIMEOUT) => panic!("the probe ended: {result:?}"),
            accepted = listener.accept() => accepted.unwrap().0,
        };
        assert_eq!(
            tokio::time::timeout(TIMEOUT, stream.read(&mut [0]))
                .await
                .unwrap()
                .unwrap(),
            0
        );
    }

    #[tokio::test]
    async fn grpc_probe_disconnects_target_that_never_reads() {
        const SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";
        const PING: &[u8] = b"\0\0\x08\x06\0\0\0\0\0pingping";
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, pings) = (listener.local_addr().unwrap().to_string(), PING.repeat(1_000));
        let flood = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(SETTINGS).await.unwrap();
            while stream.write_all(&pings).await.is_ok() {}
        };
        let both = async { tokio::join!(grpc_check(&DIALER, &address, "", None), flood) };
        let (result, ()) = tokio::time::timeout(TIMEOUT, both).await.unwrap();
        result.unwrap_err();
    }
}
