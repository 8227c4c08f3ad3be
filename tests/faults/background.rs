//! Background conditions, which slow a cluster down while other faults are injected. Each is within the limits of the
//! default timings, so a connected quorum must keep making progress (A4).

use std::time::Duration;

use rand::{Rng as _, rngs::StdRng};

use crate::flow::Flow;

/// The time within which a connected quorum must commit. With the slowest disks, it allows for one split vote.
pub(crate) const PROGRESS_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Condition {
    /// Syncs take longer on `count` nodes.
    SlowDisks {
        count: usize,
        sync: Duration,
    },
    Latency {
        round_trip: Duration,
    },
    /// The limit applies to each connection between two nodes.
    Bandwidth {
        bytes_per_s: u64,
    },
}

impl Condition {
    /// The fault kinds in the history. The checkers recognize their prefixes.
    pub(crate) const KINDS: [&str; 3] = ["disk_slow_background", "delay_background", "throttle_background"];

    /// Picks a condition. A quarter of the slow disks and links are as slow as the limits allow.
    pub(crate) fn random(rng: &mut StdRng, nodes: usize) -> Self {
        let severity = if rng.random_ratio(1, 4) {
            1.0
        } else {
            rng.random_range(0.15..1.0)
        };
        match rng.random_range(0..5) {
            0..2 => Self::SlowDisks {
                count: rng.random_range(1..=nodes),
                sync: Duration::from_millis(1_500).mul_f64(severity),
            },
            2..4 => Self::Latency {
                round_trip: Duration::from_millis(600).mul_f64(severity),
            },
            _ => Self::Bandwidth {
                bytes_per_s: rng.random_range(100_000..=250_000),
            },
        }
    }

    pub(crate) fn kind(self) -> &'static str {
        let [disks, latency, bandwidth] = Self::KINDS;
        match self {
            Self::SlowDisks { .. } => disks,
            Self::Latency { .. } => latency,
            Self::Bandwidth { .. } => bandwidth,
        }
    }

    /// Returns the settings for all links between nodes, unless the condition leaves the links alone.
    pub(crate) fn flow(self) -> Option<Flow> {
        let (delay, bytes_per_s) = match self {
            Self::SlowDisks { .. } => return None,
            Self::Latency { round_trip } => (round_trip / 2, None),
            Self::Bandwidth { bytes_per_s } => (Duration::ZERO, Some(bytes_per_s)),
        };
        Some(Flow {
            delay,
            bytes_per_s,
            ..Flow::default()
        })
    }
}
