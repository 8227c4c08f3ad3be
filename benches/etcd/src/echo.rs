//! Measures gRPC overhead against a no-op server in a separate process.
//!
//! The server uses tonic's default settings and has a single method, which returns the requested number of bytes. This
//! gives a lower bound on the cost of a unary call, and so shows how much Roster adds on top of gRPC.

use std::{
    convert::Infallible,
    io::{BufRead as _, BufReader, Write as _},
    process::{Child, Command, Stdio},
    sync::Arc,
    time::Duration,
};

use clap::Args;
use roster_bench::measure::{
    CallError, ClosedLoopClient, Measurements, OperationStats, Processes, ProgressCounters, Report, Schedule,
    run_client,
};
use serde_json::{Map, json};
use tokio::{net::TcpListener, task::JoinSet};
use tonic::{
    Request, Response, Status,
    body::Body,
    codegen::{BoxFuture, Context, Poll, Service, http},
    server::{NamedService, UnaryService},
    transport::{Channel, Endpoint, Server, server::TcpIncoming},
};
use tonic_prost::ProstCodec;

use crate::error::{Error, ResultExt as _};

/// The number of clients that share a connection, as in the other workloads.
const CLIENTS_PER_CONNECTION: usize = 16;
const ECHO_METHOD_PATH: &str = "/bench.Echo/Call";
/// The maximum response payload: tonic's 4 MiB message limit, minus headroom for the field's tag and length.
const PAYLOAD_MAX_BYTES: u32 = (4 << 20) - 16;

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct EchoRequest {
    #[prost(uint32, tag = "1")]
    answer_bytes: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct EchoResponse {
    #[prost(bytes = "bytes", tag = "1")]
    payload: prost::bytes::Bytes,
}

/// Measures calls to a no-op server, and prints the same JSON object as `roster bench -o json`
#[derive(Args, Debug)]
pub(crate) struct EchoArgs {
    /// Number of clients, each with one call in flight
    #[arg(long, default_value_t = 16)]
    clients: usize,
    /// Duration of the measurement, in seconds
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Duration of the warm-up before the measurement, in seconds
    #[arg(long, default_value_t = 2)]
    warmup: u64,
    /// Length of each response, in bytes
    #[arg(long, value_name = "N", default_value_t = 0)]
    #[arg(value_parser = clap::value_parser!(u32).range(..=i64::from(PAYLOAD_MAX_BYTES)))]
    answer_bytes: u32,
}

/// Runs the server: prints its port, and exits when its standard input is closed
#[derive(Args, Debug)]
pub(crate) struct EchoServerArgs {}

/// The echo server process. Killed on drop.
struct EchoProcess {
    process: Child,
    port: String,
}

impl EchoProcess {
    fn start() -> Result<Self, Error> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("echo-server").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().context("cannot start the echo server")?;
        let mut port = String::new();
        if let Some(output) = process.stdout.take() {
            BufReader::new(output)
                .read_line(&mut port)
                .context("cannot read the port of the echo server")?;
        }
        let port = port.trim().to_owned();
        Ok(Self { process, port })
    }
}

impl Drop for EchoProcess {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

struct EchoClient {
    client: tonic::client::Grpc<Channel>,
    request: EchoRequest,
}

impl EchoClient {
    async fn send(&mut self) -> Result<EchoResponse, Status> {
        let ready = self.client.ready().await;
        ready.map_err(|error| Status::unavailable(error.to_string()))?;
        let method = http::uri::PathAndQuery::from_static(ECHO_METHOD_PATH);
        let codec = ProstCodec::<EchoRequest, EchoResponse>::default();
        let response = self.client.unary(Request::new(self.request), method, codec).await?;
        Ok(response.into_inner())
    }
}

impl ClosedLoopClient for EchoClient {
    async fn call(&mut self) -> Result<u64, CallError> {
        let response = self.send().await;
        let response = response.map_err(|status| CallError::new("FAILED", status.message()))?;
        if response.payload.len() != self.request.answer_bytes as usize {
            return Err(CallError::new("INCOMPLETE", "unexpected response payload length"));
        }
        Ok(1)
    }
}

/// The echo service, which has a single unary method.
#[derive(Clone)]
struct EchoService {
    payload: prost::bytes::Bytes,
}

impl EchoService {
    fn new() -> Self {
        let payload = vec![b'x'; PAYLOAD_MAX_BYTES as usize].into();
        Self { payload }
    }
}

impl NamedService for EchoService {
    const NAME: &'static str = "bench.Echo";
}

impl UnaryService<EchoRequest> for EchoService {
    type Response = EchoResponse;
    type Future = std::future::Ready<Result<Response<EchoResponse>, Status>>;

