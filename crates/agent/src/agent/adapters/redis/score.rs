//! The scores of sorted sets, which are Unix times in any unit from seconds to nanoseconds.
//!
//! An expiry time isn't stored, so that a heartbeat changes no record. It becomes the TTL of the instance's lease, and
//! a read returns the latest time at which that lease can expire.

use std::{
    ops::{Bound, Range, RangeBounds as _},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{
    agent::error::{Error, Result},
    model::{InstanceSpec, Ttl, limits::TTL_MIN_MS},
    mount::{Mount, ScoreKind, annotate},
};

/// The Unix times from 2017 to 2103, by which the unit of a score is recognized.
const PLAUSIBLE_SECONDS: Range<f64> = 1.5e9..4.2e9;
const TTL_STEP_MS: u64 = 100;
/// A score that lies this little in the future is a heartbeat from a host whose clock is ahead.
const CLOCK_SKEW_S: f64 = 0.5;

/// Returns the number of a score's units in a second.
pub(super) fn scale_of(score: f64) -> f64 {
    recognize_scale(score).unwrap_or(1.0)
}

fn recognize_scale(score: f64) -> Option<f64> {
    let mut scales = [1.0, 1e3, 1e6, 1e9].into_iter();
    scales.find(|scale| PLAUSIBLE_SECONDS.contains(&(score / scale)))
}

pub(super) fn in_seconds(score: f64) -> f64 {
    score / scale_of(score)
}

pub(super) fn parse_score(text: &str) -> Result<f64> {
    let score = text.parse::<f64>().ok().filter(|score| !score.is_nan());
    score.ok_or_else(|| Error::Invalid("value is not a valid float".into()))
}

/// The stored form of a score. Numbers are text, which JSON carries without loss.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum KeptScore {
    /// The lease tells the score, which has this many units in a second.
    Scale(f64),
    Expiry(String),
    Heartbeat(String),
}

impl KeptScore {
    pub(super) fn read(mount: &Mount, spec: &InstanceSpec) -> Option<Self> {
        serde_json::from_str(spec.annotations.get(mount.adapter_annotation())?).ok()
    }

    pub(super) fn write(&self, mount: &Mount, spec: &mut InstanceSpec) {
        annotate(spec, mount.adapter_annotation(), &json!(self).to_string());
    }

    pub(super) fn value(&self) -> Option<f64> {
        match self {
            Self::Scale(_) => None,
            Self::Expiry(text) | Self::Heartbeat(text) => parse_score(text).ok(),
        }
    }

    pub(super) fn scale(&self) -> f64 {
        match self {
            Self::Scale(scale) => *scale,
            Self::Expiry(_) | Self::Heartbeat(_) => self.value().map_or(1.0, scale_of),
        }
    }

    /// Returns what to keep of a written score, and the member's TTL unless it never expires.
    pub(super) fn new(mount: &Mount, score: f64, now: Duration) -> Result<(Self, Option<Ttl>)> {
        if score == f64::INFINITY {
            return Ok((Self::Expiry(score.to_string()), None));
        }
        let (ahead_s, heartbeat_ttl) = (in_seconds(score) - now.as_secs_f64(), mount.heartbeat_ttl());
        let guess = if ahead_s > CLOCK_SKEW_S {
            ScoreKind::Expiry
        } else {
            ScoreKind::Heartbeat
        };
        let heartbeat_s = heartbeat_ttl.as_duration().as_secs_f64();
        match (mount.score_kind().unwrap_or(guess), ttl_of_at_least(ahead_s)) {
            (ScoreKind::Heartbeat, _) if ahead_s.abs() < heartbeat_s => {
                Ok((Self::Heartbeat(score.to_string()), Some(heartbeat_ttl)))
            }
            (ScoreKind::Expiry, ttl @ Some(_)) => Ok((Self::Scale(scale_of(score)), ttl)),
            _ => Err(Error::Invalid(format!(
                "invalid score {score:?}: expected an expiry time within the next 24 h, a heartbeat within the last \
                 {heartbeat_s} s, or +inf, as far as the mount's `score` allows; the current Unix time is {}",
                now.as_secs()
            ))),
        }
    }
}

pub(super) fn ttl_of_at_least(seconds: f64) -> Option<Ttl> {
    let ms = Duration::try_from_secs_f64(seconds)
        .ok()?
        .as_millis()
        .next_multiple_of(TTL_STEP_MS.into());
    Ttl::from_ms(u64::try_from(ms).ok()?.max(TTL_MIN_MS)).ok()
}

pub(super) struct ScoreRange {
    /// The bounds in seconds.
    bounds: (Bound<f64>, Bound<f64>),
    /// The number of the client's units in a second, if a bound tells it.
    pub(super) scale: Option<f64>,
}

impl ScoreRange {
    pub(super) const ALL: Self = Self {
        bounds: (Bound::Unbounded, Bound::Unbounded),
        scale: None,
    };

    pub(super) fn parse(min: &str, max: &str) -> Result<Self> {
        let mut scale = None;
        let mut bound = |text: &str| -> Result<_> {
            let exclusive = text.strip_prefix('(');
            let score = parse_score(exclusive.unwrap_or(text))?;
            scale = scale.or(recognize_scale(score));
            Ok(if exclusive.is_some() {
                Bound::Excluded(in_seconds(score))
            } else {
                Bound::Included(in_seconds(score))
            })
        };
        let bounds = (bound(min)?, bound(max)?);
        Ok(Self { bounds, scale })
    }

    pub(super) fn contains(&self, score: f64) -> bool {
        self.bounds.contains(&in_seconds(score))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mount::{Adapter, MountConfig, Mounts};

    #[test]
    fn score_becomes_a_ttl_that_is_long_enough() {
        let mounts = Mounts::new(MountConfig::agent_defaults()).unwrap();
        let mount = mounts.find(Adapter::RedisZset, "services:a").unwrap();
        let ttl_ms = |score| {
            let kept = KeptScore::new(mount, parse_score(score).ok()?, Duration::from_secs(1_700_000_000));
            Some(kept.ok()?.1.map(Ttl::as_ms))
        };
        assert_eq!(ttl_ms("1700000029.95"), Some(Some(30_000)));
        assert_eq!(ttl_ms("1700000030000"), Some(Some(30_000)));
        assert_eq!(ttl_ms("1700000030000000000"), Some(Some(30_000)));
        assert_eq!(ttl_ms("1700000000.6"), Some(Some(1_000)));
        assert_eq!(ttl_ms("1699999999"), Some(Some(90_000)));
        assert_eq!(ttl_ms("+inf"), Some(None));
        for score in ["1699999900", "1800000000", "1e300", "-inf", "nan", "x"] {
            assert_eq!(ttl_ms(score), None, "{score}");
        }
    }

    #[test]
    fn bound_that_stands_for_any_time_has_no_unit() {
        for max in [
            "9999999999",
            "999999999999",
            "1e15",
            "9007199254740991",
            "9223372036854775807",
        ] {
            let range = ScoreRange::parse("0", max).unwrap();
            assert!(range.contains(1.8e9) && range.scale.is_none(), "{max}");
        }
    }
}
