//! Learns what the cluster gives callers without a token, by calling it as one (docs/design/access.md).

use std::{convert::Infallible, time::Duration};

use futures_util::future::join_all;
use roster_api::time::duration_from_proto;
use roster_client::{Client, Endpoint};
use tokio::time::sleep;
use tonic::{Request, Response};

use crate::{
    agent::anonymous::{Anonymous, Level},
    model::{Grant, Role},
    wire::{
        ApiError, Reason,
        access::grant_from_proto,
        v1::{self, auth_client::AuthClient, cluster_client::ClusterClient, read_options::Consistency},
    },
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Allows for a slow link, over which the agent must still learn that the cluster was closed.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The age up to which a node's answer may raise the role. A node authorizes writes with rules of this age.
const RULES_MAX_AGE: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
enum Answer {
    Recent(Option<Role>),
    Stale(Option<Role>),
    /// The node is starting, or waits for an operator to choose a role.
    NotReady,
}

impl Answer {
    fn new(header: Option<v1::Header>, role: Option<Role>) -> Self {
        let (header, role) = (header.unwrap_or_default(), role.min(Some(Role::Write)));
        match header.age.and_then(duration_from_proto) {
            Some(age) if age <= RULES_MAX_AGE => Self::Recent(role),
            _ => Self::Stale(role),
        }
    }

    fn of_caller(caller: v1::GetCallerResponse) -> Self {
        // A proxy has added a credential, so the grants aren't those of a caller without one.
        if !caller.token.is_empty() {
            return Self::Recent(None);
        }
        // Grants for some services or keys give no role, which would cover all.
        let grants = Vec::from_iter(caller.grants.iter().filter_map(grant_from_proto));
        let has_role = |role: &Role| Grant::for_everything(*role).iter().all(|grant| grants.contains(grant));
        Self::new(
            caller.header,
            [Role::Admin, Role::Write, Role::Read].into_iter().find(has_role),
        )
    }

    fn of_status(status: v1::GetAuthStatusResponse) -> Self {
        let role = match status.anonymous() {
            v1::grant::Role::Read => Some(Role::Read),
            v1::grant::Role::Write | v1::grant::Role::Admin => Some(Role::Write),
            _ => None,
        };
        Self::new(status.header, role)
    }
}

/// Keeps the level current. While no node answers, the last one stays.
pub(super) async fn follow(client: &Client, anonymous: &Anonymous) -> Infallible {
    loop {
        let level = read_level(client, anonymous.level()).await;
        if anonymous.set(level) {
            tracing::info!(
                target: "roster::agent",
                anonymous = level.name(),
                "following the cluster's access for callers without a token; --anonymous overrides it"
            );
        }
        let is_first = level == Level::Unknown;
        sleep(if is_first { FIRST_POLL_INTERVAL } else { POLL_INTERVAL }).await;
    }
}

/// Returns the cluster's level, or `last` if the nodes' answers don't replace it.
pub(in crate::agent) async fn read_level(client: &Client, last: Level) -> Level {
    let client = client.with_timeout(client.extend_timeout(CALL_TIMEOUT));
    if let Some(Answer::Recent(role)) = ask(&client).await {
        return Level::Known(role);
    }
    let nodes = client.for_each_node();
    let answers = join_all(nodes.iter().map(ask_running_node)).await;
    combine(&Vec::from_iter(answers.into_iter().flatten()), last)
}

/// Takes the lowest role, because the agent may serve the data of any node. Stale rules never raise a known role.
fn combine(answers: &[Answer], last: Level) -> Level {
    let roles = answers.iter().filter_map(|answer| match *answer {
        Answer::Recent(role) | Answer::Stale(role) => Some(role),
        Answer::NotReady => None,
    });
    let has_recent = answers.iter().any(|answer| matches!(answer, Answer::Recent(_)));
    match roles.min() {
        Some(role) if has_recent || last == Level::Unknown || role < last.role() => Level::Known(role),
        None if answers.iter().any(|answer| matches!(answer, Answer::NotReady)) => Level::Undecided,
        _ => last,
    }
}

/// Leaves out a node that is starting, or that has only applied a part of the log. Neither serves a stale read.
async fn ask_running_node(node: &Client) -> Option<Answer> {
    if let answer @ Answer::Recent(_) = ask(node).await? {
        return Some(answer);
    }
    let read = Some(v1::ReadOptions {
        consistency: Consistency::Stale.into(),
        ..Default::default()
    });
    let send = |channel, request| async move { ClusterClient::new(channel).get_settings(request).await };
    node.call_idempotent(v1::GetSettingsRequest { read }, send).await.ok()?;
    ask(node).await
}

async fn ask(client: &Client) -> Option<Answer> {
    // Every caller on an admin socket is an admin.
    if client.endpoints().as_slice().iter().any(Endpoint::is_unix) {
        return client.auth_status().await.ok().map(Answer::of_status);
    }
    // A refusal is an answer here, so it must not make the client leave its node.
    let send = |channel, mut request: Request<v1::GetCallerRequest>| async move {
        request.metadata_mut().remove("authorization");
        let answer = match AuthClient::new(channel).get_caller(request).await {
            Ok(response) => Answer::of_caller(response.into_inner()),
            Err(status) => match ApiError::from_status(&status).map(|error| error.reason) {
                Some(Reason::TokenInvalid | Reason::NotAllowed) => Answer::Recent(None),
                Some(Reason::NotReady) => Answer::NotReady,
                _ => return Err(status),
            },
        };
        Ok(Response::new(answer))
    };
    // The name tells the node that no program depends on this call, so that it neither audits nor counts it.
    let client = client.on_behalf_of("anonymous");
    let (answer, _) = client.call_idempotent(v1::GetCallerRequest {}, send).await.ok()?;
    Some(answer)
}

#[cfg(test)]
mod tests {
    use super::{Answer::*, *};

    #[test]
    fn only_recent_rules_raise_a_known_role() {
        let (write, closed) = (Some(Role::Write), Level::Known(None));
        for (answers, last, expected) in [
            (&[][..], Level::OPEN, Level::OPEN),
            (&[], Level::Unknown, Level::Unknown),
            (&[Stale(write)], Level::Unknown, Level::OPEN),
            (&[Stale(write), Recent(None)], Level::Unknown, closed),
            (&[Stale(write)], closed, closed),
            (&[Stale(None)], Level::OPEN, closed),
            (&[NotReady, Recent(write)], closed, Level::OPEN),
            (&[NotReady], Level::OPEN, Level::Undecided),
        ] {
            assert_eq!(combine(answers, last), expected);
        }
    }
}
