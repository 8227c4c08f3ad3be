//! Implements ListTimeline and ListKeysAt (docs/design/keys.md).

use jiff::Timestamp;
use prost::Message as _;
use tokio::time::Instant;
use tonic::Status;

use super::undo;
use crate::{
    model::{KeyRange, Role, TokenName, limits::KEY_MAX_BYTES},
    registry::{
        EarlierKey, Format, KeysPoint, MissingVersions, State, TimelineEntry, TimelineQuery, TimelineSubject,
        TimelineTable,
    },
    service::{
        caller::{Caller, require_writable_format},
        shared::{
            paging::{PAGE_MAX_BYTES, fill},
            reads::read,
        },
        status::read_error,
    },
    wire::{
        FieldErrors, Path,
        history::version_to_proto,
        request::{self, ListTimeline},
        text::truncate,
        time::timestamp_to_proto,
        timeline::row_to_proto,
        v1,
    },
};

/// Leaves room for `next_key`.
const KEYS_PAGE_MAX_BYTES: usize = PAGE_MAX_BYTES - KEY_MAX_BYTES;

pub(super) async fn list_timeline(
    caller: Caller,
    request: v1::ListTimelineRequest,
    deadline: Instant,
) -> Result<v1::ListTimelineResponse, Status> {
    let list = request::list_timeline(request).map_err(read_error)?;
    let node = match (&list.namespace, &list.service) {
        (Some(namespace), Some(service)) => caller.authorize_service(Role::Read, namespace, service)?,
        _ => caller.authorize_any(Role::Read)?,
    };
    let (header, state) = read(node, list.read, deadline).await?;
    // An older format has no timeline, and an empty one would pass for good news.
    require_writable_format(&state).map_err(|error| error.into_status())?;
    let queues = &caller.limits().queues;
    let respond = move || {
        let mut tables = selected_tables(&list);
        let restricted = !tables.iter().all(|table| may_read_all(&caller, &list, *table));
        tables.retain(|table| *table != TimelineTable::Cluster || caller.is_admin());
        let is_shown = |entry: &TimelineEntry| is_selected(&list, entry) && caller.may_read(&entry.change.subject);
        let mut query = TimelineQuery {
            tables: &tables,
            ids: list.ids.clone(),
            size: list.page_size,
            folds: list.id.is_none(),
        };
        let (rows, next_id) = loop {
            let page = state.timeline().page(&query, is_shown);
            let rows = page.rows.iter().map(row_to_proto);
            let rows = fill(rows, usize::MAX, PAGE_MAX_BYTES, v1::TimelineRow::encoded_len);
            if !rows.has_more {
                break (rows.elements, page.next_id);
            }
            // The rows that fit may have folded entries that belong to the next page.
            query.size = rows.elements.len();
        };
        v1::ListTimelineResponse {
            header: Some(header),
            rows,
            next_page_token: next_id.map(|id| id.to_string()).unwrap_or_default(),
            complete_since: state.timeline().complete_since_ms(&tables).map(timestamp_to_proto),
            restricted,
            cursor: match state.format().number {
                Format::FIFTH.. => state.timeline().last_readable_id().cast_signed(),
                _ => 0,
            },
        }
    };
    queues.scan(respond).await
}

fn selected_tables(list: &ListTimeline) -> Vec<TimelineTable> {
    let services = (list.namespace.is_some() || list.service.is_some()).then_some(TimelineTable::Services);
    let keys = list.prefix.is_some().then_some(TimelineTable::Keys);
    if services.or(keys).is_none() {
        return TimelineTable::ALL.into();
    }
    services.into_iter().chain(keys).collect()
}

fn may_read_all(caller: &Caller, list: &ListTimeline, table: TimelineTable) -> bool {
    match table {
        TimelineTable::Services => caller.may_read_services(list.namespace.as_ref(), list.service.as_ref()),
        TimelineTable::Keys => caller.may_read_keys(&KeyRange::with_prefix(list.prefix.as_deref().unwrap_or_default())),
        TimelineTable::Cluster => caller.is_admin(),
    }
}

