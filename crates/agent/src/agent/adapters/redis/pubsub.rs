//! Redis Pub/Sub subscriptions. Mounts generate messages from changes to the agent's view, so subscribers see writes
//! made through any protocol. The messages of other channels come from the relay.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    time::Duration,
};

use super::{
    authorize::{authorize_channel, check_channel, key_of_channel},
    glob::{PATTERN_MAX_BYTES, matches_glob},
    relay::{Inbox, Relay},
    resp::Reply,
};
use crate::{
    agent::{
        backend::{Access, Reader, Received, Topic, Transition, messages_of},
        error::{Error, Result},
        limits::budgets::REDIS_PATTERN_COST,
        shared::context::Context,
    },
    budget::{Budget, Share},
    model::Role,
};

/// The limit on the total size of the messages that one update of the view generates for one subscriber.
const MESSAGES_MAX_BYTES: usize = 16 << 20;
const RELAY_TIMEOUT: Duration = Duration::from_secs(3);
const SUBSCRIPTIONS_MAX: usize = 1_000;
/// The limit on the total [`matching_cost`] of a connection's patterns. It is high enough to allow any single pattern.
const MATCHING_COST_MAX: usize = PATTERN_MAX_BYTES * BACKTRACKING_COST;
const BACKTRACKING_COST: usize = 64;
/// The pattern matching cost that each connection may incur without being charged to [`REDIS_PATTERN_COST`]. This
/// allowance keeps cheap patterns working when other connections have exhausted the shared budget.
const EXEMPT_COST: usize = 1 << 10;

#[derive(Default)]
pub(super) struct Subscriptions {
    channels: BTreeSet<String>,
    patterns: BTreeSet<String>,
    reserved_cost: Share,
    /// The changes of the view and the relay's messages, or `None` if there are no subscriptions.
    readers: Option<(Reader<Transition>, Inbox)>,
}

impl Subscriptions {
    pub(super) fn is_active(&self) -> bool {
        self.readers.is_some()
    }

    /// Runs `subscribe`, `psubscribe`, `unsubscribe` or `punsubscribe`.
    pub(super) async fn run_command(
        &mut self,
        context: &Context,
        access: &Access,
        relay: &Relay,
        command: &str,
        names: &[&str],
    ) -> Result<Reply> {
        let (is_pattern, is_removal) = (command.starts_with('p'), command.ends_with("unsubscribe"));
        if !is_removal {
            if self.count() + names.len() > SUBSCRIPTIONS_MAX || names.iter().any(|name| name.len() > PATTERN_MAX_BYTES)
            {
                let limits = format!("{SUBSCRIPTIONS_MAX} subscriptions of {PATTERN_MAX_BYTES} bytes each");
                return Err(Error::Invalid(format!("a connection can have at most {limits}")));
            }
            for name in names.iter().filter(|_| !is_pattern) {
                authorize_channel(&context.config, access, Role::Read, name)?;
            }
            names.iter().try_for_each(|name| check_channel(&context.config, name))?;
            let is_generated = |name: &&str| context.config.mounts.for_redis().any(|mount| mount.generates(name));
            if is_pattern || !names.iter().all(is_generated) {
                let is_cut_off = context.backend.snapshot()?.age().is_none_or(|age| age > RELAY_TIMEOUT);
                match relay
                    .start(if is_cut_off && is_pattern {
                        Duration::ZERO
                    } else {
                        RELAY_TIMEOUT
                    })
                    .await
                {
                    // A pattern may be meant for generated messages, which need no relay.
                    Err(Error::Outdated) if is_pattern => relay.admit_early_subscriber(),
                    result => result?,
                }
            }
            context.backend.snapshot()?;
            if is_pattern {
                self.reserve_matching_cost(names, &REDIS_PATTERN_COST)?;
            }
            self.readers
                .get_or_insert_with(|| (context.backend.feeds().redis.reader(), relay.inbox()));
        }
        let names: Vec<String> = match names {
            [] => self.names(is_pattern).iter().cloned().collect(),
            names => names.iter().copied().map(String::from).collect(),
        };
        let mut replies = Vec::new();
        for name in names {
            let change = match is_removal {
                true => -isize::from(self.names(is_pattern).remove(&name)),
                false => self.names(is_pattern).insert(name.clone()).into(),
            };
            relay.count_subscriber(is_pattern, &name, change);
            replies.push(vec![command.into(), name.into(), Reply::count(self.count())]);
        }
        self.update_topics();
        if is_pattern && is_removal {
            self.reserve_matching_cost(&[], &REDIS_PATTERN_COST)?;
        }
        if replies.is_empty() {
            replies.push(vec![command.into(), Reply::Null, Reply::count(self.count())]);
        }
        Ok(Reply::Pushes(replies))
    }

    fn update_topics(&mut self) {
        let channels = self.channels.iter().map(|name| Topic::channel(name));
        let topics = BTreeSet::from_iter(channels.chain(self.patterns.iter().map(|pattern| Topic::pattern(pattern))));
        self.readers.take_if(|_| topics.is_empty());
        if let Some((changes, inbox)) = &mut self.readers {
            changes.set_topics(&topics);
            inbox.set_topics(&topics);
        }
    }

    pub(super) fn close(&mut self, relay: &Relay) {
        for is_pattern in [false, true] {
            for name in std::mem::take(self.names(is_pattern)) {
                relay.count_subscriber(is_pattern, &name, -1);
            }
        }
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

    /// Waits for messages. Fails if they are too large, or if some were lost.
    /// The subscriber is then disconnected, as it would be in Redis. Cancel-safe.
    pub(super) async fn next(&mut self, access: &Access) -> io::Result<Reply> {
        let Some((changes, inbox)) = &mut self.readers else {
            return std::future::pending().await;
        };
        let Transition { older, newer } = tokio::select! {
            change = changes.receive() => change.into(),
            message = inbox.receive() => {
                let Received::Item(Some(message)) = message else { return Err(io::Error::other("messages were lost")) };
                let may_read = access.allows_key(Role::Read, key_of_channel(&message.channel).as_bytes());
                return self.pushes(may_read.then_some((&*message.channel, &*message.text)));
            }
        };
        let messages = messages_of(&older, &newer);
        let readable = messages
            .iter()
            .filter(|it| access.allows_instance(Role::Read, &it.subject));
        self.pushes(readable.map(|it| (it.channel.as_str(), it.text.as_str())))
    }

    fn pushes<'a>(&self, messages: impl IntoIterator<Item = (&'a str, &'a str)>) -> io::Result<Reply> {
        let (mut pushes, mut bytes) = (Vec::new(), 0);
        let mut patterns_of: BTreeMap<&str, Vec<&String>> = BTreeMap::new();
        for (channel, text) in messages {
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

/// Estimates the cost of matching `pattern` against a channel name, in byte comparisons. The part of the pattern after
/// a `*` is compared again for each byte of the name.
fn matching_cost(pattern: &str) -> usize {
    let (prefix, rest) = pattern.split_once('*').unwrap_or((pattern, ""));
    prefix.len() + rest.len() * BACKTRACKING_COST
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
            subscriptions.reserve_matching_cost(&[added], &REDIS_PATTERN_COST)
        };
        let expensive = |last: char| format!("*{}{last}", "[".repeat(PATTERN_MAX_BYTES - 2));
        assert!(check(vec![expensive('a')], &expensive('a')).is_ok());
        assert!(check(vec![expensive('a')], &expensive('b')).is_err());
        let prefixes = (1..SUBSCRIPTIONS_MAX).map(|number| format!("service:payments-{number}:*"));
        assert!(check(prefixes.collect(), "*:register").is_ok());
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
