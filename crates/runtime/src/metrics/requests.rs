//! Counts and times the calls on the client port, and warns about slow ones.
//!
//! Every API on the client port is dispatched as a gRPC call, so these metrics cover Roster's API over gRPC and HTTP,
//! etcd's API and xDS. A streaming call is only timed until its stream opens.

use std::{cell::Cell, collections::HashMap, sync::Arc, time::Duration};

use foldhash::fast::FixedState;
use futures_util::TryFutureExt as _;
use http::Response;
use roster_api::error::code_name;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{Counter, Histogram, Page, stages::StageTimes};
use crate::throttle::Throttle;

const SLOW_CALL_THRESHOLD: Duration = Duration::from_secs(1);
/// The minimum interval between two warnings about slow calls.
const SLOW_CALL_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// The paths of the methods in `proto/`, one per line. `build.rs` writes the file.
const METHOD_PATHS: &str = include_str!(concat!(env!("OUT_DIR"), "/method_paths.txt"));
const HEALTH_PATHS: [&str; 2] = ["/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"];
/// The method label for requests whose path doesn't match a known method.
const OTHER_METHOD: &str = "other";
const CODE_COUNT: usize = Code::Unauthenticated as usize + 1;

tokio::task_local! {
    /// The call that the current task is serving.
    pub(super) static CALL: Call;
}

/// The metrics of all calls to one node.
#[derive(Debug)]
pub struct RequestMetrics {
    /// The first element is [`OTHER_METHOD`].
    methods: Vec<MethodMetrics>,
    /// The index in `methods` for each known path.
    indexes: HashMap<&'static str, usize, FixedState>,
    slow_call_log: Throttle,
    slow_calls: Counter,
}

#[derive(Debug, Default)]
struct MethodMetrics {
    label: &'static str,
    by_code: [Counter; CODE_COUNT],
    durations: Histogram,
}

impl Default for RequestMetrics {
    fn default() -> Self {
        let paths = || {
            [OTHER_METHOD]
                .into_iter()
                .chain(METHOD_PATHS.lines())
                .chain(HEALTH_PATHS)
        };
        let method = |path: &'static str| MethodMetrics {
            label: path.trim_start_matches('/').trim_start_matches("roster.v1."),
            ..MethodMetrics::default()
        };
        Self {
            methods: paths().map(method).collect(),
            indexes: paths().zip(0..).collect(),
            slow_call_log: Throttle::new(SLOW_CALL_LOG_INTERVAL),
            slow_calls: Counter::new(),
        }
    }
}

impl RequestMetrics {
    /// Starts timing a call. Pass the call's future to [`Call::measure`].
    pub fn start(self: &Arc<Self>, path: &str) -> Call {
        Call {
            metrics: Arc::clone(self),
            method: self.indexes.get(path).copied().unwrap_or(0),
            started_at: Cell::new(Some(Instant::now())),
            stages: StageTimes::default(),
        }
    }

    /// Adds the request metrics to `page`, omitting the methods and status codes that haven't occurred.
    pub fn add_to(&self, page: &mut Page) {
        let (mut counts, mut durations) = (Vec::new(), Vec::new());
        for method in &self.methods {
            let (label, sample) = (("method", method.label), method.durations.sample());
            let names = (0..).map(Code::from_i32).map(code_name);
            let by_code = names.zip(method.by_code.iter().map(Counter::value));
            let by_code = by_code.filter(|(_, count)| *count > 0);
            counts.extend(by_code.map(|(code, count)| ([label, ("code", code)], count)));
            durations.extend((sample.count() > 0).then_some(([label], sample)));
        }
        page.counters("requests", "Calls by method and gRPC status code", counts);
        page.histograms("request_duration_seconds", "The time to respond to a call", durations);
        page.counter("slow_requests", "Calls that took over 1 s", self.slow_calls.value());
    }
}

/// A call in progress. If it is dropped before it has a response, it counts as `CANCELLED`.
#[derive(Debug)]
pub struct Call {
    metrics: Arc<RequestMetrics>,
    method: usize,
    /// The start time of the call, or `None` once the call has been recorded.
    started_at: Cell<Option<Instant>>,
    pub(super) stages: StageTimes,
}

