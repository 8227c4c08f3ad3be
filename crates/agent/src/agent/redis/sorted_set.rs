//! Redis sorted sets. Each service is a key, each instance is a member, and a member's score is its expiry time.
//!
//! Scores aren't stored. A write converts the score to the TTL of the instance's dedicated lease, and a read returns
//! the latest time at which that lease can expire. Members are removed when their leases expire, so clients never find
//! expired members to clean up.

use std::{
    collections::BTreeMap,
    ops::{Bound, RangeBounds as _},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use super::{
    arguments::{is_one_of, parse_integer, unknown_command},
    keys,
    resp::Reply,
    state::ConnectionState,
};
use crate::{
    agent::{
        backend::Backend,
        error::{Error, Result},
        snapshot::Snapshot,
    },
    model::{Instance, LeaseMode, Ttl, limits::TTL_MIN_MS},
    mount::Mount,
};

/// The largest score that is interpreted as seconds. Larger scores are interpreted as milliseconds, because in seconds
/// they would be timestamps after the year 5000.
const SCORE_SECONDS_MAX: f64 = 1e11;
const TTL_STEP_MS: u64 = 100;
/// The tolerance for TTL updates. A lease keeps its current TTL if that TTL exceeds the requested TTL by at most this
/// amount. The requested TTL depends on when a heartbeat arrives, so without a tolerance, each heartbeat would change
/// the record.
const TTL_SLACK_MS: u64 = 1_000;

impl ConnectionState {
    pub(super) async fn run_sorted_set_command(&self, name: &str, key: &str, arguments: &[&str]) -> Result<Reply> {
        let set = self.sorted_set(key)?;
        Ok(match (name, arguments, arguments.as_chunks::<2>()) {
            ("zadd", _, (pairs @ [_, ..], [])) => Reply::count(set.add(pairs).await?),
            ("zrem", [_, ..], _) => Reply::count(set.remove(arguments).await?),
            ("zremrangebyscore", [min, max], _) => Reply::count(set.remove_range(&ScoreRange::parse(min, max)?).await?),
            ("zcard", [], _) => Reply::count(set.members(&ScoreRange::ALL)?.len()),
            ("zcount", [min, max], _) => Reply::count(set.members(&ScoreRange::parse(min, max)?)?.len()),
            ("zscore", [wanted], _) => {
                let mut members = set.members(&ScoreRange::ALL)?.into_iter();
                members
                    .find(|(member, _)| member == wanted)
                    .map(|(_, score)| score)
                    .into()
            }
            ("zrangebyscore", [min, max, options @ ..], _) => {
                range_reply(set.members(&ScoreRange::parse(min, max)?)?, options)?
            }
            ("zrange", [min, max, by, options @ ..], _) if is_one_of(by, &["byscore"]) => {
                range_reply(set.members(&ScoreRange::parse(min, max)?)?, options)?
            }
            ("zrange", [start, stop, options @ ..], _) => {
                let members = set.members(&ScoreRange::ALL)?;
                let length = i64::try_from(members.len()).unwrap_or(i64::MAX);
                let rank = |text| parse_integer(text).map(|rank| if rank < 0 { rank + length } else { rank });
                let ranks = rank(start)?..=rank(stop)?;
                let selected = members.into_iter().zip(0..).filter(|(_, rank)| ranks.contains(rank));
                range_reply(selected.map(|(member, _)| member).collect(), options)?
            }
            _ => return Err(unknown_command(name)),
        })
    }
}

/// Applies the options `WITHSCORES` and `LIMIT OFFSET COUNT`.
fn range_reply(mut members: Vec<(String, Reply)>, mut options: &[&str]) -> Result<Reply> {
    let mut with_scores = false;
    while !options.is_empty() {
        match options {
            [option, rest @ ..] if is_one_of(option, &["withscores"]) => (with_scores, options) = (true, rest),
            [option, offset, count, rest @ ..] if is_one_of(option, &["limit"]) => {
                let size = |text| parse_integer(text).map(|number| usize::try_from(number).unwrap_or(usize::MAX));
                members = members.into_iter().skip(size(offset)?).take(size(count)?).collect();
                options = rest;
            }
            _ => return Err(Error::Invalid("syntax error".into())),
        }
    }
    let pairs = members.into_iter().map(|(member, score)| (Reply::from(member), score));
    Ok(if with_scores {
        Reply::Pairs(pairs.collect())
    } else {
        pairs.map(|(member, _)| member).collect()
    })
}

/// A range of scores.
pub(super) struct ScoreRange {
    /// The bounds in seconds.
    bounds: (Bound<f64>, Bound<f64>),
    /// The number of score units per second: 1 if the client uses seconds, or 1,000 if it uses milliseconds.
    scale: f64,
}

impl ScoreRange {
    pub(super) const ALL: Self = Self {
        bounds: (Bound::Unbounded, Bound::Unbounded),
        scale: 1.0,
    };

    pub(super) fn parse(min: &str, max: &str) -> Result<Self> {
        let mut scale: f64 = 1.0;
        let mut bound = |text: &str| {
            let exclusive = text.strip_prefix('(');
            let (seconds, own_scale) = parse_score(exclusive.unwrap_or(text))?;
            scale = scale.max(own_scale);
            Ok::<_, Error>(if exclusive.is_some() {
                Bound::Excluded(seconds)
            } else {
                Bound::Included(seconds)
            })
        };
        let bounds = (bound(min)?, bound(max)?);
        Ok(Self { bounds, scale })
    }
}

/// Parses a score. Returns the score in seconds, and the client's scale: 1 for seconds or 1,000 for milliseconds.
fn parse_score(text: &str) -> Result<(f64, f64)> {
    let score = text.parse::<f64>().ok().filter(|score| !score.is_nan());
    let score = score.ok_or_else(|| Error::Invalid("value is not a valid float".into()))?;
    let scale = if score.is_finite() && score > SCORE_SECONDS_MAX {
        1_000.0
    } else {
        1.0
    };
    Ok((score / scale, scale))
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Returns the score of a record in seconds.
fn score(record: &Instance, now: Duration) -> f64 {
    (record.lease).map_or(f64::INFINITY, |(_, ttl)| (now + ttl.as_duration()).as_secs_f64().ceil())
}

/// Returns the TTL for a score, or `None` if the score is infinite.
fn ttl_for(score: &str, now: Duration) -> Result<Option<Ttl>> {
    let (seconds, _) = parse_score(score)?;
    if seconds == f64::INFINITY {
        return Ok(None);
    }
    let remaining = Duration::try_from_secs_f64(seconds - now.as_secs_f64()).ok();
    let steps = remaining.and_then(|time| u64::try_from(time.as_millis().next_multiple_of(TTL_STEP_MS.into())).ok());
    let ttl = steps.and_then(|ms| Ttl::from_ms(ms.max(TTL_MIN_MS)).ok());
    let expected = format!(
        "an expiry time within the next 24 h, or +inf; the current Unix time is {}",
        now.as_secs()
    );
    ttl.map(Some)
        .ok_or_else(|| Error::Invalid(format!("invalid score {seconds}: expected {expected}")))
}

#[derive(Clone, Copy)]
pub(super) struct SortedSet<'a> {
    pub(super) backend: &'a Backend,
    pub(super) mount: &'a Mount,
    pub(super) key: &'a str,
}

impl SortedSet<'_> {
    /// Returns the members within a range and their scores, ordered by score.
    pub(super) fn members(self, scores: &ScoreRange) -> Result<Vec<(String, Reply)>> {
        let members = self.members_at(&*self.backend.view.snapshot()?).into_iter();
        let mut members: Vec<_> = members.filter(|(_, score)| scores.bounds.contains(score)).collect();
        members.sort_by(|(_, a), (_, b)| a.total_cmp(b));
        Ok(members
            .into_iter()
            .map(|(member, score)| (member, Reply::Double(score * scores.scale)))
            .collect())
    }

    fn members_at(self, snapshot: &Snapshot) -> BTreeMap<String, f64> {
        let (records, now) = (snapshot.entry(self.mount, self.key), now());
        let serving = records.all().iter().filter(|record| record.is_serving());
        serving
            .map(|record| (self.mount.value_of(record), score(record, now)))
            .collect()
    }

    /// Adds or renews members, given as `[score, member]` pairs. Returns the number of members that were added.
    pub(super) async fn add(self, pairs: &[[&str; 2]]) -> Result<usize> {
        let parse = |[score, member]: &[&str; 2]| {
            Ok((
                self.mount
                    .parse_record(self.key, member.as_bytes())
                    .map_err(Error::Invalid)?,
                ttl_for(score, now())?,
            ))
        };
        let mut added = 0;
        for (spec, ttl) in &pairs.iter().map(parse).collect::<Result<Vec<_>>>()? {
            let attempt = |snapshot: Arc<Snapshot>| async move {
                let current = snapshot.instance(&spec.key);
                let lease = ttl.map_or(LeaseMode::Permanent, |ttl| {
                    let is_close = |own: &Ttl| (ttl.as_ms()..=ttl.as_ms() + TTL_SLACK_MS).contains(&own.as_ms());
                    let ttl = current
                        .and_then(|current| Some(current.lease?.1))
                        .filter(is_close)
                        .unwrap_or(ttl);
                    LeaseMode::Dedicated { ttl }
                });
                self.backend.put(&snapshot, spec, lease).await?;
                Ok(current.is_none_or(|current| !current.is_serving()))
            };
            added += usize::from(self.backend.retry_on_conflict(attempt).await?);
        }
        Ok(added)
    }

    pub(super) async fn remove(self, members: &[&str]) -> Result<usize> {
        // Also match by instance key, because a JSON member may be rendered with different whitespace than the client
        // used.
        let parse = |member: &&str| Some(self.mount.parse_record(self.key, member.as_bytes()).ok()?.key);
        let keys: Vec<_> = members.iter().filter_map(parse).collect();
        let is_listed = |_: &str, record: &Instance| {
            keys.contains(record.key()) || members.contains(&self.mount.value_of(record).as_str())
        };
        keys::remove(self.backend, self.mount, self.key, is_listed).await
    }

    pub(super) async fn remove_range(self, scores: &ScoreRange) -> Result<usize> {
        let is_in_range = |_: &str, record: &Instance| scores.bounds.contains(&score(record, now()));
        keys::remove(self.backend, self.mount, self.key, is_in_range).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn score_becomes_a_ttl_that_is_long_enough() {
        let ttl_ms = |score| {
            ttl_for(score, Duration::from_secs(1_700_000_000))
                .map(|ttl| ttl.map(Ttl::as_ms))
                .ok()
        };
        assert_eq!(ttl_ms("1700000029.95"), Some(Some(30_000)));
        assert_eq!(ttl_ms("1700000030000"), Some(Some(30_000)));
        assert_eq!(ttl_ms("1700000000.1"), Some(Some(1_000)));
        assert_eq!(ttl_ms("+inf"), Some(None));
        for score in ["1699999999", "1800000000", "1e300", "-inf", "nan", "x"] {
            assert_eq!(ttl_ms(score), None, "{score}");
        }
    }
}