fn is_selected(list: &ListTimeline, entry: &TimelineEntry) -> bool {
    let author = &entry.change.author;
    let is_author = |name: &TokenName| {
        [&author.token, &author.on_behalf_of]
            .iter()
            .any(|it| it.as_ref() == Some(name))
    };
    let has_subject = match &entry.change.subject {
        TimelineSubject::Service((namespace, service)) => {
            list.namespace.as_ref().is_none_or(|it| it == namespace)
                && list.service.as_ref().is_none_or(|it| it == service)
                && list.id.as_ref().is_none_or(|it| entry.ids.contains(it))
        }
        TimelineSubject::Key { key, .. } => list.prefix.as_ref().is_none_or(|prefix| key.starts_with(prefix)),
        TimelineSubject::Cluster(_) => true,
    };
    has_subject && entry.last.wall_ms >= list.since_ms && list.author.as_ref().is_none_or(is_author)
}

pub(super) async fn list_keys_at(
    caller: &Caller,
    request: v1::ListKeysAtRequest,
    deadline: Instant,
) -> Result<v1::ListKeysAtResponse, Status> {
    let (point, options) = request::list_keys_at(&request).map_err(read_error)?;
    let node = if request.undo {
        caller.authorize_any(Role::Read)?
    } else {
        caller.authorize_stored_keys(Role::Write, &KeyRange::with_prefix(&request.prefix))?
    };
    let (header, state) = read(node, options, deadline).await?;
    require_writable_format(&state).map_err(|error| error.into_status())?;
    let planner = caller.clone();
    let respond = move || {
        let response = match point {
            KeysPoint::Revision(revision) if request.undo => undo::plan(&planner, &state, &request, revision)?,
            _ => read_keys_at(&state, &request, point)?,
        };
        let header = Some(header);
        Ok::<_, FieldErrors>(v1::ListKeysAtResponse { header, ..response })
    };
    caller.limits().queues.scan(respond).await?.map_err(read_error)
}

fn read_keys_at(
    state: &State,
    request: &v1::ListKeysAtRequest,
    point: KeysPoint,
) -> Result<v1::ListKeysAtResponse, FieldErrors> {
    let explain = |missing| explain_missing(missing, point);
    let revision = state.revision_of_keys(&request.prefix, point).map_err(explain)?;
    if revision > state.revision() {
        let description = format!("is in the future; the current revision is {}", state.revision());
        return Err(FieldErrors::single(&Path::Root.field("revision"), description));
    }
    let mut range = KeyRange::with_prefix(&request.prefix);
    range.start = range.start.max(request.start_key.clone());
    let mut missing = None;
    let keys = state.keys_at(&range, revision);
    let keys = keys.map_while(|key| key.map_err(|error| missing = Some(error)).ok());
    let mut last_key = None;
    let messages = keys
        .filter(|it| {
            if request.changed {
                it.has_changed()
            } else {
                it.earlier.is_some()
            }
        })
        .inspect(|it| last_key = Some(it.key.clone()))
        .map(|it| key_to_proto(&it, request.changed));
    let page = fill(messages, usize::MAX, KEYS_PAGE_MAX_BYTES, v1::KeyAt::encoded_len);
    if let Some(missing) = missing {
        return Err(explain(missing));
    }
    Ok(v1::ListKeysAtResponse {
        header: None,
        revision: revision.as_i64(),
        keys: page.elements,
        // The last key that a full page has read is the one that didn't fit.
        next_key: last_key
            .filter(|_| page.has_more)
            .map(|it| it.to_vec())
            .unwrap_or_default(),
    })
}

pub(super) fn key_to_proto(key: &EarlierKey, with_current: bool) -> v1::KeyAt {
    v1::KeyAt {
        key: key.key.to_vec(),
        version: key.earlier.as_deref().map(version_to_proto),
        current: key.current.as_deref().filter(|_| with_current).map(version_to_proto),
        obstacle: String::new(),
    }
}

fn explain_missing(missing: MissingVersions, point: KeysPoint) -> FieldErrors {
    let field = match point {
        KeysPoint::Revision(_) => "revision",
        KeysPoint::WallMs(_) => "time",
    };
    let (field, description) = match missing {
        MissingVersions::NotVersioned => (
            "prefix",
            "must start with one of the prefixes in the cluster setting versioned-keys (config/ by default)".into(),
        ),
        MissingVersions::Before(since) => {
            let time = Timestamp::from_millisecond(since.wall_ms.cast_signed()).unwrap_or(Timestamp::MAX);
            let revision = since.revision;
            (
                field,
                format!("is too early: the versions of these keys are complete from revision {revision} ({time:.3})"),
            )
        }
        MissingVersions::OfKey(key) => {
            let key = String::from_utf8_lossy(&key);
            (
                field,
                format!(
                    "is too early: all kept versions of the key {:?} are newer",
                    truncate(&key)
                ),
            )
        }
    };
    FieldErrors::single(&Path::Root.field(field), description)
}