impl Call {
    /// Runs the call, and records its metrics when it returns a response.
    pub fn measure<B, E>(
        self,
        call: impl Future<Output = Result<Response<B>, E>>,
    ) -> impl Future<Output = Result<Response<B>, E>> {
        let record = |response: &Response<B>| {
            // A successful response has its status in the trailers, so a missing status header means OK.
            let status = response.headers().get(Status::GRPC_STATUS);
            let code = status.map_or(Code::Ok, |status| Code::from_bytes(status.as_bytes()));
            CALL.with(|call| call.record(code));
        };
        CALL.scope(self, call.inspect_ok(record))
    }

    fn record(&self, code: Code) {
        let Some(started_at) = self.started_at.take() else {
            return;
        };
        let (metrics, duration) = (&*self.metrics, started_at.elapsed());
        let method = &metrics.methods[self.method];
        method.by_code[code as usize].increment();
        method.durations.observe(duration);
        if duration > SLOW_CALL_THRESHOLD {
            metrics.slow_calls.increment();
            if metrics.slow_call_log.allow() {
                tracing::warn!(
                    target: "roster::metrics::requests",
                    method = %method.label,
                    code = %code_name(code),
                    duration_ms = duration.as_millis(),
                    stages = %self.stages.describe(duration),
                    slow_calls = metrics.slow_calls.value(),
                    "slow call"
                );
            }
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.record(Code::Cancelled);
    }
}

#[cfg(test)]
mod tests {
    use std::{convert::Infallible, future, io};

    use parking_lot::Mutex;
    use tokio::time::{sleep, timeout};

    use super::{super::Stage, *};

    type CallResult = Result<Response<()>, Infallible>;

    fn lines(metrics: &RequestMetrics, prefix: &str) -> Vec<String> {
        let mut page = Page::default();
        metrics.add_to(&mut page);
        let text = page.encode();
        let lines = text.lines().filter_map(|line| line.strip_prefix(prefix));
        lines.map(str::to_owned).collect()
    }

    #[tokio::test]
    async fn labels_do_not_depend_on_unknown_paths() {
        let metrics = Arc::new(RequestMetrics::default());
        let respond = async |path: &str, status: Option<Status>| {
            let response: CallResult = Ok(status.map_or_else(Response::default, Status::into_http));
            metrics.start(path).measure(future::ready(response)).await.unwrap();
        };
        respond("/roster.v1.Registry/List", None).await;
        respond("/etcdserverpb.KV/Put", Some(Status::unauthenticated(""))).await;
        for number in 0..100 {
            let path = format!("/roster.v1.Registry/List{number}");
            respond(&path, Some(Status::unimplemented(""))).await;
        }
        let expected = [
            r#"{method="other",code="UNIMPLEMENTED"} 100"#,
            r#"{method="Registry/List",code="OK"} 1"#,
            r#"{method="etcdserverpb.KV/Put",code="UNAUTHENTICATED"} 1"#,
        ];
        assert_eq!(lines(&metrics, "roster_requests_total"), expected);
        assert_eq!(lines(&metrics, "roster_request_duration_seconds_count").len(), 3);
    }

    #[derive(Clone, Default)]
    struct Log(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Log {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_slow_calls_are_logged_once_with_stages() {
        let (metrics, log) = (Arc::new(RequestMetrics::default()), Log::default());
        let writer = log.clone();
        let subscriber = tracing_subscriber::fmt().with_ansi(false);
        let _subscriber = tracing::subscriber::set_default(subscriber.with_writer(move || writer.clone()).finish());
        for _ in 0..2 {
            let call = metrics.start("/roster.v1.Registry/Register").measure(async {
                sleep(Duration::from_millis(100)).await;
                let mut timer = Stage::Commit.start();
                sleep(Duration::from_millis(300)).await;
                timer.split_off(Stage::Queue, Instant::now());
                future::pending::<CallResult>().await
            });
            timeout(Duration::from_secs(2), call).await.unwrap_err();
        }
        let log = String::from_utf8(log.0.lock().clone()).unwrap();
        let expected = "slow call method=Registry/Register code=CANCELLED duration_ms=2000 \
                        stages=queue:300ms,commit:1600ms,other:100ms slow_calls=1\n";
        assert!(log.ends_with(expected) && log.lines().count() == 1, "{log}");
        assert_eq!(lines(&metrics, "roster_slow_requests_total"), [" 2"]);
    }
}
