//! Reads of keys and of ranges of keys.

use std::collections::BTreeMap;

use prost::Message as _;
use tonic::Status;

use super::{EtcdService, count_to_i64, error, run_inline_or_scan};
use crate::{
    model::Revision,
    mount::{
        Mount, PathRecords,
        etcd::{KeyRange, key_value, without_value},
    },
    node::NodeError,
    registry::State,
    service::call::scan,
    wire::etcd::{
        KeyValue, RangeRequest, RangeResponse,
        range_request::{SortOrder, SortTarget},
    },
};

pub(super) const RESPONSE_MAX_BYTES: usize = 16 << 20;

impl EtcdService {
    pub(super) async fn read_key(&self, state: &State, key: &[u8]) -> Result<Option<KeyValue>, Status> {
        let request = RangeRequest {
            key: key.into(),
            ..Default::default()
        };
        Ok(self.read_range(state.clone(), request).await?.kvs.pop())
    }

    pub(super) async fn read_range(&self, state: State, request: RangeRequest) -> Result<RangeResponse, Status> {
        if request.key.is_empty() {
            return Err(error::invalid("key is not provided"));
        }
        let current = state.revision();
        let requested = if request.revision > 0 {
            Revision::from_i64(request.revision)
        } else {
            current
        };
        if requested > current {
            return Err(error::from_node(NodeError::RevisionInFuture { requested, current }));
        }
        let range = KeyRange::new(&request.key, &request.range_end);
        let selector = range.selector(self.node.mounts());
        let (service, scanned, scope) = (self.clone(), state.clone(), selector.clone());
        let read = move || {
            let (later, state) = if requested == current {
                (Vec::new(), scanned)
            } else {
                let history = service.node.hub().changes_after(requested, &scope);
                history.map_err(|_| error::compacted())?
            };
            let entries = range.entries(service.node.mounts(), &state, &later);
            Ok(RangeResponse {
                header: service.header(current),
                ..build_response(&request, &entries)?
            })
        };
        if requested < current {
            return scan(read).await?;
        }
        run_inline_or_scan(&state, &selector, read).await?
    }
}

/// Filters, sorts and limits the keys of a range.
pub(super) fn build_response(
    request: &RangeRequest,
    entries: &BTreeMap<String, (&Mount, PathRecords)>,
) -> Result<RangeResponse, Status> {
    let mut keys: Vec<_> = entries
        .iter()
        .filter_map(|(key, (mount, records))| Some((key.as_str(), *mount, records.visible()?)))
        .collect();
    let count = count_to_i64(keys.len());
    let is_within = |revision: Revision, min, max| revision.as_i64() >= min && (max == 0 || revision.as_i64() <= max);
    keys.retain(|(_, _, record)| {
        !request.count_only
            && is_within(record.mod_revision, request.min_mod_revision, request.max_mod_revision)
            && is_within(
                record.create_revision,
                request.min_create_revision,
                request.max_create_revision,
            )
    });
    match request.sort_target() {
        SortTarget::Key => {}
        SortTarget::Version => keys.sort_by_key(|(_, _, record)| without_value("", record).version),
        SortTarget::Create => keys.sort_by_key(|(_, _, record)| record.create_revision),
        SortTarget::Mod => keys.sort_by_key(|(_, _, record)| record.mod_revision),
        SortTarget::Value => keys.sort_by_cached_key(|(_, mount, record)| mount.value_of(record)),
    }
    if request.sort_order() == SortOrder::Descend {
        keys.reverse();
    }
    let limit = usize::try_from(request.limit)
        .ok()
        .filter(|limit| *limit > 0)
        .unwrap_or(usize::MAX);
    let (mut kvs, mut bytes) = (Vec::new(), 0);
    for (key, mount, record) in keys.iter().take(limit) {
        let kv = if request.keys_only {
            without_value(key, record)
        } else {
            key_value(mount, key, record)
        };
        bytes += kv.encoded_len();
        if bytes > RESPONSE_MAX_BYTES {
            return Err(error::response_too_large(RESPONSE_MAX_BYTES));
        }
        kvs.push(kv);
    }
    Ok(RangeResponse {
        header: None,
        kvs,
        more: keys.len() > limit,
        count,
    })
}
