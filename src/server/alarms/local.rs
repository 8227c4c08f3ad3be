//! Finds the problems that a node can see by itself.

use std::time::Duration;

use super::{super::disk::DiskStatus, Problem, Sources};
use crate::{
    node::{AlarmKind, Node},
    raft::DiskSpace,
    service, telemetry,
    transport::Tls,
    wire::text::format_bytes,
};

/// Returns the problems of this node. It lacks a quorum if it hasn't heard from one for `silence_max`.
pub(super) fn problems(node: &Node, sources: &Sources, silence_max: Duration) -> Vec<Problem> {
    let (disk, tls) = (*sources.storage.disk.lock(), sources.tls.as_ref());
    let is_silent = node.status().quorum_age() > silence_max;
    // A node also fails to confirm its state if the quorum responds, but the node can't keep up with it.
    let is_behind = node.is_behind() && node.leader_id().is_some();
    let text_if = |condition: bool, text: &str| condition.then(|| text.to_owned());
    #[rustfmt::skip] // a table is easiest to read with one row per line
    let texts = [
        (AlarmKind::NoQuorum, text_if(is_silent && !is_behind, "cannot reach a quorum: writes through it fail")),
        (AlarmKind::MemberLagging, text_if(is_silent && is_behind, "is behind the leader: its reads are stale")),
        (AlarmKind::DiskSpaceLow, describe_disk_space(node.raft().disk_space(), disk)),
        (AlarmKind::DiskSlow, text_if(disk.is_slow, "has waited more than 2 s for a write to its disk")),
        (AlarmKind::Overloaded, text_if(service::is_overloaded(), "is overloaded: it delays or rejects new calls")),
        (AlarmKind::CertificateExpiring, tls.filter(|tls| tls.expires_soon()).map(describe_expiry)),
        (AlarmKind::CertificateInvalid, tls.and_then(describe_reload_error)),
        (AlarmKind::LogOutputBlocked, text_if(telemetry::is_blocked(), "cannot write its log to standard error")),
    ];
    let name = node.name();
    let problem = |(kind, text): (_, Option<String>)| Some(Problem::new(kind, Some(name), format!("{name} {}", text?)));
    texts.into_iter().filter_map(problem).collect()
}

fn describe_disk_space(space: DiskSpace, disk: DiskStatus) -> Option<String> {
    let free = format_bytes(disk.free_bytes.unwrap_or(0));
    let needed = format_bytes(disk.full_threshold_bytes);
    match space {
        DiskSpace::Exhausted => Some("has no disk space left, and has stopped writing its log".into()),
        DiskSpace::Full => Some(format!(
            "treats its disk as full: {free} are free, and it reserves {needed} for the next snapshot"
        )),
        DiskSpace::Enough | DiskSpace::Low => disk
            .is_filling_up
            .then(|| format!("has {free} of disk space left, and treats its disk as full below {needed}")),
    }
}

fn describe_expiry(tls: &Tls) -> String {
    match tls.time_until_expiry().as_secs().div_ceil(3_600) {
        0 => "has a certificate that has expired".into(),
        hours => format!("has a certificate that expires within {hours} h"),
    }
}

fn describe_reload_error(tls: &Tls) -> Option<String> {
    Some(format!("cannot reload its certificates: {}", tls.reload_error()?))
}
