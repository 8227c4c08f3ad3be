//! Looks up the grants of the tokens that the agent's clients present.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use roster_api::v1::{self, auth_client::AuthClient, grant::Target};
use roster_client::{Client, Token};
use tokio::time::Instant;

use crate::{
    agent::error::{Error, Result},
    model::{Role, SecretHash, ServicePattern, limits::TOKENS_MAX},
    wire::Reason,
};

/// The time for which grants are cached, and for which a revoked token therefore keeps working.
const CACHE_TIME: Duration = Duration::from_secs(1);

pub(in crate::agent) type ServiceGrants = Arc<[(Role, ServicePattern)]>;

/// The grants of valid tokens, each with the time of its last lookup.
#[derive(Default)]
pub(super) struct CallerGrants(Mutex<BTreeMap<SecretHash, (ServiceGrants, Instant)>>);

impl CallerGrants {
    /// Returns a token's grants on services. While no node responds, these are the last known ones, so that discovery
    /// keeps working.
    pub(super) async fn look_up(&self, client: &Client, secret: &str) -> Result<ServiceGrants> {
        let hash = SecretHash::of(secret.as_bytes());
        let cached = self.0.lock().get(&hash).cloned();
        if let Some((grants, time)) = &cached
            && time.elapsed() < CACHE_TIME
        {
            return Ok(Arc::clone(grants));
        }
        let grants = match (fetch(client, secret).await, cached) {
            (Ok(grants), _) => grants,
            (Err(error), Some((grants, _))) if error.is_temporary() => grants,
            (Err(error), _) => {
                self.0.lock().remove(&hash);
                return Err(error);
            }
        };
        let mut cache = self.0.lock();
        if cache.len() > TOKENS_MAX {
            cache.clear();
        }
        cache.insert(hash, (Arc::clone(&grants), Instant::now()));
        Ok(grants)
    }
}

async fn fetch(client: &Client, secret: &str) -> Result<ServiceGrants> {
    // Consul's clients recognize the start of this message.
    let invalid = || Error::Forbidden("ACL not found: the token is unknown or has been revoked".into());
    let token = Token::new(secret).map_err(|_| invalid())?;
    let call = client.call_idempotent(v1::GetCallerRequest {}, |channel, mut request| {
        token.add_to(request.metadata_mut());
        async move { AuthClient::new(channel).get_caller(request).await }
    });
    match call.await {
        Ok((response, _)) => Ok(response.grants.iter().filter_map(service_grant).collect()),
        Err(error) if error.reason() == Some(Reason::TokenInvalid) => Err(invalid()),
        Err(error) => Err(error.into()),
    }
}

pub(in crate::agent) fn service_grant(grant: &v1::Grant) -> Option<(Role, ServicePattern)> {
    let role = match grant.role() {
        v1::grant::Role::Admin => return Some((Role::Admin, ServicePattern::All)),
        v1::grant::Role::Write => Role::Write,
        v1::grant::Role::Read => Role::Read,
        v1::grant::Role::None | v1::grant::Role::Unspecified => return None,
    };
    let Some(Target::Services(pattern)) = &grant.target else {
        return None;
    };
    Some((role, ServicePattern::parse(pattern).ok()?))
}
