//! Keeps third-party web pages from using the API through a visitor's browser, which can reach private addresses.
//!
//! A page can't read responses from another origin, because Roster sends no CORS headers. The only write that a page
//! can send without a preflight is a POST of a form or of plain text, so Roster requires each POST to be JSON or
//! Protobuf. The remaining attack is DNS rebinding, which [`AllowedHosts`] prevents.
//!
//! etcd's clients send JSON with any content type, so etcd's gateway only requires it from browsers. They add `Origin`
//! to each POST, and a page can't remove it.

use http::{StatusCode, header::AUTHORIZATION, request::Parts};

use super::{
    error::{Error, Result},
    grpc,
    media_types::media_type,
};
use crate::{
    allowed_hosts::{AllowedHosts, host_name, requested_host},
    service::{Api, Connection, Origin, looks_like_roster_token},
    wire::{ApiError, Reason, v1},
};

/// Checks the host of a request that carries no token. The host must be an IP address, `localhost`, one of
/// `allowed_hosts`, or the host in a member's client address. A malicious page can bypass this check with a made-up
/// token, but its call then fails authentication.
pub(super) async fn check_host(head: &Parts, allowed_hosts: &AllowedHosts, api: &Api) -> Result<()> {
    let host = requested_host(head).map_err(|reason| Error::invalid("Host", reason))?;
    let is_token = |value| looks_like_roster_token(value) || api.knows_token(value);
    let has_token =
        head.headers.get(AUTHORIZATION).is_some_and(is_token) || api.connection().certificate_name().is_some();
    let Some(host) = host.filter(|host| !has_token && !allowed_hosts.contains(host)) else {
        return Ok(());
    };
    let request = v1::ListMembersRequest {
        local: true,
        ..Default::default()
    };
    let api = api.for_connection(Connection::new(Origin::Node));
    let response: v1::ListMembersResponse = grpc::call(&api, "Cluster/ListMembers", &request).await?;
    let mut member_hosts = response
        .members
        .iter()
        .filter_map(|member| host_name(member.client_address.as_bytes()));
    if member_hosts.any(|member_host| member_host == host) {
        return Ok(());
    }
    let message =
        format!("host {host:?} is not allowed: use an IP address, or start the node with --allowed-host {host}");
    Err(Error::rejected(ApiError::new(Reason::NotAllowed, message)))
}

pub(super) fn require_json_from_browsers(head: &Parts) -> Result<()> {
    let is_browser = ["origin", "referer", "sec-fetch-site"]
        .into_iter()
        .any(|name| head.headers.contains_key(name));
    if is_browser { require_json(head) } else { Ok(()) }
}

pub(super) fn require_json(head: &Parts) -> Result<()> {
    if media_type(&head.headers).eq_ignore_ascii_case("application/json") {
        return Ok(());
    }
    let description = if media_type(&head.headers).starts_with("application/grpc") {
        "must be application/json over HTTP/1.1; gRPC requires HTTP/2"
    } else {
        "must be application/json; with curl, use --json BODY, or --json '{}' if there is no body"
    };
    Err(Error::invalid("Content-Type", description).with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE))
}
