//! Watches and writes the sync's own instances in the registry.

use std::{collections::BTreeMap, time::Duration};

use futures_util::{Stream, stream};
use roster_api::{
    error::Reason,
    time::duration_to_proto,
    v1::{self, register_request::Hold, selector::Scope, watch_request::Start},
};
use roster_client::{Client, Error, Step, WatchEvent, Watcher};
use tokio::time::sleep;

use super::{
    Config, Key,
    leases::{CHOSEN_ID_MIN, lease_id},
    plan::{Outcome, Write},
    translate::{CLUSTER_KEY, NAMESPACE_KEY},
};
use crate::throttle::Throttle;

/// Writes are conditional on what the watch has reported, so it must leave a node that is cut off.
const WATCH_MAX_AGE: Duration = Duration::from_secs(2);
const WATCH_RETRY_DELAY: Duration = Duration::from_secs(1);
const WATCH_PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
pub(super) struct Target<'a> {
    pub(super) client: &'a Client,
    pub(super) config: &'a Config,
}

fn key_of(key: Option<&v1::InstanceKey>) -> Key {
    key.map(|key| (key.service.clone(), key.id.clone())).unwrap_or_default()
}

/// Returns true if a retry would fail too, until an operator changes a grant or a limit.
fn is_refusal(error: &Error) -> bool {
    let is_full = matches!(error.reason(), Some(Reason::TooManyInstances | Reason::TooManyLeases));
    error.is_permanent() || is_full || error.reason() == Some(Reason::NotAllowed)
}

