//! Overlapping faults of one kind at one place: the most recent one applies, until all have ended.

/// The active faults, in the order in which they began.
#[derive(Clone, Debug)]
pub(crate) struct Overlapping<T> {
    last_number: u64,
    active: Vec<(u64, T)>,
}

impl<T> Default for Overlapping<T> {
    fn default() -> Self {
        Self {
            last_number: 0,
            active: Vec::new(),
        }
    }
}

impl<T> Overlapping<T> {
    /// Begins a fault. Returns the number with which [`Overlapping::end`] ends it.
    pub(crate) fn begin(&mut self, fault: T) -> u64 {
        self.last_number += 1;
        self.active.push((self.last_number, fault));
        self.last_number
    }

    /// Ends the fault with this number.
    pub(crate) fn end(&mut self, number: u64) {
        self.active.retain(|(other, _)| *other != number);
    }

    /// Ends all faults.
    pub(crate) fn clear(&mut self) {
        self.active.clear();
    }

    /// Returns the fault that currently applies.
    pub(crate) fn current(&self) -> Option<&T> {
        self.active.last().map(|(_, fault)| fault)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_active_fault_applies() {
        let mut overlap = Overlapping::default();
        let (one, two) = (overlap.begin("one"), overlap.begin("two"));
        assert_eq!(overlap.current(), Some(&"two"));
        overlap.end(two);
        assert_eq!(overlap.current(), Some(&"one"));
        let three = overlap.begin("three");
        overlap.end(one);
        assert_eq!(overlap.current(), Some(&"three"));
        overlap.end(three);
        assert_eq!(overlap.current(), None);
    }
}
