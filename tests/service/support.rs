//! Shared test helpers: request builders and a client-side view of a watch.

use std::{
    collections::BTreeMap,
    io::{Read, Write},
    time::Duration,
};

use roster_core::wire::{
    ApiError,
    v1::{
        CancelWatch, CreateWatch, Instance, InstanceKey, ListRequest, Position, RegisterRequest, RegisterResponse,
        Selector, Services, WatchManyRequest, WatchRequest, WatchResponse, change, register_request::Hold,
        registry_client::RegistryClient, selector::Scope, watch_many_request::Request, watch_response::Kind,
    },
};
use roster_harness::in_process::TIMEOUT;
use tonic::{Status, Streaming, transport::Channel};

/// Requests a page on a new connection, and returns the body of the response.
pub(crate) fn fetch_page(mut connection: impl Read + Write, path: &str) -> String {
    // In HTTP/1.0, the body isn't chunked, and ends with the connection.
    let request = format!("GET {path} HTTP/1.0\r\nhost: localhost\r\n\r\n");
    connection.write_all(request.as_bytes()).expect("the node reads");
    let response = std::io::read_to_string(connection).expect("the node responds with text");
    let (_head, body) = response.split_once("\r\n\r\n").expect("the response is complete");
    body.to_owned()
}

/// Returns a selector that matches one service.
pub(crate) fn service_selector(service: &str) -> Selector {
    let names = vec![service.to_owned()];
    Selector {
        scope: Some(Scope::Services(Services { names })),
        ..Selector::default()
    }
}

/// Returns a request to watch one service, with a PROGRESS message every 100 ms.
pub(crate) fn watch_service_request(service: &str) -> WatchRequest {
    WatchRequest {
        selector: Some(service_selector(service)),
        progress_interval: Some(proto_duration(Duration::from_millis(100))),
        ..WatchRequest::default()
    }
}

pub(crate) fn proto_duration(duration: Duration) -> prost_types::Duration {
    prost_types::Duration::try_from(duration).expect("the duration is in range")
}

pub(crate) fn key(service: &str, id: &str) -> InstanceKey {
    InstanceKey {
        service: service.to_owned(),
        id: id.to_owned(),
        ..InstanceKey::default()
    }
}

/// Returns an instance with `bytes` of metadata, split into values of at most 4,000 bytes.
pub(crate) fn new_instance(service: &str, id: &str, bytes: usize) -> Instance {
    let mut instance = Instance {
        key: Some(key(service, id)),
        address: "10.0.0.1".to_owned(),
        ..Instance::default()
    };
    let full_values = (0..bytes / 4_000).map(|_| 4_000);
    for (index, length) in full_values.chain([bytes % 4_000]).enumerate() {
        instance.metadata.insert(format!("k{index:02}"), "x".repeat(length));
    }
    instance
}

/// Returns a request to register an instance with a dedicated lease and the default TTL.
pub(crate) fn register_request(service: &str, id: &str) -> RegisterRequest {
    RegisterRequest {
        instance: Some(new_instance(service, id, 0)),
        ..RegisterRequest::default()
    }
}

/// Returns a request to list all instances.
pub(crate) fn list_all_request() -> ListRequest {
    let selector = Selector {
        all_namespaces: true,
        scope: Some(Scope::AllServices(true)),
        ..Selector::default()
    };
    ListRequest {
        selector: Some(selector),
        page_size: 5_000,
        ..ListRequest::default()
    }
}

pub(crate) fn create_watch_request(watch_id: i64, watch: WatchRequest) -> WatchManyRequest {
    let create = CreateWatch {
        watch_id,
        watch: Some(watch),
    };
    WatchManyRequest {
        request: Some(Request::Create(create)),
    }
}

pub(crate) fn cancel_watch_request(watch_id: i64) -> WatchManyRequest {
    WatchManyRequest {
        request: Some(Request::Cancel(CancelWatch { watch_id })),
    }
}

/// Registers a permanent instance.
pub(crate) async fn put(client: &mut RegistryClient<Channel>, instance: Instance) -> RegisterResponse {
    let request = RegisterRequest {
        instance: Some(instance),
        hold: Some(Hold::Permanent(true)),
        ..RegisterRequest::default()
    };
    client
        .register(request)
        .await
        .expect("the registration succeeds")
        .into_inner()
}

