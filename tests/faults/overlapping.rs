//! Tracks overlapping faults of the same kind on the same target. The most recent active fault wins.

/// The active faults, in the order in which they began.
#[derive(Clone, Debug)]
pub(crate) struct OverlappingFaults<T> {
    last_id: u64,
    active: Vec<(u64, T)>,
}

impl<T> Default for OverlappingFaults<T> {
    fn default() -> Self {
        Self {
            last_id: 0,
            active: Vec::new(),
        }
    }
}

impl<T> OverlappingFaults<T> {
    /// Begins a fault. Returns an id for [`OverlappingFaults::end`].
    pub(crate) fn begin(&mut self, fault: T) -> u64 {
        self.last_id += 1;
        self.active.push((self.last_id, fault));
        self.last_id
    }

    /// Ends the fault with this id.
    pub(crate) fn end(&mut self, id: u64) {
        self.active.retain(|(other, _)| *other != id);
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
        let mut overlap = OverlappingFaults::default();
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
