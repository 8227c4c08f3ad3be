//! The kinds of alarms, and the alarms that a node currently reports. `server::alarms` raises and clears them.

use std::time::SystemTime;

use crate::model::NodeName;

/// Defines [`AlarmKind`] from a table of variants, names and advice.
macro_rules! alarm_kinds {
    ($($variant:ident = $name:literal: $advice:literal,)+) => {
        /// The kind of an alarm. The more urgent kinds sort first.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum AlarmKind {
            $($variant,)+
        }

        impl AlarmKind {
            pub(crate) const ALL: &[Self] = &[$(Self::$variant,)+];

            /// Returns the alarm's name as it appears in the API, metrics and logs. The name is also a heading in
            /// `docs/operate/alarms.md`.
            pub(crate) fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                }
            }

            /// Returns advice for operators, which summarizes the alarm's section in `docs/operate/alarms.md`.
            pub(crate) fn advice(self) -> &'static str {
                match self {
                    $(Self::$variant => $advice,)+
                }
            }
        }
    };
}

alarm_kinds! {
    NoQuorum = "NO_QUORUM":
        "Start the voters that are down, or repair the network between them.",
    OtherCluster = "OTHER_CLUSTER":
        "Find the nodes of each cluster with `roster cluster status -o wide`, and stop those of the unwanted one.",
    LogDiverged = "LOG_DIVERGED":
        "Keep the node's data, which may have the only copy of some writes. Stop it, and run `roster snapshot save --data-dir`.",
    StateMismatch = "STATE_MISMATCH":
        "Back up the data directories of the nodes whose state differs. Then replace those nodes and report a bug.",
    MemberQuarantined = "MEMBER_QUARANTINED":
        "With --join, the node repairs itself once the others have a quorum. Delete no data. If all voters run and elect no leader, back up every data directory before you restart one.",
    DiskFull = "DISK_FULL":
        "Expand the disks or free up space, and start the voters that are down. Keep the data directories intact.",
    MemberUnreachable = "MEMBER_UNREACHABLE":
        "Start the node. If it is running, check its network, disk and certificate. If it is gone, replace it.",
    MembershipChangeStuck = "MEMBERSHIP_CHANGE_STUCK":
        "Start the voters that are down. The change then completes by itself.",
    ReplacementStuck = "REPLACEMENT_STUCK":
        "Check that the new node is running and keeps up, and start the other voters that are down.",
    StopDelayed = "STOP_DELAYED":
        "Start or replace the voters that are down. To stop this node anyway, send it SIGINT or kill it.",
    DiskSpaceLow = "DISK_SPACE_LOW":
        "Expand the disk or free up space. Do not delete files in the data directory.",
    DiskSlow = "DISK_SLOW":
        "Check the disk, and move other work off it. The node exits if a write takes 10 s.",
    LinkSlow = "LINK_SLOW":
        "Check the network between the two nodes, and their CPU load. Above 600 ms, raise the election timeouts.",
    MemberLagging = "MEMBER_LAGGING":
        "Wait if the node has just started. Otherwise, check its disk, CPU and network.",
    RemoteStale = "REMOTE_STALE":
        "Run `roster datacenters`. Check the link, the remote cluster's quorum, and the token and CA for it.",
    Overloaded = "OVERLOADED":
        "Find the busiest caller with `roster auth status`. If the load is legitimate, add CPUs or nodes.",
    TooManyConnections = "TOO_MANY_CONNECTIONS":
        "Find the client with `ss -tn`. If the load is legitimate, raise the file descriptor limit or add nodes.",
    InstancesKept = "INSTANCES_KEPT":
        "Find out why the leases aren't being renewed. If the processes are dead, deregister their instances.",
    LimitAlmostReached = "LIMIT_ALMOST_REACHED":
        "Remove what is no longer needed, or raise the limit with `roster cluster settings`.",
    CertificateExpiring = "CERTIFICATE_EXPIRING":
        "Renew the certificate. The node reloads it without a restart.",
    CertificateInvalid = "CERTIFICATE_INVALID":
        "Fix the certificate files, or the node won't be able to restart. It is still using the previous certificates.",
    TokenExpiring = "TOKEN_EXPIRING":
        "Create a successor with `roster auth token create NEW --like OLD`, hand it out, and revoke the old token.",
    LogOutputBlocked = "LOG_OUTPUT_BLOCKED":
        "Check the program that reads the node's standard error, such as journald or Docker.",
    UpgradeIncomplete = "UPGRADE_INCOMPLETE":
        "Install the same version on all nodes, including learners, and start those that are down.",
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Alarm {
    pub(crate) kind: AlarmKind,
    /// The member that has the problem, or `None` if it concerns the cluster as a whole.
    pub(crate) member: Option<NodeName>,
    pub(crate) text: String,
    /// The time at which the node first noticed the problem. For information only.
    pub(crate) since: SystemTime,
}

/// The result of the node's latest check for problems.
#[derive(Debug, Default)]
pub(crate) struct Health {
    /// The raised alarms, the most urgent first.
    pub(crate) alarms: Vec<Alarm>,
    pub(crate) disk_free_bytes: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_alarm_has_a_section_with_a_remedy() {
        let docs = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/operate/alarms.md")).unwrap();
        let sections = docs.split("\n## ").skip(1);
        let sections = sections.filter(|section| section.contains("**What to do:**"));
        let headings: Vec<_> = sections.filter_map(|section| section.lines().next()).collect();
        let names: Vec<_> = AlarmKind::ALL.iter().map(|kind| kind.name()).collect();
        assert_eq!(headings, names);
    }
}
