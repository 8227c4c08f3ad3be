//! An application that uses the client library: it registers an instance, and watches and looks up other instances.
//!
//! The library retries internally, so the test can't see individual attempts. Instead, each Register is recorded as one
//! attempt with an unknown outcome. That attempt stays open for as long as the library might still send the request.
//! Each response that the library exposes is recorded as an additional, completed attempt. Reads and the final
//! Deregister are recorded as one call each. The periods in which the library reports the instance as registered are
//! recorded as [`LeaseHeldPeriod`]s.

use std::{sync::Arc, time::Duration};

use rand::Rng as _;
use roster_client::{Client, Endpoint, Options, Registration, RegistrationState, WatchEvent, Watcher};
use roster_core::wire::v1::{self, watch_request::Start as WireStart};
use tokio::time::Instant;

use super::{
    classify::{HIDDEN_BY_LIBRARY, classify_library_call},
    reads::{age_ns, read_options},
    send::INVALID_REVISION,
    session::{LogicalCall, PendingAttempt, Session},
    steps::{AssemblyResult, StepAssembler, WatchRecording},
    test_data::{contended_key, key, key_to_wire, random_selector, random_service, record_from_wire, selector_to_wire},
};
use crate::history::{
    CallResult, Event, LeaseHeldPeriod, LeaseMode, MARK_KEY, Reply, Request, RunNanos, Selector, Start,
};

/// The interval for polling the registration's state.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The lifetime of a registration, in multiples of its TTL.
const LIFETIME_IN_TTLS: std::ops::Range<u32> = 1..6;
/// The duration of a watch.
const WATCH_DURATION: std::ops::Range<Duration> = Duration::from_secs(3)..Duration::from_secs(30);

/// Runs the client until it is stopped.
pub(super) async fn run(mut session: Session) {
    let authorities = session.target.nodes.iter().filter_map(|(_, uri)| uri.authority());
    let endpoints: Vec<String> = authorities.map(ToString::to_string).collect();
    let options = Options {
        timeout: session.options.deadline.end * 2,
        connector: session.target.connector.clone(),
        // The members advertise addresses that bypass this client's proxies.
        discover_members: false,
        // All randomness must come from the seed, and all time from the run's clock.
        random_start: false,
        jitter_seed: Some(session.rng.random()),
        clock: session.options.library_clock,
        ..Options::default()
    };
    let client = Client::new(endpoints.join(",").parse().expect("valid node addresses"), options);
    let (watch_session, read_session) = (session.fork(), session.fork());
    tokio::join!(
        register_repeatedly(session, client.clone()),
        watch_repeatedly(watch_session, client.clone()),
        read_repeatedly(read_session, client),
    );
}

/// Repeatedly registers an instance with a new incarnation, keeps it alive for a while, and ends the registration.
async fn register_repeatedly(mut session: Session, client: Client) {
    while session.is_running() {
        let key = if session.rng.random_bool(0.1) {
            contended_key(&mut session.rng, &session.options)
        } else {
            let service = random_service(&mut session.rng, &session.options);
            key(&service, &format!("l{}", session.client_id))
        };
        let (incarnation, ttl_ms) = (session.next_incarnation(), session.random_ttl_ms());
        let mut registration = LibraryRegistration::begin(&mut session, &client, key, incarnation, ttl_ms);
        let until = Instant::now() + Duration::from_millis(ttl_ms) * session.rng.random_range(LIFETIME_IN_TTLS);
        while session.is_running() && Instant::now() < until && !registration.poll_state(&session) {
            if session.rng.random_bool(0.01) {
                registration.update_instance(&mut session);
            }
            session.sleep(POLL_INTERVAL).await;
        }
        registration.end(&mut session).await;
        session.think().await;
    }
}

/// An instance registration that the client library maintains.
struct LibraryRegistration {
    key: String,
    incarnation: i64,
    ttl_ms: u64,
    registration: Registration,
    /// One Register call for each version of the instance. The library may send any of these calls until the
    /// registration ends.
    registers: Vec<(LogicalCall, PendingAttempt)>,
    /// The most recent Register response that the client library reported.
    last_response: Option<Arc<v1::RegisterResponse>>,
    held_period: Option<LeaseHeldPeriod>,
}

impl LibraryRegistration {
    fn begin(session: &mut Session, client: &Client, key: String, incarnation: i64, ttl_ms: u64) -> Self {
        let mut call = session.new_register(&key, incarnation, LeaseMode::Own { ttl_ms }, None);
        let open = session.begin_attempt(&mut call, None);
        let instance = call.fields.instance(&key, incarnation, mark_of(&call.request));
        Self {
            registration: Registration::spawn(client.clone(), instance, Some(Duration::from_millis(ttl_ms))),
            key,
            incarnation,
            ttl_ms,
            registers: vec![(call, open)],
            last_response: None,
            held_period: None,
        }
    }

