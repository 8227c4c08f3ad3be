//! Reads what the cluster has for the objects of the files.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use roster_api::{error::Reason, v1};
use roster_client::Client;

use super::object::{Content, Found, Id};
use crate::{
    cli::{auth::all_tokens, failure::Failure, rules, settings},
    key_client::{KeyClient, requests::range_request},
    wire::instance::spec_from_proto,
};

const CONCURRENT_READS: usize = 8;

/// Leaves out the objects that don't exist.
pub(super) async fn read(client: &Client, ids: &BTreeSet<Id>) -> Result<BTreeMap<Id, Found>, Failure> {
    let reads = stream::iter(ids).map(|id| async move { Ok::<_, Failure>((id.clone(), read_one(client, id).await?)) });
    let found: Vec<_> = reads.buffered(CONCURRENT_READS).try_collect().await?;
    let mut found = BTreeMap::from_iter(found.into_iter().filter_map(|(id, found)| Some((id, found?))));
    if ids.iter().any(|id| matches!(id, Id::Token(_))) {
        for token in all_tokens(client).await?.tokens {
            let (id, at) = (Id::Token(token.name), token.created_at.unwrap_or_default());
            let created = at.seconds * 1_000 + i64::from(at.nanos) / 1_000_000;
            let token = Found::new(&id, Content::Token(token.grants));
            found.extend(ids.contains(&id).then_some((id, Found { created, ..token })));
        }
    }
    Ok(found)
}

/// Finds no tokens, because they can only be listed.
pub(super) async fn read_one(client: &Client, id: &Id) -> Result<Option<Found>, Failure> {
    Ok(match id {
        Id::Setting(name) => {
            let all = client.settings().await?.settings.unwrap_or_default();
            let exists = settings::value_of(&all, name).is_some();
            exists.then(|| Found::new(id, Content::Setting(all.into())))
        }
        Id::Key(key) => {
            let mut response = KeyClient::new(client).range(range_request(&key.as_bytes())).await?;
            response.kvs.pop().map(|kv| Found {
                created: kv.create_revision,
                mod_revision: kv.mod_revision,
                has_lease: kv.lease != 0,
                ..Found::new(id, Content::Key(kv.value.into()))
            })
        }
        Id::Instance(..) => read_instance(client, id).await?,
        Id::Split(namespace, service) => {
            let rules = rules::of_service(client, namespace, service, None).await?;
            let split = rules.into_iter().find(|rule| !rule.shares.is_empty());
            split.map(|rule| Found {
                mod_revision: rule.revision,
                ..Found::new(id, Content::Split(rule.shares))
            })
        }
        Id::Token(_) => None,
    })
}

pub(super) fn instance_key(id: &Id) -> Option<v1::InstanceKey> {
    let Id::Instance(namespace, service, id) = id.clone() else {
        return None;
    };
    Some(v1::InstanceKey { namespace, service, id })
}

async fn read_instance(client: &Client, id: &Id) -> Result<Option<Found>, Failure> {
    let (key, read) = (instance_key(id), None);
    let mut record = match client.get(v1::GetRequest { key, read }).await {
        Err(error) if error.reason() == Some(Reason::InstanceNotFound) => return Ok(None),
        result => result?.instance.unwrap_or_default(),
    };
    let (created, mod_revision, has_lease) = (record.create_revision, record.mod_revision, record.lease_id != 0);
    let owner_weight = record.owner_weight.take();
    let mut spec =
        spec_from_proto(record).map_err(|errors| Failure::Other(format!("cannot read the {id}: {errors}")))?;
    let effective_text = Some(Content::Instance(spec.clone().into()).text(id));
    // The files are the owner, and leave an operator's weight alone.
    spec.weight = owner_weight.unwrap_or(spec.weight);
    Ok(Some(Found {
        effective_text,
        created,
        mod_revision,
        has_lease,
        ..Found::new(id, Content::Instance(spec.into()))
    }))
}
