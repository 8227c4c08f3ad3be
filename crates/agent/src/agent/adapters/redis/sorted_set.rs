//! Sorted sets. Each instance is a member, whose score is its expiry time or the time of its last heartbeat.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    arguments::{ScanOptions, is_one_of, now, parse_integer, syntax_error, unknown_command},
    draft::{Draft, own_lease, unknown_member},
    members::Members,
    records::Key,
    resp::Reply,
    score::{KeptScore, ScoreRange, in_seconds, parse_score, ttl_of_at_least},
};
use crate::{
    agent::{
        backend::{Lookup, database_of},
        error::{Error, Result},
    },
    model::{Instance, InstanceSpec, Ttl},
    mount::{Adapter, Mount, ScoreKind},
};

/// The tolerance for TTL updates. A lease keeps its current TTL if that TTL exceeds the requested TTL by at most this
/// amount. The requested TTL depends on when a heartbeat arrives, so without a tolerance, each heartbeat would change
/// the record.
const TTL_SLACK_MS: u64 = 1_000;

impl Draft<'_> {
    pub(super) fn run_sorted_set_command(&mut self, command: &str, name: &str, arguments: &[&str]) -> Result<Reply> {
        if command == "zadd" {
            return self
                .add_scored(self.writable(Adapter::RedisZset, name)?, arguments)
                .map(Reply::count);
        }
        let key = self.readable(Adapter::RedisZset, name)?;
        let all = || self.ranked(key, &ScoreRange::ALL);
        let between = |min, max| ScoreRange::parse(min, max).map(|range| self.ranked(key, &range));
        let reversed = |members: Vec<_>| members.into_iter().rev().collect();
        Ok(match (command, arguments) {
            ("zrem", [_, ..]) => Reply::count(key.map_or(Ok(0), |key| self.remove_members(key, arguments))?),
            ("zremrangebyscore", [min, max]) => {
                let range = ScoreRange::parse(min, max)?;
                let count = self.ranked(key, &range).len();
                key.map(|key| self.remove_range(key, &range)).transpose()?;
                Reply::count(count)
            }
            ("zcard", []) => Reply::count(all().len()),
            ("zcount", [min, max]) => Reply::count(between(min, max)?.len()),
            ("zscore", [member]) => key
                .and_then(|key| self.member_score(key, member))
                .map(Reply::Double)
                .into(),
            ("zscan", _) => {
                let items = all()
                    .into_iter()
                    .map(|(member, score)| (member, Some(score.to_string())));
                ScanOptions::parse(command, arguments)?.reply(items)
            }
            ("zrangebyscore", [min, max, options @ ..]) => range_reply(between(min, max)?, options)?,
            ("zrevrangebyscore", [max, min, options @ ..]) => range_reply(reversed(between(min, max)?), options)?,
            ("zrange", [min, max, by, options @ ..]) if is_one_of(by, &["byscore"]) => {
                range_reply(between(min, max)?, options)?
            }
            ("zrange", [start, stop, options @ ..]) => range_reply(by_rank(all(), start, stop)?, options)?,
            ("zrevrange", [start, stop, options @ ..]) => range_reply(by_rank(reversed(all()), start, stop)?, options)?,
            _ => return Err(unknown_command(command)),
        })
    }

    /// Returns the records within a range, including hidden ones, with their scores.
    fn scored(&self, key: Key<'_>, range: &ScoreRange) -> Vec<(Arc<Instance>, f64)> {
        let records = self.records.in_key(key);
        let kept = kept_scores(key.mount, &records);
        // The instances of other protocols get a score in the reader's unit, or else in that of the other members.
        let scale = range.scale.unwrap_or_else(|| largest_scale(&kept));
        let scored = records.into_iter().zip(kept).map(|(record, kept)| {
            let score = score_of(key.mount, &record, kept, || scale);
            (record, score)
        });
        scored.filter(|(_, score)| range.contains(*score)).collect()
    }

    /// Returns the score that a member has in the range of all members.
    fn member_score(&self, key: Key<'_>, member: &str) -> Option<f64> {
        let members = Members::new(&self.records, key);
        let record = members.records_of(member).filter(|record| record.is_serving()).last()?;
        let kept = KeptScore::read(key.mount, &record.spec);
        let scale = || {
            let scored = self.records.find(key, Lookup::Scored(key.name));
            largest_scale(&kept_scores(key.mount, &scored))
        };
        Some(score_of(key.mount, record, kept, scale))
    }

    /// Returns the members within a range, ordered by score.
    fn ranked(&self, key: Option<Key<'_>>, range: &ScoreRange) -> Vec<(String, f64)> {
        let Some(key) = key else { return Vec::new() };
        let serving = self
            .scored(key, range)
            .into_iter()
            .filter(|(record, _)| record.is_serving());
        let members = BTreeMap::from_iter(serving.map(|(record, score)| (key.mount.value_of(&record), score)));
        let mut members = Vec::from_iter(members);
        members.sort_by(|(_, a), (_, b)| in_seconds(*a).total_cmp(&in_seconds(*b)));
        members
    }

    fn remove_range(&mut self, key: Key<'_>, range: &ScoreRange) -> Result<()> {
        for (record, score) in self.scored(key, range) {
            let is_kept = KeptScore::read(key.mount, &record.spec).is_some();
            if in_seconds(score) >= now().as_secs_f64() {
                self.remove_from(key, &[record])?;
            } else if is_kept {
                // This is an expiry, so it doesn't count as a transaction's one change.
                self.records.changes.insert(record.key().clone(), None);
                self.overdue.insert(record.key().clone());
            }
        }
        Ok(())
    }

    /// Returns the number of members that were added.
    fn add_scored(&mut self, key: Key<'_>, arguments: &[&str]) -> Result<usize> {
        let (must_exist, arguments) = match arguments {
            [option, rest @ ..] if is_one_of(option, &["nx", "xx"]) => (Some(is_one_of(option, &["xx"])), rest),
            all => (None, all),
        };
        let (pairs @ [_, ..], []) = arguments.as_chunks::<2>() else {
            return Err(unknown_command("zadd"));
        };
        let (mut added, key_lease) = (0, self.lease_of(key));
        let index = key.mount.is_index().then(|| Members::new(&self.records, key));
        for [score, member] in pairs {
            let score = parse_score(score)?;
            let (mut kept, ttl) = KeptScore::new(key.mount, score, now())?;
            let mut spec = match &index {
                Some(index) => index
                    .records_of(member)
                    .next()
                    .ok_or_else(|| unknown_member(member))?
                    .spec
                    .clone(),
                None => self.parse_member(key, member)?,
            };
            let current = self.records.get(&spec.key);
            if must_exist.is_some_and(|must_exist| must_exist != current.is_some()) {
                continue;
            }
            added += usize::from(current.is_none_or(|current| !current.is_serving()));
            let lease = match ttl {
                Some(ttl) if key_lease.is_none_or(|(_, of_key)| !outlives(ttl, of_key)) => {
                    let own = current.and_then(|current| Some(current.lease?.1));
                    own_lease(own.filter(|own| *own >= ttl && !outlives(*own, ttl)).unwrap_or(ttl))
                }
                _ => key_lease,
            };
            if lease == key_lease && kept.value().is_none() {
                kept = KeptScore::Expiry(score.to_string());
            }
            let has_other_key = current.is_some_and(|it| key.mount.annotations_of_others(&it.spec).next().is_some());
            let has_own_expiry = ttl.is_some() && !matches!(kept, KeptScore::Heartbeat(_));
            let lease = if has_other_key && !has_own_expiry {
                self.shorter_lease(&spec, None).or(lease)
            } else {
                lease
            };
            kept.write(key.mount, &mut spec);
            self.put(key.mount, spec, lease)?;
        }
        Ok(added)
    }

    fn parse_member(&self, key: Key<'_>, member: &str) -> Result<InstanceSpec> {
        let spec = key
            .mount
            .parse_record(key.name, member.as_bytes())
            .map_err(Error::Invalid)?;
        // Keep the fields that the program has written to another key.
        let has_details = |record: &&Arc<Instance>| {
            let has_other_key = key.mount.annotations_of_others(&record.spec).next().is_some();
            database_of(record).is_some() && has_other_key && key.mount.value_of(record) == member
        };
        Ok(self
            .records
            .get(&spec.key)
            .filter(has_details)
            .map_or(spec, |record| record.spec.clone()))
    }

    /// Returns the record for the key's lease, if the member would outlive a key with this TTL. Any other member
    /// expires by itself, however often others renew the key.
    pub(super) fn member_outliving(&mut self, key: Key<'_>, record: &Instance, ttl: Ttl) -> Option<InstanceSpec> {
        let mut spec = record.spec.clone();
        let remaining_s = match KeptScore::read(key.mount, &spec) {
            None => return (record.lease.is_none() || key.holds_lease_of(record)).then_some(spec),
            Some(KeptScore::Scale(scale)) => {
                KeptScore::Expiry((latest_expiry(record) * scale).to_string()).write(key.mount, &mut spec);
                return record.lease.is_none_or(|(_, own)| outlives(own, ttl)).then_some(spec);
            }
            Some(kept @ KeptScore::Expiry(_)) => in_seconds(kept.value()?) - now().as_secs_f64(),
            Some(kept) => in_seconds(kept.value()?) - (now() - key.mount.heartbeat_ttl().as_duration()).as_secs_f64(),
        };
        let Some(own) = ttl_of_at_least(remaining_s.max(0.0)).filter(|own| !outlives(*own, ttl)) else {
            return Some(spec);
        };
        if key.holds_lease_of(record) {
            self.set_lease(spec, own_lease(own));
        }
        None
    }
}

