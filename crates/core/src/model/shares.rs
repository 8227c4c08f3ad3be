//! Turns the shares of a split into weights, for the protocols that have nothing else.

use std::collections::BTreeMap;

/// The fields of a serving instance that decide how many calls it gets.
#[derive(Clone, Copy, Debug)]
pub struct Load<'a> {
    pub version: &'a str,
    /// 0 without a split.
    pub share: u32,
    pub weight: u32,
}

/// The weights under which the serving instances of one service get their versions' shares.
#[derive(Debug, Default)]
pub struct SplitWeights<'a> {
    weight_by_version: BTreeMap<&'a str, f64>,
    largest_part: f64,
}

impl<'a> SplitWeights<'a> {
    /// Returns `None` unless an instance has a share.
    pub fn new(serving: impl Iterator<Item = Load<'a>>) -> Option<Self> {
        let loads = Vec::from_iter(serving.filter(|load| load.share > 0 && load.weight > 0));
        let mut weights = Self::default();
        for load in &loads {
            *weights.weight_by_version.entry(load.version).or_default() += f64::from(load.weight);
        }
        weights.largest_part = loads.iter().map(|load| weights.part(*load)).reduce(f64::max)?;
        Some(weights)
    }

    /// Returns an instance's weight on a scale from 1 to `top`.
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the value is clamped"
    )]
    pub fn weight(&self, load: Load<'_>, top: u32) -> u32 {
        let top = f64::from(top);
        (self.part(load) / self.largest_part * top).round().clamp(1.0, top) as u32
    }

    fn part(&self, load: Load<'_>) -> f64 {
        let total = self.weight_by_version.get(load.version);
        total.map_or(0.0, |total| f64::from(load.share) * f64::from(load.weight) / total)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_does_not_depend_on_the_number_of_instances() {
        let loads = [("v1", 80, 7), ("v2", 20, 100), ("v2", 20, 300)];
        let loads = loads.map(|(version, share, weight)| Load { version, share, weight });
        let weights = SplitWeights::new(loads.into_iter()).unwrap();
        assert_eq!(loads.map(|load| weights.weight(load, 160)), [160, 10, 30]);
        assert!(SplitWeights::new(loads.into_iter().map(|load| Load { share: 0, ..load })).is_none());
    }
}
