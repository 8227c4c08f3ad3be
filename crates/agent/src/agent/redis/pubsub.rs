//! Redis Pub/Sub subscriptions. Messages are generated from changes to the agent's view, so subscribers see writes made
//! through any protocol.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{LazyLock, OnceLock},
};

use super::resp::Reply;
use crate::{
    agent::{
        context::Context,
        error::{Error, Result},
        snapshot::{PathChange, Snapshot},
        view::Cursor,
    },
    budget::{Budget, Share},
    mount::Adapter,
};

/// The limit on the total size of the messages that one update of the view generates for one subscriber.
const MESSAGES_MAX_BYTES: usize = 16 << 20;
const SUBSCRIPTIONS_MAX: usize = 1_000;
pub(super) const PATTERN_MAX_BYTES: usize = 512;
/// The limit on the total [`matching_cost`] of a connection's patterns. It is high enough to allow any single pattern.
const MATCHING_COST_MAX: usize = PATTERN_MAX_BYTES * BACKTRACKING_COST;
const BACKTRACKING_COST: usize = 64;
/// The pattern matching cost that each connection may incur without being charged to [`SHARED_COST`]. This allowance
/// keeps cheap patterns working when other connections have exhausted the shared budget.
const EXEMPT_COST: usize = 1 << 10;
const SHARED_COST_MAX: usize = 32 * MATCHING_COST_MAX;

/// Limits the total cost of pattern matching across all connections.
static SHARED_COST: LazyLock<Budget> = LazyLock::new(|| Budget::new(SHARED_COST_MAX));

#[derive(Default)]
pub(super) struct Subscriptions {
    channels: BTreeSet<String>,
    patterns: BTreeSet<String>,
    reserved_cost: Share,
    /// The position in the view up to which messages have been generated, or `None` if there are no subscriptions.
    cursor: Option<Cursor>,
}

impl Subscriptions {
    pub(super) fn is_active(&self) -> bool {
        self.cursor.is_some()
    }

    /// Runs `subscribe`, `psubscribe`, `unsubscribe` or `punsubscribe`.
    pub(super) fn run_command(&mut self, context: &Context, command: &str, names: &[&str]) -> Result<Reply> {
        let (is_pattern, is_removal) = (command.starts_with('p'), command.ends_with("unsubscribe"));
        if !is_removal {
            if self.count() + names.len() > SUBSCRIPTIONS_MAX || names.iter().any(|name| name.len() > PATTERN_MAX_BYTES)
            {
                let limits = format!("{SUBSCRIPTIONS_MAX} subscriptions of {PATTERN_MAX_BYTES} bytes each");
                return Err(Error::Invalid(format!("a connection can have at most {limits}")));
            }
            let cursor = context.backend.view.cursor()?;
            if is_pattern {
                self.reserve_matching_cost(names, &SHARED_COST)?;
            }
            self.cursor.get_or_insert(cursor);
        }
        let names: Vec<String> = match names {
            [] => self.names(is_pattern).iter().cloned().collect(),
            names => names.iter().copied().map(String::from).collect(),
        };
        let mut replies = Vec::new();
        for name in names {
            match is_removal {
                true => self.names(is_pattern).remove(&name),
                false => self.names(is_pattern).insert(name.clone()),
            };
            replies.push(vec![command.into(), name.into(), Reply::count(self.count())]);
        }
        if is_pattern && is_removal {
            self.reserve_matching_cost(&[], &SHARED_COST)?;
        }
        if replies.is_empty() {
            replies.push(vec![command.into(), Reply::Null, Reply::count(self.count())]);
        }
        if self.count() == 0 {
            self.cursor = None;
        }
        Ok(Reply::Pushes(replies))
    }

