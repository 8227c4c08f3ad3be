//! `roster cluster members`, `promote`, `remove` and `transfer`.

use std::time::Duration;

use clap::Args;
use roster_api::{
    error::{Reason, WriteOutcome},
    time::duration_from_proto,
    v1::{self, member::Role},
};
use roster_client::Error;
use tokio::time::Instant;

use super::{
    failure::Failure,
    session::Session,
    table::{Table, format_age, or_dash},
};

/// The time that `members` looks for a node that knows the leader, before it prints one node's own list.
const LEADER_SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// The default time that `promote` waits for learners to join and catch up.
const PROMOTE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum time that `promote` waits for a newly started node to appear in the member list. A replacement
/// is only admitted after 5 s.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// A member counts as responsive if the leader has heard from it within this time.
const RESPONSIVE_AGE_MAX: Duration = Duration::from_millis(500);
/// A voter is reported as not responding after this time.
const FAILED_AGE_MIN: Duration = Duration::from_secs(1);
/// The default time that `transfer` waits for the new leader.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(20);
const CONFIRM_ATTEMPTS: usize = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Promotes learners to voters
///
/// A node becomes a learner when it is started with `roster server --join`. This command waits until all given learners
/// have caught up, and then promotes them in a single membership change. A node that has `--role voter`, or that
/// replaces a voter, is also promoted without this command.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster cluster promote n4 n5
  roster cluster promote n2 --timeout 10m")]
pub struct PromoteArgs {
    /// Names of the learners
    #[arg(value_name = "NODE", required = true)]
    nodes: Vec<String>,
}

/// Removes a node from the cluster
///
/// The node may be running or dead. A running node exits; if it is the leader, another voter takes over first. The
/// removed node's data directory can't be used again.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster cluster remove n2")]
pub struct RemoveArgs {
    /// Name of the node
    node: String,
    /// Remove the node even if too few other voters respond to form a quorum; writes fail until the quorum is restored
    #[arg(long)]
    force: bool,
}

/// Makes another voter the leader
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster cluster transfer
  roster cluster transfer n3")]
pub struct TransferArgs {
    /// Name of the new leader [default: the most up-to-date voter]
    node: Option<String>,
}

pub(super) async fn print_members(session: &mut Session) -> Result<(), Failure> {
    let mut response = session.client.members().await?;
    // The node may be quarantined or cut off while the others have a leader.
    if !is_from_leader(&response)
        && let Ok(Ok(confirmed)) = tokio::time::timeout(LEADER_SEARCH_TIMEOUT, confirmed_members(session)).await
    {
        response = confirmed;
    }
    let leader = response.header.as_ref().map(|header| header.leader.as_str());
    let role = |member: &v1::Member| match member.role() {
        _ if member.quarantined => "quarantined",
        _ if Some(member.name.as_str()) == leader => "leader",
        Role::Learner if is_replacement(member, &response.members) => "replacement",
        Role::Learner => "learner",
        Role::Voter | Role::Unspecified => "voter",
    };
    let last_contact = |member: &v1::Member| match member.since_contact.and_then(duration_from_proto) {
        _ if member.lag.is_none() || Some(member.name.as_str()) == leader => "-".into(),
        Some(age) => format!("{} ago", format_age(age)),
        None => "never".into(),
    };
    let table = Table::new(&response.members)
        .column("NODE", |member| &member.name)
        .column("ID", |member| member.member_id)
        .column("ROLE", role)
        .column("LAG", |member| member.lag.map_or("-".into(), |lag| lag.to_string()))
        .column("LAST CONTACT", last_contact)
        .column("VERSION", |member| or_dash(&member.version))
        .column("CLIENT", |member| &member.client_address)
        .column("PEER", |member| &member.peer_address);
    session.output.print_response(&response, || table.lines())?;
    session.output.flush()?;
    if !is_from_leader(&response) {
        session
            .output
            .print_note("no leader responded, so this list may be outdated");
    }
    if response.change_in_progress {
        session.output.print_note("a membership change is in progress");
    }
    Ok(())
}

impl PromoteArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let (started_at, timeout) = (Instant::now(), session.timeout.unwrap_or(PROMOTE_TIMEOUT));
        let response = loop {
            // Look the names up each time, because a learner that is restarted without its data gets a new id.
            let members = confirmed_members(session).await?.members;
            let ids = match self.nodes.iter().map(|name| find_learner(&members, name)).collect() {
                Err(_) if started_at.elapsed() < JOIN_TIMEOUT.min(timeout) => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    continue;
                }
                ids => ids?,
            };
            match session.client.promote_members(ids).await {
                // Retry without a backoff, because the leader already waits before it returns this error.
                Err(error) if error.reason() == Some(Reason::NotCaughtUp) && started_at.elapsed() < timeout => {
                    let reason = error.detail().map_or("", |detail| &detail.message);
                    session.output.print_note(&format!("waiting: {reason}"));
                }
                result => break result?,
            }
        };
        let line = format!("promoted {}: {}", self.nodes.join(", "), describe_voters(&response, ""));
        session.output.print_response(&response, || [line])
    }
}

impl RemoveArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let id = find_id(&confirmed_members(session).await?.members, &self.node)?;
        let response = session.client.remove_member(id, self.force).await?;
        let line = format!("removed {}: {}", self.node, describe_voters(&response, " left"));
        session.output.print_response(&response, || [line])?;
        if response.members.iter().any(|member| member.name == self.node) {
            session.output.flush()?;
            let note = format!(
                "its replacement is still a member: make it a voter with `roster cluster promote {}`",
                self.node
            );
            session.output.print_note(&note);
        }
        Ok(())
    }
}

