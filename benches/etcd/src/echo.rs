//! Measures gRPC calls to a server that does nothing, in a process of its own.
//!
//! The server has tonic's default settings and a single method, which returns as many bytes as the request asks for.
//! Its cost is the minimum for any unary call. Everything beyond it in a call to Roster is Roster's own.

use std::{
    convert::Infallible,
    io::{BufRead as _, BufReader, Write as _},
    process::{Child, Command, Stdio},
    sync::Arc,
    time::Duration,
};

use clap::Args;
use roster_bench::measure::{
    CallError, Caller, LiveCounters, OperationStats, Processes, Report, Schedule, Tally, run_client,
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

use crate::problem::{Problem, While as _};

/// The number of clients that share a connection, as in the other workloads.
const CLIENTS_PER_CONNECTION: usize = 16;
const METHOD: &str = "/bench.Echo/Call";
/// The maximum length of a response. tonic's clients accept 4 MiB, including tag and length.
const ANSWER_MAX_BYTES: u32 = (4 << 20) - 16;

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct EchoRequest {
    #[prost(uint32, tag = "1")]
    answer_bytes: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct EchoResponse {
    #[prost(bytes = "bytes", tag = "1")]
    filling: prost::bytes::Bytes,
}

/// Measures calls to a server that does nothing, and prints the same JSON object as `roster bench -o json`
#[derive(Args, Debug)]
pub(crate) struct EchoArgs {
    /// Number of clients, each with one call at a time
    #[arg(long, default_value_t = 16)]
    clients: usize,
    /// Duration of the measurement, in seconds
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Duration of the warm-up before the measurement, in seconds
    #[arg(long, default_value_t = 2)]
    warmup: u64,
    /// Length of each response, in bytes
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=i64::from(ANSWER_MAX_BYTES)))]
    answer_bytes: u32,
}

/// Runs the server: prints its port, and exits when its standard input is closed
#[derive(Args, Debug)]
pub(crate) struct EchoServerArgs {}

/// The process of the server, which is killed when this value is dropped.
struct EchoProcess {
    process: Child,
    port: String,
}

impl EchoProcess {
    fn start() -> Result<Self, Problem> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("echo-server").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().when("cannot start the echo server")?;
        let mut port = String::new();
        if let Some(output) = process.stdout.take() {
            BufReader::new(output)
                .read_line(&mut port)
                .when("cannot read the port of the echo server")?;
        }
        let port = port.trim().to_owned();
        Ok(Self { process, port })
    }
}

impl Drop for EchoProcess {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ended = self.process.kill();
        let _reaped = self.process.wait();
    }
}

struct EchoClient {
    client: tonic::client::Grpc<Channel>,
    question: EchoRequest,
}

impl EchoClient {
    async fn ask(&mut self) -> Result<EchoResponse, Status> {
        let ready = self.client.ready().await;
        ready.map_err(|error| Status::unavailable(error.to_string()))?;
        let method = http::uri::PathAndQuery::from_static(METHOD);
        let codec = ProstCodec::<EchoRequest, EchoResponse>::default();
        let answer = self.client.unary(Request::new(self.question), method, codec).await?;
        Ok(answer.into_inner())
    }
}

impl Caller for EchoClient {
    async fn call(&mut self) -> Result<u64, CallError> {
        let answer = self.ask().await;
        let answer = answer.map_err(|status| CallError::new("FAILED", status.message()))?;
        if answer.filling.len() != self.question.answer_bytes as usize {
            return Err(CallError::new("INCOMPLETE", "the response has the wrong length"));
        }
        Ok(1)
    }
}

/// The server's only method.
#[derive(Clone)]
struct EchoService {
    filling: prost::bytes::Bytes,
}

impl EchoService {
    fn new() -> Self {
        let filling = vec![b'x'; ANSWER_MAX_BYTES as usize].into();
        Self { filling }
    }
}

impl NamedService for EchoService {
    const NAME: &'static str = "bench.Echo";
}

impl UnaryService<EchoRequest> for EchoService {
    type Response = EchoResponse;
    type Future = std::future::Ready<Result<Response<EchoResponse>, Status>>;

    fn call(&mut self, question: Request<EchoRequest>) -> Self::Future {
        let length = question.into_inner().answer_bytes as usize;
        let filling = self.filling.slice(..length.min(self.filling.len()));
        std::future::ready(Ok(Response::new(EchoResponse { filling })))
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
    pub(crate) async fn run(self) -> Result<(), Problem> {
        let echo = EchoProcess::start()?;
        let processes = Processes::new(&[echo.process.id()]).when("cannot measure the echo server")?;
        let uri = Endpoint::from_shared(format!("http://127.0.0.1:{}", echo.port))
            .when("invalid address of the echo server")?;
        let mut channels = Vec::new();
        for _ in 0..self.clients.div_ceil(CLIENTS_PER_CONNECTION) {
            channels.push(uri.clone().tcp_nodelay(true).connect().await.when("connect")?);
        }
        let seconds = Duration::from_secs;
        let schedule = Schedule::begin(seconds(self.warmup), seconds(self.seconds));
        let mut tasks = JoinSet::new();
        for number in 0..self.clients {
            let calling = EchoClient {
                client: tonic::client::Grpc::new(channels[number % channels.len()].clone()),
                question: EchoRequest {
                    answer_bytes: self.answer_bytes,
                },
            };
            tasks.spawn(run_client(calling, schedule.clone(), Arc::<LiveCounters>::default()));
        }
        tokio::time::sleep_until(schedule.measured_from().into()).await;
        let begin = Some(processes.usage());
        let mut called = Vec::with_capacity(self.clients);
        while let Some(task) = tasks.join_next().await {
            called.push(task.when("a client failed")?.measured);
        }
        let mut parameters = Map::new();
        parameters.insert("clients".into(), json!(self.clients));
        parameters.insert("connections".into(), json!(channels.len()));
        parameters.insert("answer_bytes".into(), json!(self.answer_bytes));
        let report = Report {
            workload: "echo",
            parameters,
            interrupted: false,
            main: OperationStats {
                name: "call",
                tally: Tally::merged(called),
                duration: schedule.measured(),
            },
            others: Vec::new(),
            facts: Vec::new(),
            server: processes.usage_since(begin),
            violation: None,
        };
        println!("{}", report.object());
        Ok(())
    }
}

impl EchoServerArgs {
    pub(crate) async fn run(self) -> Result<(), Problem> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        println!("{}", listener.local_addr()?.port());
        std::io::stdout().flush()?;
        // Standard input closes when the parent process exits.
        let orphaned = tokio::task::spawn_blocking(|| std::io::stdin().lock().lines().for_each(drop));
        // The option of the server's builder only applies to listeners that it opens itself.
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        let served = Server::builder()
            .add_service(EchoService::new())
            .serve_with_incoming(incoming);
        tokio::select! {
            served = served => served.when("the echo server failed"),
            _ = orphaned => Ok(()),
        }
    }
}