/// Returns the next message of a stream.
pub(crate) async fn next_message<T>(stream: &mut Streaming<T>) -> Result<T, Status> {
    let message = tokio::time::timeout(TIMEOUT, stream.message()).await;
    let message = message.expect("a message arrives in time")?;
    message.ok_or_else(|| Status::ok("the stream ended"))
}

/// Returns the next message that isn't PROGRESS.
pub(crate) async fn next_skipping_progress(stream: &mut Streaming<WatchResponse>) -> WatchResponse {
    loop {
        let message = next_message(stream).await.expect("the watch is open");
        if message.kind() != Kind::Progress {
            return message;
        }
    }
}

/// Returns the details of an error.
pub(crate) fn error_detail(status: &Status) -> ApiError {
    ApiError::from_status(status).unwrap_or_else(|| panic!("no details: {status:?}"))
}

/// A client-side copy of the watched instances. Validates each watch message as it is applied.
#[derive(Default)]
pub(crate) struct View {
    pub(crate) records: BTreeMap<String, Instance>,
    pub(crate) position: Option<Position>,
    pub(crate) resets: usize,
    staged: Vec<WatchResponse>,
}

impl View {
    pub(crate) fn apply(&mut self, message: WatchResponse) {
        assert!(message.header.is_some(), "every message has a header");
        match message.kind() {
            Kind::Progress => {
                assert!(
                    self.staged.is_empty(),
                    "received PROGRESS in the middle of a multi-message update"
                );
                self.advance_position(&message);
            }
            Kind::Snapshot | Kind::Changes => {
                assert_eq!(message.position.is_none(), message.more);
                let more = message.more;
                self.staged.push(message);
                if !more {
                    self.apply_step();
                }
            }
            kind => panic!("{kind:?}"),
        }
    }

    fn apply_step(&mut self) {
        let step = std::mem::take(&mut self.staged);
        let (first, last) = (&step[0], &step[step.len() - 1]);
        if first.kind() == Kind::Snapshot {
            self.resets += usize::from(first.reset.is_some());
            self.records.clear();
        }
        for change in step.iter().flat_map(|message| message.changes.iter()) {
            match change.kind() {
                change::Kind::Put => {
                    let instance = change.instance.clone().expect("a PUT has its record");
                    let id = instance.key.clone().expect("a record has a key").id;
                    self.records.insert(id, instance);
                }
                change::Kind::Remove => {
                    let key = change.removed.clone().expect("a REMOVE has its key");
                    assert!(self.records.remove(&key.id).is_some(), "{key:?} isn't in the view");
                }
                change::Kind::Unspecified => panic!("change has no kind"),
            }
        }
        self.advance_position(last);
    }

    fn advance_position(&mut self, message: &WatchResponse) {
        let position = message
            .position
            .clone()
            .expect("the last message of an update has a position");
        let header = message.header.as_ref().expect("the response has a header");
        assert_eq!(position.revision, header.revision);
        let before = self.position.as_ref().map_or(0, |position| position.revision);
        assert!(
            position.revision >= before,
            "revision went back from {before} to {}",
            position.revision
        );
        self.position = Some(position);
    }

    /// Applies messages until the view has reached a revision.
    pub(crate) async fn read_until_revision(&mut self, stream: &mut Streaming<WatchResponse>, revision: i64) {
        while self
            .position
            .as_ref()
            .is_none_or(|position| position.revision < revision)
        {
            let message = next_message(stream).await.expect("the watch is open");
            self.apply(message);
        }
    }
}

/// Makes a renewal wait for its commit. If one of its leases is missing, a node would otherwise only wait 250 ms.
pub(crate) fn waiting_for_commit<T>(renewal: T) -> tonic::Request<T> {
    let (mut request, key) = (
        tonic::Request::new(renewal),
        roster_core::wire::lease::WAIT_FOR_COMMIT_KEY,
    );
    request
        .metadata_mut()
        .insert(key, "true".parse().expect("the value is ASCII"));
    request
}
