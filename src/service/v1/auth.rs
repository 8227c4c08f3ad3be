//! The `roster.v1.Auth` service.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use prost::Message as _;
use roster_api::time::duration_from_proto;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::members;
use crate::{
    model::{
        Role, SecretHash, Token, TokenName,
        limits::{TOKEN_LOOKUPS_MAX, TOKENS_MAX},
    },
    node::{Node, usage::User},
    registry::{Outcome, State},
    service::{
        call::{RpcResult, deadline, header, stale_header},
        caller::Caller,
        shared::reads::read,
        shared::{
            paging::{PAGE_MAX_BYTES, fill},
            writes::{unexpected_outcome, write},
        },
        status::{invalid_write_error, read_error},
    },
    wire::{
        ApiError, FieldErrors, Path,
        access::{grant_to_proto, role_to_proto, secret_hashes_from_proto, token_names_from_proto, token_to_proto},
        command::WriteRequest,
        internal::cluster_request::Request as ClusterCall,
        request::ReadOptions,
        server_stubs::auth_server::Auth,
        time::duration_to_proto,
        v1,
    },
};

const ANONYMOUS_CALLERS_MAX: usize = 1_000;

pub(in crate::service) struct AuthService;

#[tonic::async_trait]
impl Auth for AuthService {
    async fn create_token(&self, mut request: Request<v1::CreateTokenRequest>) -> RpcResult<v1::CreateTokenResponse> {
        let secret = generate_missing_secret(request.get_mut()).map_err(invalid_write_error)?;
        let (header, _) = change_access(request.map(WriteRequest::CreateToken)).await?;
        Ok(Response::new(v1::CreateTokenResponse { header, secret }))
    }

    async fn list_tokens(&self, request: Request<v1::ListTokensRequest>) -> RpcResult<v1::ListTokensResponse> {
        let caller = Caller::of(&request);
        let node = caller.authorize_admin("list the tokens")?;
        let (header, state) = read(node, ReadOptions::default(), deadline(request.metadata())).await?;
        let tokens = state.access().tokens();
        let tokens = tokens.filter(|token| token.name.as_str() > request.get_ref().after.as_str());
        let tokens = tokens.map(|token| token_to_proto(token));
        let page = fill(tokens, TOKENS_MAX, PAGE_MAX_BYTES, v1::Token::encoded_len);
        Ok(Response::new(v1::ListTokensResponse {
            header: Some(header),
            tokens: page.elements,
            more: page.has_more,
        }))
    }

    async fn update_token(&self, request: Request<v1::UpdateTokenRequest>) -> RpcResult<v1::UpdateTokenResponse> {
        let (header, changed) = change_access(request.map(WriteRequest::UpdateToken)).await?;
        Ok(Response::new(v1::UpdateTokenResponse { header, changed }))
    }

    async fn revoke_token(&self, request: Request<v1::RevokeTokenRequest>) -> RpcResult<v1::RevokeTokenResponse> {
        let (header, existed) = change_access(request.map(WriteRequest::RevokeToken)).await?;
        Ok(Response::new(v1::RevokeTokenResponse { header, existed }))
    }

    async fn set_anonymous_access(
        &self,
        request: Request<v1::SetAnonymousAccessRequest>,
    ) -> RpcResult<v1::SetAnonymousAccessResponse> {
        let (header, _) = change_access(request.map(WriteRequest::SetAnonymousAccess)).await?;
        Ok(Response::new(v1::SetAnonymousAccessResponse { header }))
    }

    async fn get_auth_status(
        &self,
        request: Request<v1::GetAuthStatusRequest>,
    ) -> RpcResult<v1::GetAuthStatusResponse> {
        let caller = Caller::of(&request);
        let node = caller.authorize_admin("read token usage statistics")?;
        let mut others = node.raft().members();
        others.retain(|member| member.node_id != node.node_id());
        let call = || ClusterCall::AuthStatus(v1::GetAuthStatusRequest {});
        let may_ask = caller.has_recent_rules();
        let ask = async |node_id| members::query(node, may_ask.then_some(node_id)?, call()).await.ok();
        let responses = join_all(others.iter().map(|member| ask(member.node_id))).await;
        let mut total = local_auth_status(node);
        for (member, response) in others.iter().zip(responses) {
            match response.and_then(|response| response.auth_status) {
                Some(status) => {
                    total.anonymous_callers.extend(status.anonymous_callers);
                    total.tokens.extend(status.tokens);
                }
                None => total.unreachable_members.push(member.name.to_string()),
            }
        }
        total.anonymous_callers = most_recent(merge(total.anonymous_callers));
        total.tokens = merge(total.tokens);
        Ok(Response::new(total))
    }

    async fn get_caller(&self, request: Request<v1::GetCallerRequest>) -> RpcResult<v1::GetCallerResponse> {
        let caller = Caller::of(&request);
        Ok(Response::new(v1::GetCallerResponse {
            header: Some(stale_header(caller.authorize_any(Role::Read)?)),
            token: caller.token().map(|token| token.name.to_string()).unwrap_or_default(),
            grants: caller.grants().iter().map(grant_to_proto).collect(),
        }))
    }