/// Returns a record's score. Only a record without a kept one needs `scale`.
fn score_of(mount: &Mount, record: &Instance, kept: Option<KeptScore>, scale: impl FnOnce() -> f64) -> f64 {
    match kept {
        Some(kept) => kept.value().unwrap_or_else(|| latest_expiry(record) * kept.scale()),
        // Stay within a range that ends at the reader's own time.
        None if mount.score_kind() == Some(ScoreKind::Heartbeat) => (now().as_secs_f64().round() - 1.0) * scale(),
        None => latest_expiry(record) * scale(),
    }
}

fn kept_scores(mount: &Mount, records: &[Arc<Instance>]) -> Vec<Option<KeptScore>> {
    records
        .iter()
        .map(|record| KeptScore::read(mount, &record.spec))
        .collect()
}

fn largest_scale(kept: &[Option<KeptScore>]) -> f64 {
    kept.iter().flatten().map(KeptScore::scale).fold(1.0, f64::max)
}

fn outlives(ttl: Ttl, other: Ttl) -> bool {
    ttl.as_ms() > other.as_ms() + TTL_SLACK_MS
}

/// Returns the latest time at which a record's lease can expire, in Unix seconds.
fn latest_expiry(record: &Instance) -> f64 {
    (record.lease).map_or(f64::INFINITY, |(_, ttl)| {
        (now() + ttl.as_duration()).as_secs_f64().ceil()
    })
}