    /// Changes the instance that the library should keep registered.
    fn update_instance(&mut self, session: &mut Session) {
        let ttl_ms = self.ttl_ms;
        let mut call = session.new_register(&self.key, self.incarnation, LeaseMode::Own { ttl_ms }, None);
        let open = session.begin_attempt(&mut call, None);
        let desired = call
            .fields
            .instance(&self.key, self.incarnation, mark_of(&call.request));
        self.registration.update(|instance| *instance = desired);
        self.registers.push((call, open));
    }

    /// Polls the registration's state. Returns true if the registration has ended.
    fn poll_state(&mut self, session: &Session) -> bool {
        let polled_at = session.recorder.now();
        let state = self.registration.state();
        match &state {
            RegistrationState::Registered { response, .. } => {
                let known = self
                    .last_response
                    .as_ref()
                    .is_some_and(|previous| Arc::ptr_eq(previous, response));
                if !known {
                    self.end_lease_held_period(session);
                    self.last_response = Some(Arc::clone(response));
                    self.record_response(session, response);
                }
                self.extend_lease_held_period(session, polled_at, response);
            }
            RegistrationState::Registering { .. } | RegistrationState::Lost | RegistrationState::Failed(_) => {
                self.end_lease_held_period(session);
            }
        }
        matches!(state, RegistrationState::Failed(_))
    }

    /// Records a Register response that the client library has reported.
    fn record_response(&mut self, session: &Session, response: &v1::RegisterResponse) {
        let instance = response.instance.clone().unwrap_or_default();
        let mark = instance.metadata.get(MARK_KEY).cloned().unwrap_or_default();
        let header = response.header.clone().unwrap_or_default();
        let matching = self
            .registers
            .iter_mut()
            .find(|(call, _)| mark_of(&call.request) == mark);
        // Each Register stores a unique value (`mark`) in the instance's metadata. If the value in the response isn't
        // one of ours, another client has updated the record, and the response can't be attributed to a call.
        let Some((call, open)) = matching else { return };
        session.begin_attempt_at(call, None, open.sent()).end(CallResult::Done {
            revision: header.revision,
            term: header.term,
            reply: Reply::Record(record_from_wire(instance)),
        });
    }

    /// Starts or extends the current [`LeaseHeldPeriod`]. `polled_at` must be taken before the state is read.
    fn extend_lease_held_period(&mut self, session: &Session, polled_at: RunNanos, response: &v1::RegisterResponse) {
        let period = self.held_period.get_or_insert_with(|| LeaseHeldPeriod {
            client: session.client_id,
            key: self.key.clone(),
            incarnation: self.incarnation,
            lease: response.instance.as_ref().map_or(0, |instance| instance.lease_id),
            ttl_ms: self.ttl_ms,
            from: session.recorder.now(),
            until: polled_at,
        });
        period.until = polled_at.max(period.from);
    }

    /// Ends and records the current [`LeaseHeldPeriod`], if any.
    fn end_lease_held_period(&mut self, session: &Session) {
        if let Some(period) = self.held_period.take() {
            session.recorder.record(Event::LeaseHeld(period));
        }
    }

    /// Deregisters the instance or lets it expire.
    async fn end(mut self, session: &mut Session) {
        self.end_lease_held_period(session);
        if session.rng.random_bool(0.6) {
            let mut deregister = session.new_call(Request::Deregister {
                key: self.key.clone(),
                incarnation: self.incarnation,
                expected: None,
            });
            let open = session.begin_attempt(&mut deregister, None);
            open.end(close_registration(self.registration).await);
        } else {
            drop(self.registration);
        }
        for (_, open) in self.registers {
            open.end(CallResult::Unknown {
                reason: HIDDEN_BY_LIBRARY.to_owned(),
            });
        }
    }
}

async fn close_registration(registration: Registration) -> CallResult {
    match registration.close().await {
        Ok(v1::DeregisterResponse {
            header: Some(header),
            existed,
        }) => CallResult::Done {
            revision: header.revision,
            term: header.term,
            reply: Reply::Removed { existed },
        },
        // Either a newer incarnation has replaced the instance, or it was never registered. The library doesn't say
        // which.
        Ok(_) => CallResult::Unknown {
            reason: HIDDEN_BY_LIBRARY.to_owned(),
        },
        Err(error) => classify_library_call(&error, false),
    }
}

fn mark_of(request: &Request) -> &str {
    match request {
        Request::Register { mark, .. } => mark,
        _ => "",
    }
}

/// Watches through the library, which fails over to other nodes automatically.
async fn watch_repeatedly(mut session: Session, client: Client) {
    while session.is_running() {
        let selector = random_selector(&mut session.rng, &session.options);
        let until = Instant::now() + session.rng.random_range(WATCH_DURATION);
        run_watch(&session, &client, selector, until).await;
        session.think().await;
    }
}

