//! A client of a fleet that uses etcd's API: a lease, a put, a range or a transaction for each group of services,
//! and a watch for each service. The watches share one stream.

use futures_util::{StreamExt as _, future::try_join_all};
use roster_bench::measure::CallError;

use super::{
    TTL, Watches,
    member::{Member, View},
};
use crate::{
    etcd::{
        keys,
        messages::{
            KeyValue, LeaseGrantRequest, LeaseGrantResponse, PutRequest, RangeRequest, RangeResponse, RequestOp,
            TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest, WatchResponse,
        },
    },
    grpc::{Connection, next_message},
};

pub(super) async fn join(connection: Connection, member: &mut Member) -> Result<Watches, CallError> {
    if !member.is_registered {
        register(&connection, member).await?;
        member.is_registered = true;
    }
    let version = member.version;
    try_join_all(member.unlisted_views().map(|views| list(&connection, views, version))).await?;

    let requests = (1..).zip(&member.views).map(|(id, view)| watch_request(id, view));
    let path = "/etcdserverpb.Watch/Watch";
    let mut messages = connection.stream::<WatchResponse>(path, requests.collect()).await?;
    while !member.is_complete() {
        let message = next_message(&mut messages).await?;
        let Some([view]) = member.views_of_watch(message.watch_id, 1).filter(|_| !message.canceled) else {
            return Err(CallError::new("CANCELED", message.cancel_reason));
        };
        for event in &message.events {
            record(view, &event.kv, version);
            view.revision = Some(event.kv.mod_revision);
        }
    }
    Ok(Box::pin(async move {
        let _connection = connection;
        while let Some(Ok(_)) = messages.next().await {}
    }))
}

async fn register(connection: &Connection, member: &mut Member) -> Result<(), CallError> {
    if member.lease_id.is_none() {
        let request = LeaseGrantRequest { ttl: TTL.as_secs() };
        let response: LeaseGrantResponse = connection.call("/etcdserverpb.Lease/LeaseGrant", request).await?;
        member.lease_id = Some(response.id);
    }
    let request = PutRequest {
        key: keys::instance_key(&member.service, member.instance),
        value: keys::encode_value(member.version),
        lease: member.lease_id.unwrap_or_default(),
    };
    connection.call("/etcdserverpb.KV/Put", request).await
}

async fn list(connection: &Connection, views: &mut [View], version: &str) -> Result<(), CallError> {
    let range = |view: &View| {
        let (key, range_end) = keys::service_range(&view.service);
        RangeRequest { key, range_end }
    };
    let (revision, ranges) = if let [view] = views {
        let response: RangeResponse = connection.call("/etcdserverpb.KV/Range", range(view)).await?;
        (response.header.revision, vec![response])
    } else {
        let success = views.iter().map(|view| RequestOp { range: range(view) }).collect();
        let response: TxnResponse = connection.call("/etcdserverpb.KV/Txn", TxnRequest { success }).await?;
        let ranges = response.responses.into_iter().map(|response| response.range);
        (response.header.revision, ranges.collect())
    };
    for (view, range) in views.iter_mut().zip(ranges) {
        range.kvs.iter().for_each(|kv| record(view, kv, version));
        view.revision = Some(revision);
    }
    Ok(())
}

fn watch_request(watch_id: i64, view: &View) -> WatchRequest {
    let (key, range_end) = keys::service_range(&view.service);
    let create_request = WatchCreateRequest {
        key,
        range_end,
        start_revision: view.revision.unwrap_or_default() + 1,
        watch_id,
    };
    WatchRequest { create_request }
}

fn record(view: &mut View, kv: &KeyValue, version: &str) {
    let id = kv.key.rsplit('/').next().unwrap_or_default();
    view.record(id, keys::parse_version(&kv.value) == Some(version));
}
