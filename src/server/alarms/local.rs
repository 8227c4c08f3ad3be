//! Checks for the problems that a node can detect locally.

use std::time::Duration;

use super::{
    Sources,
    problem::{Problem, join_names},
};
use crate::{
    budget::Budget,
    node::{AlarmKind, Node},
    raft::{DiskSpace, Role},
    server::disk::DiskStatus,
    service, telemetry,
    transport::Tls,
    wire::text::format_bytes,
};

/// A sixth of the sync time that the default timings are made for.
const SLOW_SYNC: Duration = Duration::from_millis(250);
const REMOTE_STALE_AGE: Duration = Duration::from_secs(30);

/// Returns the problems detected on this node. Reports a lost quorum if the node hasn't heard from a quorum for
/// `contact_timeout`.
pub(super) fn problems(node: &Node, sources: &Sources, contact_timeout: Duration) -> Vec<Problem> {
    if let Some(cause) = node.raft().quarantine() {
        return vec![Problem::quarantine(node.name(), cause)];
    }
    let (disk, tls) = (*sources.storage.disk.lock(), sources.tls.as_ref());
    let is_silent = node.status().quorum_age() > contact_timeout;
    // `quorum_age` also grows if a quorum is reachable but this node can't apply entries fast enough. Report that case
    // as lag, not as a lost quorum.
    let is_behind = node.is_behind() && node.leader_id().is_some();
    let text_if = |condition: bool, text: &str| condition.then(|| text.to_owned());
    #[rustfmt::skip] // a table is easiest to read with one row per line
    let texts = [
        (AlarmKind::NoQuorum, text_if(is_silent && !is_behind, "cannot reach a quorum: writes sent to it fail")),
        (AlarmKind::MemberLagging, text_if(is_silent && is_behind, "is behind the leader: its reads are stale")),
        (AlarmKind::StopDelayed, describe_delayed_stop(sources)),
        (AlarmKind::DiskSpaceLow, describe_disk_space(node.raft().disk_space(), disk)),
        (AlarmKind::DiskSlow, describe_slow_disk(disk, sources.storage.log.typical_sync())),
        (AlarmKind::RemoteStale, describe_stale_remotes(node)),
        (AlarmKind::Overloaded, text_if(service::is_overloaded(), "is overloaded: it delays or rejects new calls")),
        (AlarmKind::TooManyConnections, describe_high_connection_usage(&sources.quotas.connections)),
        (AlarmKind::CertificateExpiring, tls.filter(|tls| tls.expires_soon()).map(describe_cert_expiry)),
        (AlarmKind::CertificateInvalid, tls.and_then(describe_reload_error)),
        (AlarmKind::LogOutputBlocked, text_if(telemetry::is_blocked(), "cannot write log messages to standard error")),
    ];
    let name = node.name();
    let problem = |(kind, text): (_, Option<String>)| Some(Problem::new(kind, Some(name), format!("{name} {}", text?)));
    texts
        .into_iter()
        .filter_map(problem)
        .chain(check_quorum_disk_space(node))
        .collect()
}

fn describe_delayed_stop(sources: &Sources) -> Option<String> {
    let voters = sources.delayed_stop.awaited_voters();
    (!voters.is_empty()).then(|| {
        format!(
            "was told to stop, and keeps serving until {} is up",
            join_names(&voters)
        )
    })
}

/// Returns a problem if this node is the leader, and rejects the writes that add data.
fn check_quorum_disk_space(node: &Node) -> Option<Problem> {
    let status = node.status();
    // Without a quorum, the followers' reports may be outdated.
    let is_full = status.role == Role::Leader && status.lease_clock_running && !node.raft().quorum_has_space();
    let text = "too few voters have free disk space: registrations and other writes that add data fail";
    is_full.then(|| Problem::new(AlarmKind::DiskFull, None, text))
}

fn describe_stale_remotes(node: &Node) -> Option<String> {
    let remotes = node.datacenters().remotes.iter();
    let stale = remotes.filter(|remote| remote.time_without_news() > REMOTE_STALE_AGE.min(remote.config.max_age));
    let names = Vec::from_iter(stale.map(|remote| remote.config.name.as_str()));
    (!names.is_empty()).then(|| format!("has no recent copy of the datacenter {}", names.join(", or of ")))
}

fn describe_high_connection_usage(connections: &Budget) -> Option<String> {
    let limit = connections.capacity();
    (connections.used() * 10 >= limit * 9).then(|| format!("has used 90 % of its {limit} client connections"))
}

fn describe_slow_disk(disk: DiskStatus, typical_sync: Duration) -> Option<String> {
    if disk.is_slow {
        return Some("has waited more than 2 s for a write to its disk".into());
    }
    (typical_sync > SLOW_SYNC).then(|| format!("takes {} ms to sync a write to its disk", typical_sync.as_millis()))
}

fn describe_disk_space(space: DiskSpace, disk: DiskStatus) -> Option<String> {
    let free = format_bytes(disk.free_bytes.unwrap_or(0));
    let needed = format_bytes(disk.full_threshold_bytes);
    match space {
        DiskSpace::Exhausted => Some("has no disk space left, and has stopped writing its Raft log".into()),
        DiskSpace::Full => Some(format!(
            "treats its disk as full: it has {free} free, and needs to keep {needed} free for the next snapshot"
        )),
        DiskSpace::Enough | DiskSpace::Low => disk
            .is_filling_up
            .then(|| format!("has {free} of disk space left; the disk is considered full below {needed}")),
    }
}

fn describe_cert_expiry(tls: &Tls) -> String {
    match tls.time_until_expiry().as_secs().div_ceil(3_600) {
        0 => "has a certificate that has expired".into(),
        hours => format!("has a certificate that expires within {hours} h"),
    }
}

fn describe_reload_error(tls: &Tls) -> Option<String> {
    Some(format!("cannot reload its certificates: {}", tls.reload_error()?))
}
