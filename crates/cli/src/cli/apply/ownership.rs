//! The list of what a set of files has created, which is kept in the key `apply/NAME`.
//!
//! An object is listed before it is created, so that an interruption loses none.

use std::collections::BTreeMap;

use roster_client::Client;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::object::{Change, Found, Id};
use crate::{
    cli::failure::Failure,
    key_client::{
        KeyClient,
        requests::{compare_mod_revision, put_operation, range_request},
    },
    wire::etcd::TxnRequest,
};

/// Tells our object from one that somebody else has created under its name. It is stored.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Mark {
    /// The hash of what is about to be created.
    Intended(String),
    Created(i64),
}

impl Mark {
    fn intended(text: &str) -> Self {
        Self::Intended(format!("{:.16x}", Sha256::digest(text)))
    }
}

#[derive(Default)]
pub(super) struct Ownership {
    /// `None` for files without a name, which own nothing.
    key: Option<String>,
    mod_revision: i64,
    marks: BTreeMap<Id, Mark>,
    saved: BTreeMap<Id, Mark>,
}

impl Ownership {
    pub(super) async fn read(client: &Client, name: Option<String>) -> Result<Self, Failure> {
        let key = name.map(|name| format!("apply/{name}"));
        let mut ownership = Self::default();
        if let Some(key) = &key
            && let Some(kv) = KeyClient::new(client)
                .range(range_request(&key.as_bytes()))
                .await?
                .kvs
                .pop()
        {
            let marks: Vec<(Id, Mark)> = serde_json::from_slice(&kv.value)
                .map_err(|_| Failure::Other(format!("another program uses the key {key}: choose another name")))?;
            (ownership.marks, ownership.mod_revision) = (marks.into_iter().collect(), kv.mod_revision);
        }
        let saved = ownership.marks.clone();
        Ok(Self {
            key,
            saved,
            ..ownership
        })
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = &Id> {
        self.marks.keys()
    }

    pub(super) fn has(&self, id: &Id) -> bool {
        self.marks.contains_key(id)
    }

    /// Forgets the objects that are gone, or that aren't ours.
    pub(super) fn confirm(&mut self, current: &BTreeMap<Id, Found>) {
        self.marks.retain(|id, mark| {
            let Some(found) = current.get(id) else {
                return false;
            };
            let before = std::mem::replace(mark, Mark::Created(found.created));
            before == *mark || before == Mark::intended(&found.text)
        });
    }

    pub(super) fn intend(&mut self, changes: &[Change]) {
        for Change { id, before, after } in changes.iter().filter(|_| self.key.is_some()) {
            if let (None, Some(after)) = (before, after) {
                self.marks.insert(id.clone(), Mark::intended(&after.text(id)));
            }
        }
    }

    pub(super) async fn save(&mut self, client: &Client) -> Result<(), Failure> {
        let Some(key) = self.key.as_ref().filter(|_| self.marks != self.saved) else {
            return Ok(());
        };
        let txn = TxnRequest {
            compare: vec![compare_mod_revision(key, self.mod_revision)],
            success: vec![put_operation(key, serde_json::to_vec(&Vec::from_iter(&self.marks))?, 0)],
            ..Default::default()
        };
        let response = KeyClient::new(client).txn_deduplicated(txn).await?;
        if !response.succeeded {
            return Err(Failure::Other(
                "another run is applying these files: run this one again".into(),
            ));
        }
        (self.saved, self.mod_revision) = (self.marks.clone(), response.header.unwrap_or_default().revision);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{super::object::Content, *};

    #[test]
    fn only_the_object_that_was_intended_is_ours() {
        let (id, ours) = (Id::Key("a".into()), Content::Key(b"ours".into()));
        let owns_after = |steps: &[(&[u8], i64)]| {
            let mut ownership = Ownership::default();
            ownership.marks.insert(id.clone(), Mark::intended(&ours.text(&id)));
            for &(value, created) in steps {
                let found = Found::new(&id, Content::Key(value.into()));
                ownership.confirm(&[(id.clone(), Found { created, ..found })].into());
            }
            ownership.has(&id)
        };
        assert!(owns_after(&[(b"ours", 5), (b"edited", 5)]));
        assert!(!owns_after(&[(b"theirs", 5)]));
        assert!(!owns_after(&[(b"ours", 5), (b"ours", 9)]));
    }
}