fn by_rank<T>(members: Vec<T>, start: &str, stop: &str) -> Result<Vec<T>> {
    let length = i64::try_from(members.len()).unwrap_or(i64::MAX);
    let rank = |text| parse_integer(text).map(|rank| if rank < 0 { rank + length } else { rank });
    let ranks = rank(start)?..=rank(stop)?;
    let selected = members.into_iter().zip(0..).filter(|(_, rank)| ranks.contains(rank));
    Ok(selected.map(|(member, _)| member).collect())
}

/// Applies the options `WITHSCORES` and `LIMIT OFFSET COUNT`.
fn range_reply(mut members: Vec<(String, f64)>, mut options: &[&str]) -> Result<Reply> {
    let mut with_scores = false;
    while !options.is_empty() {
        match options {
            [option, rest @ ..] if is_one_of(option, &["withscores"]) => (with_scores, options) = (true, rest),
            [option, offset, count, rest @ ..] if is_one_of(option, &["limit"]) => {
                let size = |text| parse_integer(text).map(|number| usize::try_from(number).unwrap_or(usize::MAX));
                members = members.into_iter().skip(size(offset)?).take(size(count)?).collect();
                options = rest;
            }
            _ => return Err(syntax_error()),
        }
    }
    let pairs = members
        .into_iter()
        .map(|(member, score)| (Reply::from(member), Reply::Double(score)));
    Ok(if with_scores {
        Reply::Pairs(pairs.collect())
    } else {
        pairs.map(|(member, _)| member).collect()
    })
}
