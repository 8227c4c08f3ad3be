//! Turns the password of a client into its [`Access`].

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use roster_api::input::text_file::trim_secret;
use roster_client::Token;
use tokio::time::{Instant, timeout};

use super::{
    Backend,
    access::Access,
    token_cache::{KnownToken, REFRESH_INTERVAL},
    token_lookup,
};
use crate::{
    agent::{
        anonymous::Level,
        error::{Error, Result},
        policy::Policy,
    },
    model::SecretHash,
};

const OLD_PASSWORDS_MAX: usize = 4_096;
/// The time for which one call a second waits to learn whether a token has adopted its password.
const RECHECK_TIMEOUT: Duration = Duration::from_millis(100);

/// The passwords that an open agent has found to be no tokens, each with the time of its last lookup.
#[derive(Default)]
pub(super) struct OldPasswords(Mutex<BTreeMap<SecretHash, Instant>>);

impl OldPasswords {
    fn checked_at(&self, hash: SecretHash) -> Option<Instant> {
        self.0.lock().get(&hash).copied()
    }

    fn record(&self, hash: SecretHash) {
        let mut passwords = self.0.lock();
        if passwords.len() >= OLD_PASSWORDS_MAX {
            passwords.pop_first();
        }
        passwords.insert(hash, Instant::now());
    }
}

impl Backend {
    /// Returns the access of a caller with this password. On an open agent, one that is no token counts as none.
    pub(in crate::agent) async fn log_in(&self, policy: &Policy, password: &str) -> Result<Access> {
        let password = trim_secret(password);
        let level = policy.anonymous.level();
        if level == Level::Unknown {
            return Err(Error::without_token(level));
        }
        if level.is_closed() {
            return match self.log_in_with_token(policy, password).await {
                // The cluster may turn out to be open, and some clients never repeat a password that was refused.
                Err(Error::UnknownToken) if !level.is_known() => Err(Error::without_token(level)),
                result => result,
            };
        }
        if !policy.follows_cluster
            && let Some(token) = self.find_optional_token(password).await
        {
            return Ok(Access::of_token(token));
        }
        Ok(Access::anonymous(policy))
    }

    /// Like [`Self::log_in`], but an unknown secret fails on an open agent too.
    pub(in crate::agent) async fn log_in_with_token(&self, policy: &Policy, secret: &str) -> Result<Access> {
        let hash = SecretHash::of(secret.as_bytes());
        let known = || self.tokens.get(hash, secret).map(Access::of_token);
        if let Some(access) = known() {
            return Ok(access);
        }
        let token = Token::new(secret).map_err(|_| Error::UnknownToken)?;
        if policy.checks_passwords() {
            Box::pin(self.unless_cut_off(self.tokens.look_up(hash, token))).await??;
        } else {
            // Here a token only narrows what its caller may do, so the word of a node without a quorum is enough.
            Box::pin(self.tokens.look_up_directly(&self.client, hash, token)).await?;
        }
        known().ok_or(Error::UnknownToken)
    }

    /// Fails if the caller's token had ended before this call, which the cache may not know yet.
    pub(in crate::agent) async fn confirm_token(&self, access: &Access) -> Result<()> {
        self.tokens
            .refresh(&self.client, access.secret_hash().as_slice(), false)
            .await?;
        access.require_login()
    }

    /// Returns true if the caller's token is valid, or a new one has adopted its secret.
    pub(in crate::agent) async fn is_secret_valid(&self, access: &Access) -> Result<bool> {
        if access.require_login().is_ok() {
            return Ok(true);
        }
        let found = token_lookup::by_hashes(&self.client, access.secret_hash().as_slice(), true).await?;
        Ok(found.iter().any(Option::is_some))
    }

    /// A program that still sends its old password never fails, and only its first call waits long.
    async fn find_optional_token(&self, password: &str) -> Option<Arc<KnownToken>> {
        let hash = SecretHash::of(password.as_bytes());
        let known = self.tokens.get(hash, password);
        if known.is_some() {
            return known;
        }
        let checked_at = self.old_passwords.checked_at(hash);
        if checked_at.is_some_and(|time| time.elapsed() < REFRESH_INTERVAL) {
            return None;
        }
        let lookup = self.tokens.look_up(hash, Token::new(password).ok()?);
        if checked_at.is_none() {
            drop(Box::pin(self.unless_cut_off(lookup)).await);
        } else {
            self.old_passwords.record(hash);
            drop(timeout(RECHECK_TIMEOUT, lookup).await);
        }
        self.old_passwords.record(hash);
        self.tokens.get(hash, password)
    }
}
