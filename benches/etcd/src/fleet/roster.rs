//! A client of a fleet that uses Roster's API: a registration, and a list and a watch for each group of services.
//! The watches share one stream.

use bytes::Bytes;
use futures_util::{StreamExt as _, future::try_join_all};
use roster_api::{
    time::duration_to_proto,
    v1::{self, register_request::Hold, watch_request::Start, watch_response::Kind},
};
use roster_bench::{measure::CallError, sample_instance};

use super::{
    TTL, Watches,
    member::{Member, View},
};
use crate::grpc::{Connection, next_message};

// Roster's messages, with only the fields that a view needs.

#[derive(Clone, PartialEq, prost::Message)]
struct InstanceKey {
    #[prost(bytes = "bytes", tag = "2")]
    service: Bytes,
    #[prost(string, tag = "3")]
    id: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Instance {
    #[prost(message, required, tag = "1")]
    key: InstanceKey,
    #[prost(bytes = "bytes", tag = "7")]
    version: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ListResponse {
    #[prost(message, repeated, tag = "2")]
    instances: Vec<Instance>,
    #[prost(message, required, tag = "4")]
    position: v1::Position,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Change {
    #[prost(message, required, tag = "2")]
    instance: Instance,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WatchResponse {
    #[prost(int64, tag = "1")]
    watch_id: i64,
    #[prost(enumeration = "Kind", tag = "3")]
    kind: i32,
    #[prost(message, repeated, tag = "4")]
    changes: Vec<Change>,
    #[prost(message, optional, tag = "5")]
    position: Option<v1::Position>,
}

pub(super) async fn join(connection: Connection, member: &mut Member) -> Result<Watches, CallError> {
    if !member.is_registered {
        register(&connection, member).await?;
        member.is_registered = true;
    }
    let (version, services) = (member.version, member.services_per_call);
    try_join_all(member.unlisted_views().map(|views| list(&connection, views, version))).await?;

    let requests = (1..)
        .zip(member.views.chunks(services))
        .map(|(id, views)| watch_request(id, views));
    let path = "/roster.v1.Registry/WatchMany";
    let mut messages = connection.stream::<WatchResponse>(path, requests.collect()).await?;
    while !member.is_complete() {
        let message = next_message(&mut messages).await?;
        let views = member.views_of_watch(message.watch_id, services);
        let views = views.filter(|_| message.kind() != Kind::Canceled);
        let views = views.ok_or_else(|| CallError::new("CANCELED", "the node canceled a watch"))?;
        let instances = message.changes.iter().map(|change| &change.instance);
        update(views, instances, version, message.position.as_ref());
    }
    Ok(Box::pin(async move {
        let _connection = connection;
        while let Some(Ok(_)) = messages.next().await {}
    }))
}

async fn register(connection: &Connection, member: &Member) -> Result<(), CallError> {
    let mut instance = sample_instance(v1::InstanceKey {
        service: member.service.clone(),
        id: member.instance.to_string(),
        ..Default::default()
    });
    instance.version = member.version.into();
    let ttl = Some(duration_to_proto(TTL));
    let request = v1::RegisterRequest {
        instance: Some(instance),
        hold: Some(Hold::OwnLease(v1::OwnLease { ttl })),
        request_id: roster_client::request_id(),
        ..Default::default()
    };
    connection.call("/roster.v1.Registry/Register", request).await
}

async fn list(connection: &Connection, views: &mut [View], version: &str) -> Result<(), CallError> {
    let request = v1::ListRequest {
        selector: Some(selector(views)),
        ..Default::default()
    };
    let ListResponse { instances, position } = connection.call("/roster.v1.Registry/List", request).await?;
    update(views, instances.iter(), version, Some(&position));
    Ok(())
}

fn update<'a>(
    views: &mut [View],
    instances: impl Iterator<Item = &'a Instance>,
    version: &str,
    position: Option<&v1::Position>,
) {
    for Instance { key, version: found } in instances {
        if let Some(view) = views.iter_mut().find(|view| view.service == key.service) {
            view.record(&key.id, found == version);
        }
    }
    if let Some(position) = position {
        for view in views {
            view.cluster_id.clone_from(&position.cluster_id);
            view.revision = Some(position.revision);
        }
    }
}

fn watch_request(watch_id: i64, views: &[View]) -> v1::WatchManyRequest {
    let position = v1::Position {
        cluster_id: views[0].cluster_id.clone(),
        revision: views[0].revision.unwrap_or_default(),
    };
    let watch = Some(v1::WatchRequest {
        selector: Some(selector(views)),
        start: Some(Start::After(position)),
        ..Default::default()
    });
    let create = v1::watch_many_request::Request::Create(v1::CreateWatch { watch_id, watch });
    v1::WatchManyRequest { request: Some(create) }
}

fn selector(views: &[View]) -> v1::Selector {
    let names = views.iter().map(|view| view.service.clone()).collect();
    v1::Selector {
        scope: Some(v1::selector::Scope::Services(v1::Services { names })),
        ..Default::default()
    }
}