    /// Adjusts the permits reserved from `budget` to cover the matching cost of the current patterns and the `added`
    /// patterns.
    fn reserve_matching_cost(&mut self, added: &[&str], budget: &Budget) -> Result<()> {
        let current = self.patterns.iter().map(String::as_str);
        let patterns = BTreeSet::from_iter(current.chain(added.iter().copied()));
        let cost: usize = patterns.into_iter().map(matching_cost).sum();
        let too_slow = |subject| {
            let advice = "use fewer or shorter patterns, or use `*` only at the end of a pattern";
            Error::Invalid(format!("{subject} take too long to match: {advice}"))
        };
        if cost > MATCHING_COST_MAX {
            return Err(too_slow("the patterns"));
        }
        let needed = cost.saturating_sub(EXEMPT_COST);
        let result = budget.try_resize(&mut self.reserved_cost, needed);
        result.map_err(|_| too_slow("the patterns of all connections"))
    }

    fn names(&mut self, is_pattern: bool) -> &mut BTreeSet<String> {
        if is_pattern {
            &mut self.patterns
        } else {
            &mut self.channels
        }
    }

    fn count(&self) -> usize {
        self.channels.len() + self.patterns.len()
    }

    /// Waits for the view to change, and returns the resulting pub/sub messages. Fails if the messages are too large.
    /// The subscriber is then disconnected, as it would be in Redis. Cancel-safe.
    pub(super) async fn next(&mut self, context: &Context) -> io::Result<Reply> {
        let Some(cursor) = &mut self.cursor else {
            return std::future::pending().await;
        };
        let previous = cursor.advance().await;
        let (snapshot, own_messages) = (&cursor.snapshot, OnceLock::new());
        let has_skipped = snapshot.sequence != previous.sequence + 1;
        let messages = if has_skipped { &own_messages } else { &snapshot.messages };
        let (mut pushes, mut bytes) = (Vec::new(), 0);
        let mut patterns_of: BTreeMap<&str, Vec<&String>> = BTreeMap::new();
        for (channel, text) in messages.get_or_init(|| messages_between(context, &previous, snapshot)) {
            let (channel, text) = (channel.as_str(), text.as_str());
            let matching = || Vec::from_iter(self.patterns.iter().filter(|pattern| matches_glob(pattern, channel)));
            let patterns = patterns_of.entry(channel).or_insert_with(matching);
            let is_subscribed = self.channels.contains(channel);
            bytes += (patterns.len() + usize::from(is_subscribed)) * (text.len() + PATTERN_MAX_BYTES);
            if bytes > MESSAGES_MAX_BYTES {
                return Err(io::Error::other("too many messages for one subscriber"));
            }
            if is_subscribed {
                pushes.push(["message", channel, text].map(Reply::from).into());
            }
            for pattern in patterns {
                pushes.push(["pmessage", pattern, channel, text].map(Reply::from).into());
            }
        }
        Ok(Reply::Pushes(pushes))
    }
}

/// Returns the pub/sub messages for the changes between two snapshots, as (channel, payload) pairs.
fn messages_between(context: &Context, older: &Snapshot, newer: &Snapshot) -> Vec<(String, String)> {
    let (mounts, mut messages) = (context.config.mounts.for_adapter(Adapter::RedisHash), Vec::new());
    for mount in mounts.filter(|mount| mount.publishes()) {
        for PathChange { before, after, .. } in newer.path_changes(older, mount, |_| true) {
            messages.extend(match (before, after) {
                (Some(before), Some(after)) if mount.has_same_value(&before, &after) => None,
                (_, Some(after)) => mount.message("register", &after),
                (before, None) => before.and_then(|before| mount.message("deregister", &before)),
            });
        }
    }
    messages
}

/// Estimates the cost of matching `pattern` against a channel name, in byte comparisons. The part of the pattern after
/// a `*` is compared again for each byte of the name.
fn matching_cost(pattern: &str) -> usize {
    let (prefix, rest) = pattern.split_once('*').unwrap_or((pattern, ""));
    prefix.len() + rest.len() * BACKTRACKING_COST
}

