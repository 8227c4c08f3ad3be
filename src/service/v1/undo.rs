//! Plans the undo of a row of keys, for the command line and the web UI (docs/design/keys.md).

use prost::Message as _;

use super::timeline::key_to_proto;
use crate::{
    model::{
        KeyRange, Revision, Role,
        limits::{TXN_OPERATIONS_MAX, VALUE_MAX_BYTES},
    },
    registry::{EarlierKey, KeysPoint, MissingVersions, State},
    service::{caller::Caller, shared::paging::fill},
    wire::{FieldErrors, Path, v1},
};

/// `revision` is the one before the row. The plan has no key that the caller's timeline wouldn't show.
pub(super) fn plan(
    caller: &Caller,
    state: &State,
    request: &v1::ListKeysAtRequest,
    revision: Revision,
) -> Result<v1::ListKeysAtResponse, FieldErrors> {
    let may = |role: Role, key: &[u8]| caller.can_access_stored_keys(role, &KeyRange::new(key, &[]));
    let mut keys = state.timeline().keys_of_row(revision.next());
    keys.retain(|key, _| key.starts_with(&request.prefix) && may(Role::Read, key));
    if keys.is_empty() {
        let description = format!(
            "the timeline has no row of these keys that starts at revision {}",
            revision.next()
        );
        return Err(FieldErrors::single(&Path::Root.field("undo"), description));
    }
    if state.timeline().is_row_cut(revision.next()) {
        let description =
            "the timeline has dropped a part of this row; use `roster kv export --to` and `roster kv import`";
        return Err(FieldErrors::single(&Path::Root.field("undo"), description));
    }
    let rest = keys.into_iter().filter(|(key, _)| ***key >= *request.start_key);
    let mut last_key = Vec::new();
    let steps = rest.filter_map(|(key, was_created)| {
        last_key = key.to_vec();
        let result = if may(Role::Write, key) {
            earlier_key(state, key, revision, was_created)
        } else {
            Err("this token may not write it")
        };
        match result {
            Ok(earlier) => earlier
                .filter(EarlierKey::has_changed)
                .map(|it| key_to_proto(&it, true)),
            Err(obstacle) => Some(v1::KeyAt {
                key: key.to_vec(),
                obstacle: obstacle.into(),
                ..Default::default()
            }),
        }
    });
    // A transaction's comparison repeats the key.
    let page = fill(steps, TXN_OPERATIONS_MAX, VALUE_MAX_BYTES, |it| {
        it.key.len() + it.encoded_len()
    });
    Ok(v1::ListKeysAtResponse {
        header: None,
        revision: revision.as_i64(),
        keys: page.elements,
        next_key: if page.has_more { last_key } else { Vec::new() },
    })
}

fn earlier_key(
    state: &State,
    key: &[u8],
    revision: Revision,
    was_created: bool,
) -> Result<Option<EarlierKey>, &'static str> {
    if state.keys().get(key).is_some_and(|it| it.lease_id.is_some()) {
        return Err("it has a lease now, and may be a lock");
    }
    let explain = |missing| match missing {
        MissingVersions::NotVersioned => "it no longer keeps versions",
        MissingVersions::Before(_) | MissingVersions::OfKey(_) => "its earlier version is no longer kept",
    };
    state
        .revision_of_keys(key, KeysPoint::Revision(revision))
        .map_err(explain)?;
    let range = KeyRange::new(key, &[]);
    let earlier = state.keys_at(&range, revision).next().transpose().map_err(explain)?;
    if earlier.is_none() && !was_created {
        return Err("it had a lease, which it would outlive");
    }
    Ok(earlier)
}
