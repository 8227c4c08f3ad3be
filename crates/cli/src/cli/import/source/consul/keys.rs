//! Reads Consul's keys. A session can't move, but while the import follows, a lease stands for it, so that nobody takes
//! the same lock in Roster.

use std::{collections::BTreeSet, sync::atomic::Ordering};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde::Deserialize;
use serde_json::Value;

use super::Consul;
use crate::{
    cli::{
        failure::Failure,
        import::{
            source::{Change, Content, Snapshot, Source as _},
            verdict::digest,
        },
    },
    wire::etcd::{KeyAttributes, LockHolder},
};

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Pair {
    key: String,
    value: Option<String>,
    flags: u64,
    lock_index: u64,
    modify_index: i64,
    session: Option<String>,
}

impl Consul {
    pub(super) async fn read_keys(&self, snapshot: &mut Snapshot, max_bytes: usize) -> Result<(), Failure> {
        let (mut pairs, index): (Vec<Pair>, _) = self.get(&format!("{}&recurse", self.keys_path)).await?;
        snapshot.revision = snapshot.revision.max(index);
        pairs.sort_by(|a, b| a.key.cmp(&b.key));
        pairs.retain(|pair| {
            let reason = if !self.can_hold(pair.key.as_bytes()) {
                "Roster's agent serves no keys that start with a slash"
            } else if pair.key.contains(char::REPLACEMENT_CHARACTER) {
                "the key is not UTF-8, so Consul doesn't return its name"
            } else {
                return true;
            };
            snapshot.invalid_keys.insert(pair.key.clone(), reason);
            false
        });
        let locked = pairs.iter().filter(|pair| pair.session.is_some()).count();
        let deleting = if locked > 0 {
            self.deleting_sessions().await?
        } else {
            BTreeSet::new()
        };
        let ends_with_session = |pair: &Pair| pair.session.as_ref().is_some_and(|id| deleting.contains(id));
        if locked > 0 && self.shows_locks.load(Ordering::Relaxed) {
            snapshot.warnings.push(format!(
                "sessions don't move; keys that stay locked in Roster until Consul releases them: {locked}"
            ));
        } else if locked > 0 {
            // Without its session, nothing would ever delete a key that should end with it.
            let skipped = pairs.extract_if(.., |pair| ends_with_session(pair)).count();
            pairs.iter_mut().for_each(|pair| pair.session = None);
            snapshot.warnings.push(format!(
                "sessions and held locks don't move; keys copied without their lock: {}; keys left out because they \
                 end with their session: {skipped}",
                locked - skipped
            ));
        }
        *self.session_leases.lock() = pairs.iter().filter_map(Pair::lease).collect();
        for pair in pairs {
            let keeps_key = !ends_with_session(&pair);
            snapshot.push(pair.into_change(keeps_key)?, max_bytes)?;
        }
        Ok(())
    }

    async fn deleting_sessions(&self) -> Result<BTreeSet<String>, Failure> {
        let (sessions, _): (Vec<Value>, _) = self.get("/v1/session/list?consistent").await?;
        let deleting = sessions.iter().filter(|session| session["Behavior"] == "delete");
        Ok(deleting
            .filter_map(|session| Some(session["ID"].as_str()?.into()))
            .collect())
    }
}

impl Pair {
    /// Returns an id in the range from which etcd's clients choose.
    fn lease(&self) -> Option<i64> {
        Some((digest(&[self.session.as_ref()?.as_bytes()]) >> 2).cast_signed())
    }

    fn into_change(self, keeps_key: bool) -> Result<Change, Failure> {
        let lease = self.lease().unwrap_or(0);
        let value = BASE64_STANDARD.decode(self.value.unwrap_or_default());
        let value = value.map_err(|error| Failure::Other(format!("invalid value of {:?}: {error}", self.key)))?;
        let content = Content {
            value: value.into(),
            lease,
            origin: None,
            attributes: Some(KeyAttributes {
                flags: self.flags,
                lock_index: self.lock_index,
                holder: self.session.map(|session| LockHolder {
                    session,
                    delay_ms: 0,
                    keeps_key,
                }),
            }),
        };
        Ok(Change {
            key: self.key.into(),
            revision: self.modify_index,
            content: Some(content),
        })
    }
}
