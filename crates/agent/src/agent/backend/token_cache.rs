//! Remembers the tokens of the agent's clients, and learns of their end in the background (docs/design/access.md).
//!
//! A known token never waits for the cluster. The cache only holds tokens that exist, so the cluster's limit bounds it.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    mem,
    sync::Arc,
    time::{Duration, SystemTime},
};

use parking_lot::{Mutex, RwLock};
use roster_api::limits::TOKEN_LOOKUPS_MAX;
use roster_client::{Client, Token};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::token_lookup::{self, Found};
use crate::{
    agent::error::{Error, Result},
    model::{Grant, SecretHash},
    throttle::Throttle,
};

pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of different secrets that wait for the next round of lookups.
const QUEUED_MAX: usize = 4_096;
/// The pause after a lookup of new secrets, which limits the load that wrong passwords put on the leader.
const LOOKUP_PAUSE: Duration = Duration::from_millis(10);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct KnownToken {
    pub(super) hash: SecretHash,
    pub(super) name: String,
    /// They only grow.
    pub(super) grants: RwLock<Vec<Grant>>,
    /// Is cancelled when the token has been revoked, has expired, or has lost a grant.
    pub(super) end: CancellationToken,
}

struct Entry {
    token: Arc<KnownToken>,
    expires_at: Option<SystemTime>,
    /// For nodes that can't look up a hash. It is dropped once the token is idle, and a node could.
    secret: Option<Token>,
    /// True if a caller has presented the token since the last refresh.
    was_presented: bool,
    checked_at: Instant,
}

impl Entry {
    fn is_in_use(&self) -> bool {
        self.was_presented || Arc::strong_count(&self.token) > 1
    }

    fn has_expired(&self) -> bool {
        self.expires_at.is_some_and(|time| time <= SystemTime::now())
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.token.end.cancel();
    }
}

/// A secret that waits for its first lookup.
struct Queued {
    secret: Token,
    /// Sends once the cache has the result. If the lookup fails, it is dropped instead.
    done: watch::Sender<()>,
}

#[derive(Default)]
pub(super) struct TokenCache {
    entries: Mutex<BTreeMap<SecretHash, Entry>>,
    queue: Mutex<BTreeMap<SecretHash, Queued>>,
    has_queued: Notify,
}

impl TokenCache {
    pub(super) fn get(&self, hash: SecretHash, secret: &str) -> Option<Arc<KnownToken>> {
        let mut entries = self.entries.lock();
        let entry = entries.get_mut(&hash).filter(|entry| !entry.has_expired())?;
        entry.was_presented = true;
        if entry.secret.is_none() {
            entry.secret = Token::new(secret).ok();
        }
        Some(Arc::clone(&entry.token))
    }

    /// Queues a lookup, which runs even if the result is dropped. Once that is `Ok`, [`Self::get`] has the answer.
    pub(super) fn look_up(&self, hash: SecretHash, secret: Token) -> impl Future<Output = Result<()>> + use<> {
        let mut queue = self.queue.lock();
        let done = (queue.len() < QUEUED_MAX).then(|| {
            let done = watch::Sender::new(());
            queue.entry(hash).or_insert(Queued { secret, done }).done.subscribe()
        });
        self.has_queued.notify_one();
        async move {
            let failed = |reason| Error::Failed(format!("cannot check the token now: {reason}"));
            let mut done = done.ok_or_else(|| failed("too many unknown tokens are waiting"))?;
            match timeout(LOOKUP_TIMEOUT, done.changed()).await {
                Ok(Ok(())) => Ok(()),
                _ => Err(failed("check that the agent can reach a cluster with a quorum")),
            }
        }
    }

    /// Looks up one token outside the queue, at a node that needs no quorum for it.
    pub(super) async fn look_up_directly(&self, client: &Client, hash: SecretHash, secret: Token) -> Result<()> {
        let mut found = token_lookup::by_secret(client, secret.clone()).await?;
        // Such an answer lacks the token's end.
        if let Some(found) = &mut found {
            found.expires_at = self.entries.lock().get(&hash).and_then(|entry| entry.expires_at);
        }
        self.store(hash, found, Some(secret));
        Ok(())
    }

    pub(super) async fn run(&self, client: &Client) -> Infallible {
        tokio::select! {
            never = self.serve_queue(client) => never,
            never = self.keep_fresh(client) => never,
            never = self.remove_expired() => never,
        }
    }

