//! `roster cluster members`, `promote`, `remove` and `transfer`.

use std::time::Duration;

use clap::Args;
use roster_api::{
    error::Reason,
    time::duration_from_proto,
    v1::{self, member::Role},
};
use tokio::time::Instant;

use super::{
    failure::Failure,
    session::Session,
    table::{Table, format_age, or_dash},
};

/// The default time that `promote` waits for learners to join and catch up.
const PROMOTE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum time that `promote` waits for a newly started node to appear in the member list.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// A member counts as responsive if the leader has heard from it within this time.
const RESPONSIVE_AGE_MAX: Duration = Duration::from_millis(500);
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Promotes learners to voters
///
/// A node becomes a learner when it is started with `roster server --join`. This command waits until all given learners
/// have caught up, and then promotes them in a single membership change.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster cluster promote n4 n5
  roster cluster promote n2 --timeout 10m")]
pub(super) struct PromoteArgs {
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
pub(super) struct RemoveArgs {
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
pub(super) struct TransferArgs {
    /// Name of the new leader [default: the most up-to-date voter]
    node: Option<String>,
}

pub(super) async fn print_members(session: &mut Session) -> Result<(), Failure> {
    let response = session.client.members().await?;
    let leader = response.header.as_ref().map(|header| header.leader.as_str());
    let role = |member: &v1::Member| match member.role() {
        _ if member.quarantined => "quarantined",
        _ if Some(member.name.as_str()) == leader => "leader",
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
    if response.members.iter().all(|member| member.lag.is_none()) {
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
            let members = session.client.members().await?.members;
            let ids = match self.nodes.iter().map(|name| find_id(&members, name)).collect() {
                Err(_) if started_at.elapsed() < JOIN_TIMEOUT.min(timeout) => {
                    tokio::time::sleep(JOIN_POLL_INTERVAL).await;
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
        let id = find_id(&session.client.members().await?.members, &self.node)?;
        let response = session.client.remove_member(id, self.force).await?;
        let line = format!("removed {}: {}", self.node, describe_voters(&response, " left"));
        session.output.print_response(&response, || [line])
    }
}

impl TransferArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let members = session.client.members().await?;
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
        let response = session.client.transfer_leadership(to).await?;
        let line = format!("{} is the leader", response.leader);
        session.output.print_response(&response, || [line])
    }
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
/// tolerance 1". Inserts `suffix` before the comma.
fn describe_voters(response: &v1::ListMembersResponse, suffix: &str) -> String {
    let voters = response.members.iter().filter(|member| member.role() == Role::Voter);
    let count = voters.count();
    let noun = if count == 1 { "voter" } else { "voters" };
    let tolerance = count.saturating_sub(1) / 2;
    format!("{count} {noun}{suffix}, failure tolerance {tolerance}")
}
