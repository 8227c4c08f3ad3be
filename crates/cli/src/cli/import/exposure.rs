//! Keeps an import from publishing data that its source only shows to callers with credentials.

use roster_client::{Client, Options};
use tonic::Code;

use crate::{cli::failure::Failure, wire::v1};

/// Fails unless the cluster is known to refuse callers without a token.
pub(super) async fn require_closed(client: &Client) -> Result<(), Failure> {
    if !is_open(client).await? {
        return Ok(());
    }
    Err(Failure::Other(
        "the import uses credentials at the source, but Roster lets callers without a token read the copies: run \
         `roster auth token create NAME --admin` and `roster auth anonymous none` first, or pass --drop-acls to make \
         the copies public"
            .into(),
    ))
}

async fn is_open(client: &Client) -> Result<bool, Failure> {
    match client.auth_status().await {
        Ok(status) => return Ok(status.anonymous() != v1::grant::Role::None || !status.anonymous_grants.is_empty()),
        Err(error) if error.code() == Code::PermissionDenied => {}
        Err(error) if error.code() == Code::Unauthenticated && client.options().token.is_none() => {}
        Err(error) => return Err(error.into()),
    }
    // Only admins may read the setting, so try a call without the token.
    let options = Options {
        token: None,
        ..client.options().clone()
    };
    match Client::new(client.endpoints().clone(), options).caller().await {
        Ok(caller) => Ok(!caller.grants.is_empty()),
        Err(error) if matches!(error.code(), Code::Unauthenticated | Code::PermissionDenied) => Ok(false),
        Err(error) => Err(error.into()),
    }
}