impl Target<'_> {
    /// Returns the metadata by which the watch selects the records.
    fn marks(self) -> BTreeMap<String, String> {
        let mut marks = BTreeMap::from([(CLUSTER_KEY.into(), self.config.cluster.clone())]);
        if let Some(namespace) = &self.config.from_namespace {
            marks.insert(NAMESPACE_KEY.into(), namespace.clone());
        }
        marks
    }

    fn selector(self) -> v1::Selector {
        let to_match = |(key, value)| v1::Match {
            field: format!("metadata.{key}"),
            op: v1::r#match::Op::In.into(),
            values: vec![value],
        };
        v1::Selector {
            namespace: self.config.namespace.to_string(),
            scope: Some(Scope::AllServices(true)),
            matches: self.marks().into_iter().map(to_match).collect(),
            ..Default::default()
        }
    }

    /// Returns true if a sync with these settings has created the record. Metadata alone could be a copy, and an operator
    /// may have edited it, so it only counts for a lease from before a change of the TTL.
    fn owns(self, record: &v1::Instance) -> bool {
        let (config, (service, id)) = (self.config, key_of(record.key.as_ref()));
        let mut parts = id.rsplit('.');
        let (Some(cluster), Some(namespace)) = (parts.next(), parts.next()) else {
            return false;
        };
        let is_in_scope = config.from_namespace.as_ref().is_none_or(|it| it == namespace);
        let is_marked = record.metadata.get(CLUSTER_KEY) == Some(&config.cluster);
        let has_own_lease =
            (is_marked && record.lease_id >= CHOSEN_ID_MIN) || record.lease_id == lease_id(config, namespace, &service);
        cluster == config.cluster && is_in_scope && has_own_lease
    }

    fn own_records(self, records: impl Iterator<Item = v1::Instance>) -> BTreeMap<Key, v1::Instance> {
        let own = records.filter(|record| self.owns(record));
        own.map(|record| (key_of(record.key.as_ref()), record)).collect()
    }

    pub(super) async fn list(self) -> Result<BTreeMap<Key, v1::Instance>, Error> {
        let request = v1::ListRequest {
            selector: Some(self.selector()),
            ..Default::default()
        };
        Ok(self.own_records(self.client.list_all(request).await?.instances.into_iter()))
    }

    /// Never ends. Unlike a dropped call of `Watcher::next`, the stream keeps an attempt to connect between two polls.
    pub(super) fn watch(self) -> impl Stream<Item = Result<WatchEvent, Error>> {
        stream::unfold(Some(self.watcher()), move |watcher| async move {
            if watcher.is_none() {
                // For example, the token has expired, and its file is about to get a new one.
                sleep(WATCH_RETRY_DELAY).await;
            }
            let mut watcher = watcher.unwrap_or_else(|| self.watcher());
            let event = watcher.next().await;
            let watcher = event.is_ok().then_some(watcher);
            Some((event, watcher))
        })
    }

    fn watcher(self) -> Watcher {
        let request = v1::WatchRequest {
            selector: Some(self.selector()),
            start: Some(Start::Snapshot(true)),
            max_age: Some(duration_to_proto(WATCH_MAX_AGE)),
            progress_interval: Some(duration_to_proto(WATCH_PROGRESS_INTERVAL)),
        };
        Watcher::new(self.client.clone(), request).without_view()
    }

    pub(super) fn snapshot(self, step: Step) -> BTreeMap<Key, v1::Instance> {
        let changes = step.messages.into_iter().flat_map(|message| message.changes);
        self.own_records(changes.filter_map(|change| change.instance))
    }

    /// Returns the key of a change, and the record if it is the sync's own.
    pub(super) fn changed_record(self, change: &v1::Change) -> (Key, Option<v1::Instance>) {
        match &change.instance {
            Some(record) => (key_of(record.key.as_ref()), self.owns(record).then(|| record.clone())),
            None => (key_of(change.removed.as_ref()), None),
        }
    }

    pub(super) async fn write(self, write: &Write) -> Outcome {
        static LOG: Throttle = Throttle::new(Duration::from_secs(30));
        let key = v1::InstanceKey {
            namespace: self.config.namespace.to_string(),
            service: write.key.0.clone(),
            id: write.key.1.clone(),
        };
        let result = match &write.record {
            Some(record) => self.register(record, write.mod_revision).await,
            None => self.deregister(key.clone(), write).await,
        };
        match result {
            Ok(header) => Outcome::Applied {
                revision: header.unwrap_or_default().revision,
            },
            Err(error) if error.reason() == Some(Reason::RevisionMismatch) => self.explain_mismatch(key).await,
            Err(error) if is_refusal(&error) => Outcome::Refused(error.to_string()),
            Err(error) => {
                if LOG.allow() {
                    tracing::warn!(target: "roster::sync", %error, "cannot write to Roster, trying again");
                }
                Outcome::Retry
            }
        }
    }

    async fn register(self, record: &v1::Instance, mod_revision: i64) -> Result<Option<v1::Header>, Error> {
        let lease_id = lease_id(
            self.config,
            &record.metadata[NAMESPACE_KEY],
            &key_of(record.key.as_ref()).0,
        );
        let request = v1::RegisterRequest {
            instance: Some(record.clone()),
            hold: Some(Hold::LeaseId(lease_id)),
            expected_mod_revision: Some(mod_revision),
            ..Default::default()
        };
        match self.client.register(request.clone()).await {
            Err(error) if error.reason() == Some(Reason::LeaseNotFound) => {}
            result => return Ok(result?.header),
        }
        let grant = v1::GrantLeaseRequest {
            lease_id,
            ttl: Some(duration_to_proto(self.config.ttl)),
            ..Default::default()
        };
        self.client.grant_lease(grant).await?;
        Ok(self.client.register(request).await?.header)
    }

    async fn deregister(self, key: v1::InstanceKey, write: &Write) -> Result<Option<v1::Header>, Error> {
        let request = v1::DeregisterRequest {
            key: Some(key),
            expected_mod_revision: Some(write.mod_revision),
            failure: if write.has_vanished {
                "its Pod left without terminating"
            } else {
                ""
            }
            .into(),
            ..Default::default()
        };
        Ok(self.client.deregister(request).await?.header)
    }

    /// Tells another replica's write, which the watch will report, from an instance that it never will.
    async fn explain_mismatch(self, key: v1::InstanceKey) -> Outcome {
        let (key, read) = (Some(key), None);
        let response = self.client.get(v1::GetRequest { key, read }).await;
        match response.ok().and_then(|response| response.instance) {
            Some(record) if !self.owns(&record) => {
                Outcome::Refused("somebody else has registered an instance with this id".into())
            }
            Some(record)
                if self
                    .marks()
                    .iter()
                    .any(|(key, value)| record.metadata.get(key) != Some(value)) =>
            {
                self.mark(record).await
            }
            _ => Outcome::Retry,
        }
    }

    /// Restores the marks that an operator has edited, so that the watch reports the record again.
    async fn mark(self, record: v1::Instance) -> Outcome {
        let request = v1::UpdateRequest {
            key: record.key,
            set_metadata: self.marks(),
            expected_mod_revision: Some(record.mod_revision),
            ..Default::default()
        };
        match self.client.update(request).await {
            Err(error) if error.reason() == Some(Reason::NotAllowed) => Outcome::Refused(error.to_string()),
            _ => Outcome::Retry,
        }
    }
}
