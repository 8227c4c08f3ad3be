//! The table of injected bugs. Each row gives the effect of a bug, and the harness and checkers that must catch it.

use super::{Harness, InjectedBug, SimulationVariant};

/// Simulates up to `seeds` seeds with random faults.
const fn simulation(seeds: u32) -> Harness {
    Harness::Simulation {
        seeds,
        variant: SimulationVariant {
            delay_rounds: 0,
            members: false,
        },
    }
}

/// Like [`simulation`], but with extra rounds of delayed messages.
const fn simulation_with_delays(seeds: u32) -> Harness {
    Harness::Simulation {
        seeds,
        variant: SimulationVariant {
            delay_rounds: 12,
            members: false,
        },
    }
}

/// Like [`simulation`], but with membership changes.
const fn simulation_with_members(seeds: u32) -> Harness {
    Harness::Simulation {
        seeds,
        variant: SimulationVariant {
            delay_rounds: 0,
            members: true,
        },
    }
}

/// Runs a scenario with real processes for up to `seconds` seconds.
const fn processes(scenario: &'static str, seconds: u32) -> Harness {
    Harness::Processes { scenario, seconds }
}

/// Runs the test with this name from `directed.rs`.
const fn directed(test: &'static str) -> Harness {
    Harness::Directed { test }
}

/// The failpoint action that triggers a bug every time, on every node.
const ALWAYS: &str = "return";