impl TransferArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let members = confirmed_members(session).await?;
        let is_target = |member: &&v1::Member| Some(&member.name) == self.node.as_ref();
        if let Some(member) = members.members.iter().find(is_target)
            && member.role() == Role::Learner
        {
            return Err(Failure::Other(format!(
                "{} is a learner: promote it first",
                member.name
            )));
        }
        // Choose the target on the client if possible, so that a retry can't transfer leadership a second time.
        let to = match &self.node {
            Some(name) => Some(find_id(&members.members, name)?),
            None => best_successor(&members),
        };
        let deadline = Instant::now() + session.timeout.unwrap_or(TRANSFER_TIMEOUT);
        let mut result = session.client.transfer_leadership(to).await;
        // On slow disks, the election outlasts the client's retries. Keep the first error, which knows the outcome.
        let is_pending = |error: &Error| to.is_some() && error.outcome() == Some(WriteOutcome::Unknown);
        while result.as_ref().is_err_and(is_pending) && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            let client = session
                .client
                .with_timeout(deadline.saturating_duration_since(Instant::now()));
            result = client.transfer_leadership(to).await.or(result);
        }
        let response = result?;
        let line = format!("{} is the leader", response.leader);
        session.output.print_response(&response, || [line])
    }
}

/// Returns a member list that includes every change that was committed before the call. A node that is cut off would
/// otherwise answer with the ids of former members.
async fn confirmed_members(session: &Session) -> Result<v1::ListMembersResponse, Failure> {
    for _ in 0..CONFIRM_ATTEMPTS {
        // Reading the settings is linearizable, so the node that answers is up to date, and the client stays with it.
        let confirmed_by = session.client.settings().await?.header.unwrap_or_default().node;
        let response = session.client.members().await?;
        if response
            .header
            .as_ref()
            .is_some_and(|header| header.node == confirmed_by)
        {
            return Ok(response);
        }
    }
    Err(Failure::Other(
        "cannot confirm the member list, because a different node answers each call: pass one node in --endpoints"
            .into(),
    ))
}

fn is_from_leader(response: &v1::ListMembersResponse) -> bool {
    response.members.iter().any(|member| member.lag.is_some())
}

fn is_replacement(learner: &v1::Member, members: &[v1::Member]) -> bool {
    members
        .iter()
        .any(|other| other.role() == Role::Voter && other.name == learner.name)
}

/// Returns the most up-to-date voter that the leader has heard from recently, other than the leader itself.
fn best_successor(response: &v1::ListMembersResponse) -> Option<i64> {
    let leader = &response.header.as_ref()?.leader;
    let voters = response.members.iter().filter(|member| member.role() == Role::Voter);
    let candidates = voters.filter(|member| member.name != *leader && is_responsive(member));
    Some(candidates.min_by_key(|member| member.lag)?.member_id)
}

/// Returns true if the leader has heard from a member recently.
pub(super) fn is_responsive(member: &v1::Member) -> bool {
    let since_contact = member.since_contact.and_then(duration_from_proto);
    since_contact.is_some_and(|age| age < RESPONSIVE_AGE_MAX)
}

/// Returns false if the member list doesn't come from the leader.
fn has_failed(member: &v1::Member) -> bool {
    let since_contact = member.since_contact.and_then(duration_from_proto);
    member.quarantined || member.lag.is_some() && since_contact.is_none_or(|age| age >= FAILED_AGE_MIN)
}

/// Returns the id to promote. That may be a running voter, so that the command can be repeated.
fn find_learner(members: &[v1::Member], name: &str) -> Result<i64, Failure> {
    // A replacement comes after the voter whose name it shares.
    match members.iter().rfind(|member| member.name == name) {
        Some(member) if member.role() == Role::Voter && has_failed(member) => Err(Failure::Other(format!(
            "{name} is a voter that doesn't respond, and no replacement has joined"
        ))),
        Some(member) => Ok(member.member_id),
        None => find_id(members, name),
    }
}

fn find_id(members: &[v1::Member], name: &str) -> Result<i64, Failure> {
    let member = members.iter().find(|member| member.name == name);
    member.map(|member| member.member_id).ok_or_else(|| {
        let names: Vec<_> = members.iter().map(|member| member.name.as_str()).collect();
        Failure::Other(format!(
            "no member is named {name:?}: the members are {}",
            names.join(", ")
        ))
    })
}

/// Formats the voter count and the number of failures that the cluster tolerates, as in "3 voters, failure
/// tolerance 1". Inserts `suffix` before the comma. Voters that don't respond have already failed, and are named.
fn describe_voters(response: &v1::ListMembersResponse, suffix: &str) -> String {
    let voters = response.members.iter().filter(|member| member.role() == Role::Voter);
    let count = voters.clone().count();
    let noun = if count == 1 { "voter" } else { "voters" };
    let failed = voters.filter(|member| has_failed(member));
    let failed: Vec<_> = failed.map(|member| member.name.as_str()).collect();
    let tolerance = (count.saturating_sub(1) / 2).saturating_sub(failed.len());
    let text = format!("{count} {noun}{suffix}, failure tolerance {tolerance}");
    if failed.is_empty() {
        return text;
    }
    format!("{text} (not responding: {})", failed.join(", "))
}
