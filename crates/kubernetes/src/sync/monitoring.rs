//! Serves the sync's metrics, and its checks for readiness and liveness.

use std::{
    convert::Infallible,
    time::{Duration, SystemTime},
};

use futures_util::{StreamExt as _, future, stream};
use http::{HeaderValue, Response, StatusCode, header::CONTENT_TYPE};
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
    time::timeout,
};

use crate::{
    listen,
    metrics::{Page, add_process_metrics},
};

const CONNECTIONS_MAX: usize = 64;
/// A connection serves one request, within this time.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
const HEADERS_MAX_BYTES: usize = 32 << 10;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Status {
    pub(super) follows_kubernetes: bool,
    pub(super) follows_roster: bool,
    pub(super) instances: usize,
    pub(super) differences: usize,
    pub(super) problems: usize,
    pub(super) writes: u64,
    pub(super) lists: u64,
}

impl Status {
    fn plus(self, other: Self) -> Self {
        Self {
            follows_kubernetes: self.follows_kubernetes && other.follows_kubernetes,
            follows_roster: self.follows_roster && other.follows_roster,
            instances: self.instances + other.instances,
            differences: self.differences + other.differences,
            problems: self.problems + other.problems,
            writes: self.writes + other.writes,
            lists: self.lists + other.lists,
        }
    }
}

pub(super) async fn serve(listener: Option<TcpListener>, statuses: &[watch::Receiver<Status>]) -> Infallible {
    if let Some(listener) = &listener {
        let started_at = SystemTime::now();
        let log = |error| tracing::debug!(target: "roster::sync", %error, "cannot accept a connection");
        let connections = stream::repeat(()).then(|()| listen::accept(listener, Ok, log));
        connections
            .for_each_concurrent(CONNECTIONS_MAX, |(stream, _)| answer(stream, statuses, started_at))
            .await;
    }
    future::pending().await
}

async fn answer(stream: TcpStream, statuses: &[watch::Receiver<Status>], started_at: SystemTime) {
    let service = service_fn(|request| {
        let status = statuses
            .iter()
            .map(|it| *it.borrow())
            .reduce(Status::plus)
            .unwrap_or_default();
        future::ok::<_, Infallible>(respond(request.uri().path(), &status, started_at))
    });
    let mut builder = http1::Builder::new();
    builder.keep_alive(false).max_buf_size(HEADERS_MAX_BYTES);
    let connection = builder.serve_connection(TokioIo::new(stream), service);
    // A failure only concerns the client.
    timeout(CONNECTION_TIMEOUT, connection).await.ok();
}

fn respond(path: &str, status: &Status, started_at: SystemTime) -> Response<String> {
    const TEXT: &str = "text/plain; charset=utf-8";
    let unavailable = |text: &str| (StatusCode::SERVICE_UNAVAILABLE, TEXT, text.to_owned());
    let (code, content_type, body) = match path {
        "/metrics" => (StatusCode::OK, Page::CONTENT_TYPE, page(status, started_at).encode()),
        "/readyz" if !status.follows_roster => unavailable("the sync doesn't follow Roster; see its log\n"),
        "/readyz" if !status.follows_kubernetes => unavailable("the sync doesn't follow Kubernetes; see its log\n"),
        "/readyz" | "/livez" => (StatusCode::OK, TEXT, "ok\n".into()),
        _ => (
            StatusCode::NOT_FOUND,
            TEXT,
            "expected /metrics, /readyz or /livez\n".into(),
        ),
    };
    let mut response = Response::new(body);
    *response.status_mut() = code;
    let content_type = HeaderValue::from_static(content_type);
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

fn page(status: &Status, started_at: SystemTime) -> Page {
    let mut page = Page::default();
    let gauges = [
        (
            "kubernetes_up",
            "1 while the sync follows Kubernetes",
            status.follows_kubernetes.into(),
        ),
        (
            "cluster_up",
            "1 while the sync follows Roster",
            status.follows_roster.into(),
        ),
        ("instances", "Registered instances", status.instances),
        (
            "differences",
            "Instances that differ from their endpoint",
            status.differences,
        ),
        (
            "problems",
            "Names, labels and instances that Roster can't store or refuses",
            status.problems,
        ),
    ];
    for (name, help, value) in gauges {
        page.gauge(&format!("sync_{name}"), help, i64::try_from(value).unwrap_or(i64::MAX));
    }
    page.counter("sync_writes", "Writes that Roster has applied", status.writes);
    page.counter("sync_lists", "Complete lists of Kubernetes", status.lists);
    add_process_metrics(&mut page, started_at);
    page
}