    async fn look_up_tokens(&self, request: Request<v1::LookUpTokensRequest>) -> RpcResult<v1::LookUpTokensResponse> {
        let (caller, deadline) = (Caller::of(&request), deadline(request.metadata()));
        let node = caller.authorize_any(Role::Read)?;
        let v1::LookUpTokensRequest { secret_hashes, in_use } = request.into_inner();
        let hashes = secret_hashes_from_proto(secret_hashes).map_err(|errors| ApiError::from(errors).into_status())?;
        let (header, state) = read_with_priority(node, deadline).await?;
        let results = hashes.iter().map(|hash| {
            let token = state.access().token(hash).filter(|token| !node.is_token_expired(token));
            if in_use && let Some(token) = token {
                node.usage().record_call(User::Token(token.name.clone()));
            }
            let token = token.map(|token| token_to_proto(token));
            v1::TokenLookup { token }
        });
        let results = fill(results, TOKEN_LOOKUPS_MAX, PAGE_MAX_BYTES, v1::TokenLookup::encoded_len).elements;
        Ok(Response::new(v1::LookUpTokensResponse { header, results }))
    }

    async fn get_token_cutoffs(
        &self,
        request: Request<v1::GetTokenCutoffsRequest>,
    ) -> RpcResult<v1::GetTokenCutoffsResponse> {
        let (caller, deadline) = (Caller::of(&request), deadline(request.metadata()));
        let node = caller.authorize_any(Role::Read)?;
        let names = token_names_from_proto(request.into_inner().names)
            .map_err(|errors| ApiError::from(errors).into_status())?;
        let (header, state) = read_with_priority(node, deadline).await?;
        let revisions = names.iter().map(|name| state.access().cutoff_revision(name)).collect();
        Ok(Response::new(v1::GetTokenCutoffsResponse { header, revisions }))
    }
}

/// Reads the state linearizably. Unlike [`read`], it doesn't queue behind a flood of reads afterwards.
async fn read_with_priority(node: &Node, deadline: Instant) -> Result<(Option<v1::Header>, State), Status> {
    let (state, freshness) = node.read(ReadOptions::default(), deadline).await.map_err(read_error)?;
    Ok((Some(header(node, state.revision(), freshness)), state))
}

/// If the request has no secret hash, generates a secret, stores its hash in the request, and returns the secret.
/// Otherwise, returns an empty string.
fn generate_missing_secret(request: &mut v1::CreateTokenRequest) -> Result<String, FieldErrors> {
    if !request.secret_hash.is_empty() {
        return Ok(String::new());
    }
    if !request.request_id.is_empty() {
        let description = "requires secret_hash, because a retry can't return the same secret";
        return Err(FieldErrors::single(&Path::Root.field("request_id"), description));
    }
    let name =
        TokenName::parse(&request.name).map_err(|error| FieldErrors::single(&Path::Root.field("name"), error))?;
    let secret = Token::format_secret(&name, rand::random());
    request.secret_hash = SecretHash::of(secret.as_bytes()).0.into();
    Ok(secret)
}

/// Applies a change to the access rules. Returns the response header and a flag that is true if the rules changed.
async fn change_access(request: Request<WriteRequest>) -> Result<(Option<v1::Header>, bool), Status> {
    match write(request).await? {
        (header, Outcome::AccessChanged { changed }) => Ok((Some(header), changed)),
        _ => Err(unexpected_outcome()),
    }
}

/// Returns this node's usage statistics for each token and anonymous caller.
pub(in crate::service) fn local_auth_status(node: &Node) -> v1::GetAuthStatusResponse {
    let (state, users) = (node.state(), node.usage().users());
    let usage = |caller: String, user: &User| {
        let activity = users.get(user);
        #[expect(clippy::cast_possible_truncation, reason = "calls per minute fit in i64")]
        let calls_per_minute = activity.map_or(0, |it| (it.calls_per_second() * 60.0).round() as i64);
        v1::Usage {
            caller,
            since_last_call: activity.map(|it| duration_to_proto(it.last_call.elapsed())),
            calls_per_minute,
            open_streams: activity.map_or(0, |it| it.open_streams.into()),
        }
    };
    let anonymous = users.keys().filter_map(|user| match user {
        User::Anonymous(address) => Some(usage(address.to_string(), user)),
        User::Token(_) => None,
    });
    let tokens = state.access().tokens();
    let tokens = tokens.map(|token| usage(token.name.to_string(), &User::Token(token.name.clone())));
    v1::GetAuthStatusResponse {
        header: Some(stale_header(node)),
        anonymous: role_to_proto(state.access().anonymous()).into(),
        anonymous_grants: state.access().anonymous_grants().iter().map(grant_to_proto).collect(),
        anonymous_callers: most_recent(anonymous.collect()),
        tokens: tokens.collect(),
        unreachable_members: Vec::new(),
    }
}

/// Merges the usage statistics from several nodes into one entry per caller, sorted by caller.
fn merge(counts: Vec<v1::Usage>) -> Vec<v1::Usage> {
    let mut totals = BTreeMap::<_, v1::Usage>::new();
    for count in counts {
        let total = totals.entry(count.caller.clone()).or_default();
        let times = total.since_last_call.into_iter().chain(count.since_last_call);
        *total = v1::Usage {
            since_last_call: times.min_by_key(|time| duration_from_proto(*time)),
            calls_per_minute: total.calls_per_minute.saturating_add(count.calls_per_minute),
            open_streams: total.open_streams.saturating_add(count.open_streams),
            caller: count.caller,
        };
    }
    totals.into_values().collect()
}

fn most_recent(mut callers: Vec<v1::Usage>) -> Vec<v1::Usage> {
    callers.sort_by_key(|it| (it.open_streams == 0, it.since_last_call.and_then(duration_from_proto)));
    callers.truncate(ANONYMOUS_CALLERS_MAX);
    callers
}
