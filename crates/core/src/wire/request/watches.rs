//! Validates Watch and WatchMany requests.

use std::time::Duration;

use crate::{
    model::{Position, Scope, Selector},
    wire::{
        FieldErrors,
        field::{Path, Validator},
        time::duration_to_proto,
        v1,
    },
};

/// The default interval between progress messages.
pub const DEFAULT_PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// The default interval between the progress messages that the watches of a stream share.
const DEFAULT_SHARED_PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
pub const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
pub const MAX_PROGRESS_INTERVAL: Duration = Duration::from_secs(3_600);
/// The default `max_age` of a watch: the maximum staleness of the node's state before the watch fails.
pub const DEFAULT_WATCH_MAX_AGE: Duration = Duration::from_secs(10);
/// The lowest `max_age` that a client may request. A node confirms that its state is current only about every 500 ms,
/// so a lower value would terminate watches on healthy nodes.
pub const WATCH_MAX_AGE_LOWER_BOUND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchStart {
    /// A snapshot of the selected instances, followed by their changes.
    Snapshot,
    /// The changes after a position. If they aren't available, the watch is reset with a snapshot.
    After(Position),
    /// Future changes only, without a snapshot.
    Now,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watch {
    pub selector: Selector,
    pub only_readable: bool,
    pub start: WatchStart,
    /// The time since the client received the position in `start`, if the client has said so.
    pub position_age: Option<Duration>,
    /// The interval between progress messages on an idle watch.
    pub progress_interval: Duration,
    /// The maximum age of the node's state before the watch fails, or `None` for no limit.
    pub max_age: Option<Duration>,
}

/// Validates a Watch request. Field paths in errors are prefixed with `path`, which is [`Path::Root`] for Watch and
/// `create.watch` for WatchMany.
pub fn watch(request: v1::WatchRequest, path: &Path<'_>) -> Result<Watch, FieldErrors> {
    Validator::run(|validator| validator.watch(path, request))
}

/// Validates a WatchServices request, and returns it as a watch of all instances of those services.
pub fn watch_services(request: &v1::WatchServicesRequest) -> Result<Watch, FieldErrors> {
    let root = Path::Root;
    Validator::run(|validator| {
        let namespace = validator.namespaces(&root, &request.namespace, request.all_namespaces);
        let interval = validator.progress_interval(&root.field("progress_interval"), request.progress_interval);
        let max_age = validator.watch_max_age(&root.field("max_age"), request.max_age);
        Some(Watch {
            selector: Selector::new(namespace?, Scope::All),
            only_readable: request.only_readable,
            start: WatchStart::Now,
            position_age: None,
            progress_interval: interval?,
            max_age: max_age?,
        })
    })
}

/// A request on a WatchMany stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchMany {
    Create {
        /// The client-chosen watch id. It may be invalid, in which case `watch` is an error.
        watch_id: i64,
        /// The watch or its validation errors. An invalid watch is rejected, but the stream stays open.
        watch: Result<Watch, FieldErrors>,
    },
    Cancel {
        watch_id: i64,
    },
    ShareProgress {
        interval: Duration,
        seq: i64,
    },
}

/// Validates a request on a WatchMany stream. Fails only for an error that can't be attributed to a watch, so the
/// caller closes the whole stream.
pub fn watch_many(request: v1::WatchManyRequest) -> Result<WatchMany, FieldErrors> {
    use v1::watch_many_request::Request;
    let root = Path::Root;
    match request.request {
        None => Err(FieldErrors::single(
            &root.field("request"),
            "must be create, resume, cancel or share_progress",
        )),
        Some(Request::Cancel(cancel)) => Ok(WatchMany::Cancel {
            watch_id: cancel.watch_id,
        }),
        Some(Request::Create(create)) => Ok(create_watch(&root.field("create"), create, Ok(None))),
        Some(Request::Resume(resume)) => {
            let path = root.field("resume");
            let Some(create) = resume.create else {
                return Err(FieldErrors::single(&path.field("create"), "must be set"));
            };
            let age = Validator::run(|validator| validator.duration(&path.field("position_age"), resume.position_age));
            Ok(create_watch(&path.field("create"), create, age))
        }
        Some(Request::ShareProgress(v1::ShareProgress { interval, seq })) => Validator::run(|validator| {
            let (path, default) = (root.field("share_progress"), DEFAULT_SHARED_PROGRESS_INTERVAL);
            let interval = interval.unwrap_or(duration_to_proto(default));
            let interval = validator.progress_interval(&path.field("interval"), Some(interval))?;
            Some(WatchMany::ShareProgress { interval, seq })
        }),
    }
}

fn create_watch(
    path: &Path<'_>,
    create: v1::CreateWatch,
    position_age: Result<Option<Duration>, FieldErrors>,
) -> WatchMany {
    let watch_id = create.watch_id;
    let watch = match create.watch {
        _ if watch_id <= 0 => Err(FieldErrors::single(&path.field("watch_id"), "must be positive")),
        None => Err(FieldErrors::single(&path.field("watch"), "must be set")),
        Some(request) => watch(request, &path.field("watch")),
    };
    let watch = watch.and_then(|watch| {
        let position_age = position_age?;
        Ok(Watch { position_age, ..watch })
    });
    WatchMany::Create { watch_id, watch }
}

impl Validator {
    fn watch(&mut self, path: &Path<'_>, request: v1::WatchRequest) -> Option<Watch> {
        use v1::watch_request::Start;
        let only_readable = request.selector.as_ref().is_some_and(|it| it.only_readable);
        let selector = self.selector(&path.field("selector"), request.selector);
        let start = match &request.start {
            None => Some(WatchStart::Snapshot),
            Some(Start::Snapshot(flag)) => self
                .must_be_true(&path.field("snapshot"), *flag)
                .map(|()| WatchStart::Snapshot),
            Some(Start::After(position)) => self.position(&path.field("after"), position).map(WatchStart::After),
            Some(Start::Now(flag)) => self.must_be_true(&path.field("now"), *flag).map(|()| WatchStart::Now),
        };
        let progress_interval = self.progress_interval(&path.field("progress_interval"), request.progress_interval);
        let max_age = self.watch_max_age(&path.field("max_age"), request.max_age);
        Some(Watch {
            selector: selector?,
            only_readable,
            // The client's view may stem from other grants.
            start: match start? {
                WatchStart::After(_) if only_readable => WatchStart::Snapshot,
                start => start,
            },
            position_age: None,
            progress_interval: progress_interval?,
            max_age: max_age?,
        })
    }

    fn progress_interval(&mut self, path: &Path<'_>, value: Option<prost_types::Duration>) -> Option<Duration> {
        let interval = self.duration(path, value)?.unwrap_or(DEFAULT_PROGRESS_INTERVAL);
        if (MIN_PROGRESS_INTERVAL..=MAX_PROGRESS_INTERVAL).contains(&interval) {
            Some(interval)
        } else {
            self.reject(path, "must be between 100 ms and 1 h")
        }
    }

    /// Validates `max_age`. Returns `None` if it is invalid, and `Some(None)` for no limit.
    fn watch_max_age(&mut self, path: &Path<'_>, value: Option<prost_types::Duration>) -> Option<Option<Duration>> {
        match self.duration(path, value)?.unwrap_or(DEFAULT_WATCH_MAX_AGE) {
            Duration::ZERO => Some(None),
            age if age >= WATCH_MAX_AGE_LOWER_BOUND => Some(Some(age)),
            _ => self.reject(path, "must be 0 s (no limit) or at least 1 s"),
        }
    }
}
