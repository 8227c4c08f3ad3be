//! Keeps foreign web pages from using the API through a visitor's browser, which can reach private addresses.
//!
//! A page can't read responses from another origin, because Roster sends no CORS headers. It can only write with a
//! request that needs no preflight, which is a POST of a form or of plain text, so a POST must be JSON or Protobuf.
//! That leaves DNS rebinding, which [`AllowedHosts`] prevents.

use http::{StatusCode, header::AUTHORIZATION, request::Parts};

use super::{
    error::{Error, Result},
    grpc, media_type,
};
use crate::{
    allowed_hosts::{AllowedHosts, host_name, requested_host},
    service::{Api, Connection, Origin, claims_token},
    wire::{ApiError, Reason, v1},
};

/// Rejects a request without a token unless its host is an IP address, `localhost`, one of `allowed_hosts`, or a
/// member's client host. A foreign page may claim to have a token, but then the call fails for that reason.
pub(super) async fn check_host(head: &Parts, allowed_hosts: &AllowedHosts, api: &Api) -> Result<()> {
    let host = requested_host(head).map_err(|reason| Error::invalid("Host", reason))?;
    let has_token = head.headers.get(AUTHORIZATION).is_some_and(claims_token);
    let Some(host) = host.filter(|host| !has_token && !allowed_hosts.contains(host)) else {
        return Ok(());
    };
    let request = v1::ListMembersRequest { local: true };
    let api = api.on_connection(Connection::new(Origin::Node));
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