async fn run_watch(session: &Session, client: &Client, selector: Selector, until: Instant) {
    let recorder = &session.recorder;
    let watcher_id = recorder.next_id();
    let request = v1::WatchRequest {
        selector: Some(selector_to_wire(&selector)),
        start: Some(WireStart::Snapshot(true)),
        ..v1::WatchRequest::default()
    };
    let mut watcher = Watcher::new(client.clone(), request).without_view();
    let mut open = WatchRecording::begin(recorder, watcher_id, None, selector.clone(), Start::Snapshot);
    let mut assembler = StepAssembler::default();
    // The last revision delivered to the application, tracked independently of the library's resume position.
    let mut last_delivered: Option<i64> = None;
    loop {
        let event = tokio::select! {
            event = watcher.next() => event,
            () = tokio::time::sleep_until(until) => return open.end("LEFT"),
            () = session.stop.cancelled() => return,
        };
        let messages = match event {
            Ok(WatchEvent::Step(step)) => step.messages,
            Ok(WatchEvent::Progress(message)) => vec![message],
            Ok(WatchEvent::Resumed(endpoint)) => {
                open.set_node(node_name(session, &endpoint));
                continue;
            }
            Ok(WatchEvent::Interrupted(error)) => {
                open.end(error.to_string());
                let start = last_delivered.map_or(Start::Snapshot, Start::After);
                open = WatchRecording::begin(recorder, watcher_id, None, selector.clone(), start);
                continue;
            }
            Err(error) => return open.end(error.to_string()),
        };
        for message in messages {
            if let AssemblyResult::Step(step) = assembler.add(message, recorder.now()) {
                last_delivered = Some(step.revision);
                open.add_step(step);
            }
        }
    }
}

fn node_name(session: &Session, endpoint: &Endpoint) -> Option<String> {
    let address = endpoint.to_string();
    let mut nodes = session.target.nodes.iter();
    let node = nodes.find(|(_, uri)| uri.authority().is_some_and(|authority| *authority == *address.as_str()));
    node.map(|(name, _)| name.clone())
}

/// Sends Get and List requests through the library.
async fn read_repeatedly(mut session: Session, client: Client) {
    while session.is_running() {
        let (request, is_get) = if session.rng.random_bool(0.5) {
            let key = contended_key(&mut session.rng, &session.options);
            (get_request(key), true)
        } else {
            let selector = random_selector(&mut session.rng, &session.options);
            (list_request(selector), false)
        };
        let mut call = session.new_call(request);
        let open = session.begin_attempt(&mut call, None);
        let answer = if is_get {
            let request = v1::GetRequest {
                key: key_of(&call.request).map(key_to_wire),
                read: Some(read_options(false, None, 0)),
            };
            let answer = client.get(request).await;
            answer.map(|answer| (answer.header, answer.instance.into_iter().collect()))
        } else {
            let request = v1::ListRequest {
                selector: selector_of(&call.request).map(selector_to_wire),
                page_size: session.rng.random_range(0..9),
                ..v1::ListRequest::default()
            };
            let answer = client.list_all(request).await;
            answer.map(|answer| (answer.header, answer.instances))
        };
        open.end(match answer {
            Ok((header, instances)) => answer_from_read(header, instances),
            Err(error) => classify_library_call(&error, true),
        });
        let pause = session.rng.random_range(Duration::ZERO..session.options.think.end * 4);
        session.sleep(pause).await;
    }
}

fn answer_from_read(header: Option<v1::Header>, instances: Vec<v1::Instance>) -> CallResult {
    let reply = Reply::Read {
        stale: header.as_ref().is_some_and(|header| header.stale),
        age_ns: header.as_ref().and_then(age_ns),
        records: instances.into_iter().map(record_from_wire).collect(),
        rows: Vec::new(),
        partial: false,
    };
    CallResult::Done {
        revision: header.as_ref().map_or(INVALID_REVISION, |header| header.revision),
        term: header.map_or(0, |header| header.term),
        reply,
    }
}

fn get_request(key: String) -> Request {
    Request::Get {
        key,
        stale: false,
        max_age_ns: None,
        min_revision: 0,
    }
}

fn list_request(selector: Selector) -> Request {
    Request::List {
        selector,
        stale: false,
        max_age_ns: None,
        min_revision: 0,
    }
}

fn key_of(request: &Request) -> Option<&str> {
    match request {
        Request::Get { key, .. } => Some(key),
        _ => None,
    }
}

fn selector_of(request: &Request) -> Option<&Selector> {
    match request {
        Request::List { selector, .. } => Some(selector),
        _ => None,
    }
}
