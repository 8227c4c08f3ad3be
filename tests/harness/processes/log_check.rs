//! Checks a node's log output for warnings and errors. Apart from [`ALLOWED_WARNINGS`], a node must not log any, even
//! if a test kills its peers or the quorum is lost.

/// Allowed warnings, as pairs of a message substring and the reason it may appear.
const ALLOWED_WARNINGS: [(&str, &str); 19] = [
    ("slow call", "a call waits for an election, or for a busy machine"),
    ("alarm raised kind=NO_QUORUM", "a test takes the quorum away"),
    ("alarm raised kind=MEMBER_UNREACHABLE", "a test stops a node"),
    ("alarm raised kind=MEMBER_LAGGING", "a test restarts a node"),
    ("alarm raised kind=LIMIT_ALMOST_REACHED", "a test uses small limits"),
    ("alarm raised kind=OVERLOADED", "a test floods a node"),
    (
        "alarm raised kind=TOO_MANY_CONNECTIONS",
        "a test opens too many connections",
    ),
    ("alarm raised kind=INSTANCES_KEPT", "a test uses an expiry guard"),
    (
        "alarm raised kind=DISK_SLOW",
        "an fsync can take seconds on a busy machine",
    ),
    ("alarm raised kind=LINK_SLOW", "a busy machine delays responses"),
    (
        "alarm raised kind=OTHER_CLUSTER",
        "a test reuses an address in another cluster",
    ),
    ("no contact with a quorum", "a test takes the quorum away for 10 s"),
    ("this node was removed", "a test removes a node"),
    (
        "the disk is slow: a log write is still pending",
        "an fsync can take seconds on a busy machine",
    ),
    (
        "rejected invalid append",
        "a test impersonates a node and sends invalid messages",
    ),
    (
        "only the leader may set the log format",
        "a test forges a forwarded call",
    ),
    ("file descriptor limit is low", "a test starts nodes with a low limit"),
    ("client limit reached", "a test opens too many connections"),
    (
        "callers without a token have admin access",
        "a test opens a cluster with TLS to anonymous callers",
    ),
];

/// Returns the unexpected lines of a log: warnings, errors, and lines without a level, such as the output of a panic.
pub(crate) fn unexpected_lines(log: &str) -> Vec<&str> {
    let is_info_or_lower = |line: &&str| matches!(log_level(line), Some("INFO" | "DEBUG" | "TRACE"));
    log.lines()
        .filter(|line| !line.trim().is_empty() && !is_info_or_lower(line))
        .filter(|line| !ALLOWED_WARNINGS.iter().any(|(text, _reason)| line.contains(text)))
        .collect()
}

/// Returns the level of a log line, which follows the timestamp.
fn log_level(line: &str) -> Option<&str> {
    let (time, rest) = line.split_once(' ')?;
    let is_timestamp = time.ends_with('Z') && time.starts_with(|first: char| first.is_ascii_digit());
    is_timestamp.then(|| rest.split_whitespace().next()).flatten()
}

#[test]
fn warnings_errors_and_panics_are_unexpected() {
    let log = "\
2026-11-21T12:00:00.000001Z  INFO roster::server: starting node=n1
2026-11-21T12:00:00.000002Z  WARN roster::server::disk: the disk is slow: a log write is still pending oldest_ms=2100
2026-11-21T12:00:00.000003Z  WARN roster::node: gave up waiting for calls in flight
2026-11-21T12:00:00.000004Z ERROR roster::server: stopping after a fatal error reason=\"INFO\"
2026-11-21T12:00:00.000005Z DEBUG roster::service: an ERROR of its own

thread 'api' panicked at src/node/mod.rs:1:1:
";
    let lines: Vec<&str> = log.lines().collect();
    assert_eq!(unexpected_lines(log), [lines[2], lines[3], lines[6]]);
}
