//! Asks the cluster about the tokens that the agent's clients present.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use roster_api::{
    time::timestamp_from_proto,
    v1::{self, auth_client::AuthClient},
};
use roster_client::{Client, Token};

use crate::{
    agent::error::Result,
    model::{Grant, SecretHash},
    wire::{Reason, access::grant_from_proto},
};

/// A valid token, as a node describes it.
pub(super) struct Found {
    pub(super) name: String,
    pub(super) grants: Vec<Grant>,
    pub(super) expires_at: Option<SystemTime>,
}

impl From<v1::Token> for Found {
    fn from(token: v1::Token) -> Self {
        let expires_at_ms = token.expires_at.and_then(timestamp_from_proto);
        Self {
            name: token.name,
            grants: token.grants.iter().filter_map(grant_from_proto).collect(),
            expires_at: expires_at_ms.map(|ms| UNIX_EPOCH + Duration::from_millis(ms)),
        }
    }
}

/// Looks up tokens with a quorum. The results end early if a node refuses the agent's token.
pub(super) async fn by_hashes(client: &Client, hashes: &[SecretHash], in_use: bool) -> Result<Vec<Option<Found>>> {
    let send = |channel, request| async move { AuthClient::new(channel).look_up_tokens(request).await };
    let mut results = Vec::new();
    while let Some(rest @ [_, ..]) = hashes.get(results.len()..) {
        let secret_hashes = rest.iter().map(|hash| hash.0.into()).collect();
        match client
            .call_idempotent(v1::LookUpTokensRequest { secret_hashes, in_use }, send)
            .await
        {
            Ok((response, _)) if !response.results.is_empty() => {
                results.extend(response.results.into_iter().map(|it| it.token.map(Found::from)));
            }
            Err(error) if !is_refusal(&error) => return Err(error.into()),
            _ => break,
        }
    }
    Ok(results)
}

/// Looks up a token by presenting it, which needs no grant.
pub(super) async fn by_secret(client: &Client, secret: Token) -> Result<Option<Found>> {
    match client.with_call_token(secret).caller().await {
        // A node takes an unknown secret without Roster's prefix for none.
        Ok(caller) if caller.token.is_empty() => Ok(None),
        Ok(caller) => Ok(Some(Found::from(v1::Token {
            name: caller.token,
            grants: caller.grants,
            ..Default::default()
        }))),
        Err(error) if is_refusal(&error) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn is_refusal(error: &roster_client::Error) -> bool {
    matches!(error.reason(), Some(Reason::TokenInvalid | Reason::NotAllowed))
}