    async fn serve_queue(&self, client: &Client) -> Infallible {
        loop {
            self.has_queued.notified().await;
            let queued = Vec::from_iter(mem::take(&mut *self.queue.lock()));
            for batch in queued.chunks(TOKEN_LOOKUPS_MAX) {
                if let Err(error) = self.look_up_batch(client, batch).await {
                    log_failure(&error);
                    break;
                }
                sleep(LOOKUP_PAUSE).await;
            }
        }
    }

    async fn look_up_batch(&self, client: &Client, batch: &[(SecretHash, Queued)]) -> Result<()> {
        let hashes = Vec::from_iter(batch.iter().map(|(hash, _)| *hash));
        let mut results = token_lookup::by_hashes(client, &hashes, true).await?.into_iter();
        for (hash, Queued { secret, done }) in batch {
            match results.next() {
                Some(found) => self.store(*hash, found, Some(secret.clone())),
                None => self.look_up_directly(client, *hash, secret.clone()).await?,
            }
            done.send_replace(());
        }
        Ok(())
    }

    async fn keep_fresh(&self, client: &Client) -> Infallible {
        loop {
            sleep(REFRESH_INTERVAL).await;
            let (used, idle) = self.take_due();
            let refresh = async {
                self.refresh(client, &used, true).await?;
                self.refresh(client, &idle, false).await
            };
            // The view reports an outage.
            if let Err(error) = refresh.await {
                tracing::debug!(target: "roster::agent::tokens", %error, "cannot refresh the clients' tokens");
            }
        }
    }

    /// Returns the tokens in use, and one call's worth of those idle ones that were checked longest ago.
    fn take_due(&self) -> (Vec<SecretHash>, Vec<SecretHash>) {
        let (mut used, mut idle) = (Vec::new(), Vec::new());
        for (hash, entry) in &mut *self.entries.lock() {
            if entry.is_in_use() {
                used.push(*hash);
            } else {
                idle.push((entry.checked_at, *hash));
            }
            entry.was_presented = false;
        }
        idle.sort_unstable();
        (
            used,
            idle.iter().take(TOKEN_LOOKUPS_MAX).map(|(_, hash)| *hash).collect(),
        )
    }

    pub(super) async fn refresh(&self, client: &Client, hashes: &[SecretHash], in_use: bool) -> Result<()> {
        for batch in hashes.chunks(TOKEN_LOOKUPS_MAX) {
            let mut results = token_lookup::by_hashes(client, batch, in_use).await?.into_iter();
            for &hash in batch {
                if let Some(found) = results.next() {
                    self.store(hash, found, None);
                } else if let Some(secret) = self.secret_or_forget(hash) {
                    self.look_up_directly(client, hash, secret).await?;
                }
            }
        }
        Ok(())
    }

    /// Returns a token's secret. Without that, its revocation would go unnoticed, so the idle token is forgotten.
    fn secret_or_forget(&self, hash: SecretHash) -> Option<Token> {
        let mut entries = self.entries.lock();
        let secret = entries.get(&hash)?.secret.clone();
        if secret.is_none() {
            entries.remove(&hash);
        }
        secret
    }

    fn store(&self, hash: SecretHash, found: Option<Found>, secret: Option<Token>) {
        let mut entries = self.entries.lock();
        let old = entries.remove(&hash);
        let Some(Found {
            name,
            grants,
            expires_at,
        }) = found
        else {
            return;
        };
        // A new token may have adopted the secret of a revoked one.
        let same =
            old.filter(|old| old.token.name == name && old.token.grants.read().iter().all(|it| grants.contains(it)));
        let mut entry = same.unwrap_or_else(|| Entry {
            token: Arc::new(KnownToken {
                hash,
                name,
                grants: RwLock::default(),
                end: CancellationToken::new(),
            }),
            expires_at,
            secret: None,
            was_presented: false,
            checked_at: Instant::now(),
        });
        *entry.token.grants.write() = grants;
        (entry.expires_at, entry.checked_at) = (expires_at, Instant::now());
        if secret.is_some() || !entry.is_in_use() {
            entry.secret = secret;
        }
        entries.insert(hash, entry);
    }

    /// Ends tokens by this host's clock, also while no node answers.
    async fn remove_expired(&self) -> Infallible {
        loop {
            sleep(REFRESH_INTERVAL).await;
            self.entries.lock().retain(|_, entry| !entry.has_expired());
        }
    }
}

/// Logs why new tokens get no answer, because ZooKeeper's clients only see their connections close.
fn log_failure(error: &Error) {
    static LOG: Throttle = Throttle::new(Duration::from_secs(10));
    if LOG.allow() {
        tracing::warn!(target: "roster::agent::tokens", %error, "cannot check a client's token");
    }
}