    fn call(&mut self, request: Request<EchoRequest>) -> Self::Future {
        let length = request.into_inner().answer_bytes as usize;
        let payload = self.payload.slice(..length.min(self.payload.len()));
        std::future::ready(Ok(Response::new(EchoResponse { payload })))
    }
}

impl Service<http::Request<Body>> for EchoService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let method = self.clone();
        Box::pin(async move {
            let mut grpc = tonic::server::Grpc::new(ProstCodec::<EchoResponse, EchoRequest>::default());
            Ok(grpc.unary(method, request).await)
        })
    }
}

impl EchoArgs {
    pub(crate) async fn run(self) -> Result<(), Error> {
        let echo = EchoProcess::start()?;
        let processes = Processes::new(&[echo.process.id()]).context("cannot measure the echo server")?;
        let uri =
            Endpoint::from_shared(format!("http://127.0.0.1:{}", echo.port)).context("invalid echo server address")?;
        let mut channels = Vec::new();
        for _ in 0..self.clients.div_ceil(CLIENTS_PER_CONNECTION) {
            channels.push(
                uri.clone()
                    .tcp_nodelay(true)
                    .connect()
                    .await
                    .context("cannot connect to the echo server")?,
            );
        }
        let seconds = Duration::from_secs;
        let schedule = Schedule::start(seconds(self.warmup), seconds(self.seconds));
        let mut tasks = JoinSet::new();
        for index in 0..self.clients {
            let client = EchoClient {
                client: tonic::client::Grpc::new(channels[index % channels.len()].clone()),
                request: EchoRequest {
                    answer_bytes: self.answer_bytes,
                },
            };
            tasks.spawn(run_client(client, schedule.clone(), Arc::<ProgressCounters>::default()));
        }
        tokio::time::sleep_until(schedule.measurement_start().into()).await;
        let start_usage = Some(processes.usage());
        let mut per_task = Vec::with_capacity(self.clients);
        while let Some(task) = tasks.join_next().await {
            per_task.push(task.context("a client failed")?.measured);
        }
        let mut parameters = Map::new();
        parameters.insert("clients".into(), json!(self.clients));
        parameters.insert("connections".into(), json!(channels.len()));
        parameters.insert("answer_bytes".into(), json!(self.answer_bytes));
        let report = Report {
            workload: "echo",
            parameters,
            interrupted: false,
            primary: OperationStats {
                name: "call",
                measurements: Measurements::merged(per_task),
                duration: schedule.measured_duration(),
            },
            secondary: Vec::new(),
            metrics: Vec::new(),
            server: processes.usage_since(start_usage),
            violation: None,
        };
        println!("{}", report.to_json());
        Ok(())
    }
}

impl EchoServerArgs {
    pub(crate) async fn run(self) -> Result<(), Error> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        println!("{}", listener.local_addr()?.port());
        std::io::stdout().flush()?;
        // Standard input closes when the parent process exits.
        let stdin_closed = tokio::task::spawn_blocking(|| std::io::stdin().lock().lines().for_each(drop));
        // `Server::tcp_nodelay` has no effect with `serve_with_incoming`, so set the option here.
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        let server = Server::builder()
            .add_service(EchoService::new())
            .serve_with_incoming(incoming);
        tokio::select! {
            result = server => result.context("the echo server failed"),
            _ = stdin_closed => Ok(()),
        }
    }
}