/// Returns true if `text` matches a glob pattern. Supports `*`, `?`, `[a-z]`, `[^a]` and `\` escapes.
pub fn matches_glob(pattern: &str, text: &str) -> bool {
    let (mut pattern, mut text) = (pattern.as_bytes(), text.as_bytes());
    // Backtracking to the most recent `*` is enough, which keeps the running time polynomial.
    let mut last_star = None;
    loop {
        match (pattern, text) {
            ([], []) => return true,
            ([b'*', rest @ ..], _) => (pattern, last_star) = (rest, Some((rest, text))),
            (_, [byte, remaining @ ..]) if let Some(rest) = match_byte(pattern, *byte) => {
                (pattern, text) = (rest, remaining);
            }
            _ => match last_star {
                Some((rest, [_, remaining @ ..])) => {
                    (pattern, text, last_star) = (rest, remaining, Some((rest, remaining)));
                }
                _ => return false,
            },
        }
    }
}

/// Returns the rest of the pattern if its first element matches the byte.
fn match_byte(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    match pattern {
        [b'?', rest @ ..] => Some(rest),
        [b'[', rest @ ..] if let Some(end) = rest.iter().position(|byte| *byte == b']') => {
            let negated = rest[..end].strip_prefix(b"^");
            let class = negated.unwrap_or(&rest[..end]);
            (class_contains(class, byte) != negated.is_some()).then_some(&rest[end + 1..])
        }
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => (*literal == byte).then_some(rest),
        [] => None,
    }
}

/// Returns true if a character class without its brackets, such as `a-z_`, contains `byte`.
fn class_contains(mut class: &[u8], byte: u8) -> bool {
    loop {
        let (first, last, rest) = match class {
            [first, b'-', last, rest @ ..] => (first, last, rest),
            [single, rest @ ..] => (single, single, rest),
            [] => return false,
        };
        if (first.min(last)..=first.max(last)).contains(&&byte) {
            return true;
        }
        class = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expensive_patterns_are_limited_for_each_connection() {
        let check = |current: Vec<String>, added: &str| {
            let mut subscriptions = Subscriptions {
                patterns: current.into_iter().collect(),
                ..Default::default()
            };
            subscriptions.reserve_matching_cost(&[added], &SHARED_COST)
        };
        let expensive = |last: char| format!("*{}{last}", "[".repeat(PATTERN_MAX_BYTES - 2));
        assert!(check(vec![expensive('a')], &expensive('a')).is_ok());
        assert!(check(vec![expensive('a')], &expensive('b')).is_err());
        let prefixes = (1..SUBSCRIPTIONS_MAX).map(|number| format!("service:payments-{number}:*"));
        assert!(check(prefixes.collect(), "*:register").is_ok());
    }

    #[test]
    fn globs_match_as_in_redis() {
        for pattern in ["*", "a:b:c", "a:*", "*:c", "a*b*c*", "?:[a-c]:[^x]", r"a\:b:c"] {
            assert!(matches_glob(pattern, "a:b:c"), "{pattern}");
        }
        for pattern in ["", "a:b", "a:b:c?", "*b", "a:[^b]:c", r"a:b:\*", "[a"] {
            assert!(!matches_glob(pattern, "a:b:c"), "{pattern}");
        }
    }

    #[test]
    fn range_does_not_contain_its_dash() {
        assert!(!matches_glob("[a-z]", "-") && matches_glob("[^a-z]", "-") && matches_glob("[-a]", "-"));
        assert!(!matches_glob("[a-c-e]", "d") && matches_glob("[z-a]", "d"));
    }

    #[test]
    fn connections_share_a_limit_on_expensive_patterns() {
        let budget = Budget::new(MATCHING_COST_MAX);
        let expensive = "*".repeat(PATTERN_MAX_BYTES);
        let (mut first, mut second) = (Subscriptions::default(), Subscriptions::default());
        first.reserve_matching_cost(&[&expensive], &budget).unwrap();
        assert!(second.reserve_matching_cost(&[&expensive], &budget).is_err());
        first.reserve_matching_cost(&["*:register"], &budget).unwrap();
        assert_eq!(budget.used(), 0);
        second.reserve_matching_cost(&[&expensive], &budget).unwrap();
    }
}
