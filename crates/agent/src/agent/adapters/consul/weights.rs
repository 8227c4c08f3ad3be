//! Gives the instances in one response weights in the right ratio. Consul's default weight of 1 stands for Roster's 100,
//! so a smaller weight or the share of a split needs another scale.

use crate::{
    agent::consul_model::{Entry, Weights},
    model::{SplitWeights, limits::WEIGHT_DEFAULT},
};

/// The highest weight that HAProxy takes.
const SPLIT_WEIGHT_MAX: u32 = 256;

pub(super) enum Scale<'a> {
    /// The weight in Roster that is 1 in Consul.
    Unit(u32),
    Split(SplitWeights<'a>),
}

impl<'a> Scale<'a> {
    pub(super) fn of(entries: &[Entry<'a>]) -> Self {
        let serving = entries.iter().filter(|entry| entry.instance.serves_share());
        if let Some(split) = SplitWeights::new(serving.map(|entry| entry.load())) {
            return Self::Split(split);
        }
        let weights = entries.iter().filter(|entry| !entry.weights().exceeds_record());
        Self::Unit(
            weights
                .map(|entry| entry.instance.spec.weight)
                .fold(WEIGHT_DEFAULT, common_divisor),
        )
    }

    pub(super) fn weights(&self, entry: Entry<'_>) -> Weights {
        match *self {
            Self::Unit(WEIGHT_DEFAULT) => entry.weights(),
            Self::Unit(unit) => Weights {
                passing: (entry.instance.spec.weight / unit).max(1),
                warning: entry.warning_weight() / unit,
            },
            // The load is that of the present health.
            Self::Split(ref split) => {
                let weight = split.weight(entry.load(), SPLIT_WEIGHT_MAX);
                Weights {
                    passing: weight,
                    warning: weight,
                }
            }
        }
    }
}

fn common_divisor(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { common_divisor(b, a % b) }
}
