//! Weights whose changes, sums and searches take logarithmic time: a Fenwick tree.

/// A weight for each index.
#[derive(Clone, Debug, Default)]
pub(super) struct Weights {
    /// With positions counted from 1, position `p` holds the sum of the `lowest_bit(p)` weights that end at `p`.
    sums: Vec<u64>,
}

fn lowest_bit(position: usize) -> usize {
    position & position.wrapping_neg()
}

impl Weights {
    pub(super) fn new(mut sums: Vec<u64>) -> Self {
        for position in 1..=sums.len() {
            let sum = sums[position - 1];
            if let Some(parent) = sums.get_mut(position + lowest_bit(position) - 1) {
                *parent += sum;
            }
        }
        Self { sums }
    }

    /// Returns the sum of the first `count` weights.
    pub(super) fn sum(&self, count: usize) -> u64 {
        let mut position = count;
        let mut sum = 0;
        while position > 0 {
            sum += self.sums[position - 1];
            position -= lowest_bit(position);
        }
        sum
    }

    pub(super) fn weight(&self, index: usize) -> u64 {
        self.sum(index + 1) - self.sum(index)
    }

    pub(super) fn set(&mut self, index: usize, weight: u64) {
        let previous = self.weight(index);
        let mut position = index + 1;
        while let Some(sum) = self.sums.get_mut(position - 1) {
            *sum = *sum - previous + weight;
            position += lowest_bit(position);
        }
    }

    /// Returns the index whose weight covers `point` if all weights are laid end to end. `point` must be less than
    /// their sum.
    pub(super) fn find(&self, mut point: u64) -> usize {
        let mut count = 0;
        let mut step = self.sums.len().next_power_of_two();
        while step > 0 {
            if let Some(&sum) = self.sums.get(count + step - 1).filter(|sum| **sum <= point) {
                point -= sum;
                count += step;
            }
            step /= 2;
        }
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_index_covers_as_many_points_as_its_weight() {
        for length in 1..20 {
            let mut plain: Vec<u64> = (0..length).map(|index| index * 7 % 4).collect();
            let mut weights = Weights::new(plain.clone());
            for changed in 0..plain.len() {
                let points = 0..weights.sum(plain.len());
                let found: Vec<usize> = points.map(|point| weights.find(point)).collect();
                let expected = (0..plain.len()).flat_map(|index| (0..plain[index]).map(move |_| index));
                assert_eq!(found, expected.collect::<Vec<_>>(), "{plain:?}");
                plain[changed] = (plain[changed] + 2) % 3;
                weights.set(changed, plain[changed]);
            }
        }
    }
}