/// All injected bugs. A bug is caught only if a checker listed in `caught_by` reports it.
#[rustfmt::skip] // a table is easiest to read with one row per line
pub(crate) const INJECTED_BUGS: &[InjectedBug] = &[
    // Reads.
    InjectedBug { name: "read-skips-barrier", effect: "a stale read is served as linearizable", actions: ALWAYS, harness: simulation(20), caught_by: &["I4a", "I4b"] },
    InjectedBug { name: "stale-read-index-reused", effect: "a read uses a read index that was requested before the read arrived", actions: ALWAYS, harness: simulation(40), caught_by: &["I4a", "I4b"] },
    InjectedBug { name: "stale-confirmations-counted", effect: "a deposed leader serves a read based on acknowledgements sent before the read arrived", actions: ALWAYS, harness: simulation_with_delays(40), caught_by: &["I4b"] },
    InjectedBug { name: "staleness-underreported", effect: "stale responses claim to be fresher than they are", actions: ALWAYS, harness: processes("isolate-follower", 600), caught_by: &["I6"] },
    InjectedBug { name: "confirms-any-leader", effect: "a node confirms a leader that it didn't vote for", actions: ALWAYS, harness: directed("node_confirms_only_the_leader_it_voted_for"), caught_by: &["node_confirms_only_the_leader_it_voted_for"] },
    InjectedBug { name: "list-pages-mix-revisions", effect: "the pages of one list have different revisions", actions: ALWAYS, harness: simulation(40), caught_by: &["I4a", "I4b"] },
    InjectedBug { name: "list-pages-mix-revisions", effect: "the next page of a list contains writes made after the first page", actions: ALWAYS, harness: directed("list_pages_have_one_revision"), caught_by: &["list_pages_have_one_revision"] },
    // Writes.
    InjectedBug { name: "unknown-reported-as-not-applied", effect: "a write that may have been appended is reported as not applied and retried", actions: ALWAYS, harness: simulation(40), caught_by: &["I2"] },
    InjectedBug { name: "request-ids-ignored", effect: "a retried write is applied twice", actions: ALWAYS, harness: simulation(20), caught_by: &["I2", "I4a"] },
    InjectedBug { name: "deadline-starts-at-arrival", effect: "an attempt that was delayed between two nodes is applied after its caller gave up", actions: ALWAYS, harness: simulation(100), caught_by: &["I7"] },
    InjectedBug { name: "deadline-starts-at-arrival", effect: "a leader accepts a forwarded write after its deadline", actions: ALWAYS, harness: directed("forwarded_write_is_rejected_after_deadline"), caught_by: &["forwarded_write_is_rejected_after_deadline"] },
    InjectedBug { name: "nondeterministic-apply", effect: "two nodes apply an entry differently", actions: "5%return", harness: simulation(20), caught_by: &["R3"] },
    InjectedBug { name: "entries-reapplied-after-restart", effect: "after a restart, the last entries in the snapshot are applied again", actions: ALWAYS, harness: simulation(40), caught_by: &["R3", "R2", "R1", "I1"] },
    InjectedBug { name: "revision-derived-from-records", effect: "the revision regresses when a node restarts or installs a snapshot", actions: ALWAYS, harness: simulation(40), caught_by: &["R1", "R2", "R3"] },
    InjectedBug { name: "snapshot-half-installed", effect: "readers see an installed snapshot, but later entries are applied to the old state", actions: ALWAYS, harness: simulation(40), caught_by: &["R3", "R2", "R1", "I4a", "I4b"] },
    // Durability.
    InjectedBug { name: "append-acknowledged-before-sync", effect: "a write is acknowledged before its fsync, and may be lost", actions: ALWAYS, harness: simulation(60), caught_by: &["D1", "D2", "I2", "I1"] },
    InjectedBug { name: "vote-not-persisted", effect: "a vote is granted before it is on disk", actions: ALWAYS, harness: directed("granted_vote_survives_power_cut"), caught_by: &["granted_vote_survives_power_cut"] },
    InjectedBug { name: "append-acknowledged-before-sync", effect: "the only voter of a cluster acknowledges a write before its sync", actions: ALWAYS, harness: directed("acknowledged_write_is_synced"), caught_by: &["acknowledged_write_is_synced"] },
    InjectedBug { name: "log-sync-skipped", effect: "the log writer never calls fsync", actions: ALWAYS, harness: directed("confirmed_append_is_synced"), caught_by: &["confirmed_append_is_synced"] },
    InjectedBug { name: "log-sync-skipped", effect: "an acknowledged write is lost in a power cut of all nodes", actions: ALWAYS, harness: processes("power-cut-all", 180), caught_by: &["D1", "I2", "I1"] },
    InjectedBug { name: "write-error-ignored", effect: "a failed sync is ignored", actions: ALWAYS, harness: processes("sync-error", 120), caught_by: &["node-exits-on-fsync-error", "D1"] },
    InjectedBug { name: "lost-log-accepted", effect: "a node that lost acknowledged log entries rejoins the cluster unnoticed", actions: ALWAYS, harness: processes("rolled-back", 180), caught_by: &["D3", "D1"] },
    InjectedBug { name: "snapshot-not-synced", effect: "the log is purged before the snapshot that replaces it is synced", actions: ALWAYS, harness: directed("committed_snapshot_survives_power_cut"), caught_by: &["committed_snapshot_survives_power_cut"] },
    InjectedBug { name: "commit-marker-not-flushed", effect: "revisions regress after kill -9 of all nodes", actions: ALWAYS, harness: directed("commit_marker_survives_kill"), caught_by: &["commit_marker_survives_kill"] },
    // Disks and logs.
    InjectedBug { name: "full-disk-crashes-node", effect: "a node exits because its disk is full", actions: ALWAYS, harness: processes("full-disk", 120), caught_by: &["no-unexpected-exit"] },
    InjectedBug { name: "follower-disk-space-ignored", effect: "the leader accepts data that its followers have no space for", actions: ALWAYS, harness: processes("full-disks", 300), caught_by: &["full-disk-refuses-registrations"] },
    InjectedBug { name: "log-output-blocks", effect: "writes stall when the pipe for the leader's log output is full", actions: ALWAYS, harness: processes("unread-log", 180), caught_by: &["gap", "A1", "A2"] },
    // Leases.
    InjectedBug { name: "renewal-acknowledged-before-commit", effect: "a leader confirms renewals before they are committed", actions: ALWAYS, harness: simulation(40), caught_by: &["L1", "L3"] },
    InjectedBug { name: "clock-jumps-after-pause", effect: "after a pause of all nodes, the lease clock jumps ahead", actions: ALWAYS, harness: processes("pause-all", 300), caught_by: &["L1"] },
    InjectedBug { name: "clock-jumps-after-pause", effect: "the lease clock jumps ahead after a pause", actions: ALWAYS, harness: directed("lease_time_does_not_jump_after_pause"), caught_by: &["lease_time_does_not_jump_after_pause"] },
    InjectedBug { name: "clock-jumps-at-election", effect: "leases expire early when the leader changes", actions: ALWAYS, harness: simulation(20), caught_by: &["L1"] },
    InjectedBug { name: "election-resets-ttls", effect: "each election restarts all TTLs", actions: ALWAYS, harness: simulation(20), caught_by: &["L2"] },
    InjectedBug { name: "lease-clock-too-slow", effect: "leases expire too late", actions: ALWAYS, harness: simulation(40), caught_by: &["L2"] },
    InjectedBug { name: "lease-outlives-its-deadline", effect: "leases outlive their replicated deadline", actions: ALWAYS, harness: simulation(20), caught_by: &["L4", "I4a"] },
    InjectedBug { name: "unconfirmed-renewal-not-marked-stale", effect: "a response with unconfirmed renewals claims to be linearizable", actions: ALWAYS, harness: simulation(20), caught_by: &["I6"] },
    InjectedBug { name: "ended-lease-renewed", effect: "renewing an expired or revoked lease succeeds", actions: ALWAYS, harness: simulation(20), caught_by: &["L3"] },
    InjectedBug { name: "instance-outlives-its-lease", effect: "an instance remains after its lease has ended", actions: ALWAYS, harness: simulation(20), caught_by: &["L2", "L4", "L5", "I4a", "I4b"] },
    InjectedBug { name: "lease-removal-not-atomic", effect: "ending a lease removes its instances across several revisions", actions: ALWAYS, harness: simulation(20), caught_by: &["L4", "I1", "I4a", "I4b", "W5"] },
    InjectedBug { name: "forward-skips-term-check", effect: "a leader accepts forwarded writes that are addressed to another term", actions: ALWAYS, harness: directed("forward_for_another_term_is_rejected"), caught_by: &["forward_for_another_term_is_rejected"] },
    // Availability.
    InjectedBug { name: "forward-refused", effect: "a healthy follower rejects one call in ten", actions: "10%return", harness: simulation(60), caught_by: &["A1"] },
    InjectedBug { name: "read-skips-barrier", effect: "a node without a quorum answers linearizable reads", actions: ALWAYS, harness: simulation(60), caught_by: &["A2"] },
    InjectedBug { name: "member-without-log-never-votes", effect: "a member that was unreachable while the cluster formed never votes", actions: ALWAYS, harness: simulation(40), caught_by: &["A3"] },
    InjectedBug { name: "new-leader-never-proposes", effect: "a cluster accepts no writes after its first leader change", actions: ALWAYS, harness: simulation(20), caught_by: &["A3"] },
    // Membership.
    InjectedBug { name: "reused-node-id", effect: "a new node gets the id of a removed one", actions: ALWAYS, harness: simulation_with_members(20), caught_by: &["M1"] },
    InjectedBug { name: "joint-config-not-completed", effect: "a new leader stays in the joint configuration of an interrupted change", actions: ALWAYS, harness: simulation_with_members(20), caught_by: &["M4"] },
    InjectedBug { name: "promoted-before-caught-up", effect: "a learner gets a vote before it has received the log", actions: ALWAYS, harness: simulation_with_members(20), caught_by: &["M3"] },
    InjectedBug { name: "former-voters-trusted", effect: "disks from before a membership change stop the intact majority", actions: ALWAYS, harness: simulation_with_members(60), caught_by: &["A5"] },
    // Fencing.
    InjectedBug { name: "zombie-not-fenced", effect: "an old incarnation overwrites the record of a newer one", actions: ALWAYS, harness: simulation(20), caught_by: &["N2", "N3"] },
    InjectedBug { name: "ended-incarnation-not-fenced", effect: "an incarnation that has ended can register again", actions: ALWAYS, harness: simulation(40), caught_by: &["N1", "N3"] },
    // Watches.
    InjectedBug { name: "resume-loses-a-change", effect: "a resumed watch misses a change", actions: ALWAYS, harness: simulation(20), caught_by: &["W4", "W6"] },
    InjectedBug { name: "resume-repeats-a-revision", effect: "a resumed watch receives a change twice", actions: ALWAYS, harness: simulation(20), caught_by: &["W3", "W12"] },
    InjectedBug { name: "resume-reorders-changes", effect: "a resumed watch receives changes in the wrong order", actions: ALWAYS, harness: simulation(20), caught_by: &["W2"] },
    InjectedBug { name: "progress-ahead-of-changes", effect: "a progress message overtakes undelivered changes", actions: ALWAYS, harness: simulation(20), caught_by: &["W7"] },
    InjectedBug { name: "watch-splits-revision", effect: "a watch receives the changes of one revision in several steps", actions: ALWAYS, harness: simulation(20), caught_by: &["W5"] },
    InjectedBug { name: "watch-ignores-selector", effect: "a watch receives changes that its selector doesn't match", actions: ALWAYS, harness: simulation(20), caught_by: &["W1"] },
    InjectedBug { name: "resume-ignores-compaction", effect: "a watch resumes after a compacted revision as if no changes were missing", actions: ALWAYS, harness: simulation(40), caught_by: &["W6", "W4"] },
    InjectedBug { name: "watch-stalls", effect: "a watch stays open but stops receiving changes", actions: ALWAYS, harness: directed("watch_receives_acknowledged_changes"), caught_by: &["watch_receives_acknowledged_changes"] },
    InjectedBug { name: "watch-ignores-max-age", effect: "a watch on an isolated node never ends", actions: ALWAYS, harness: simulation(200), caught_by: &["W11"] },
    InjectedBug { name: "uncommitted-change-delivered", effect: "watches receive uncommitted changes", actions: ALWAYS, harness: simulation(20), caught_by: &["W10", "W9"] },
    // Keys.
    InjectedBug { name: "key-read-skips-barrier", effect: "a stale read of keys is served as linearizable", actions: ALWAYS, harness: simulation(40), caught_by: &["K3"] },
    InjectedBug { name: "key-watch-starts-late", effect: "a resumed watch of keys misses a revision", actions: ALWAYS, harness: simulation(40), caught_by: &["K4"] },
    InjectedBug { name: "comparisons-ignored", effect: "a resource accepts a stale fencing token", actions: ALWAYS, harness: simulation(20), caught_by: &["K5"] },
    InjectedBug { name: "comparisons-ignored", effect: "an item of a queue is completed twice", actions: ALWAYS, harness: simulation(20), caught_by: &["K7"] },
];
