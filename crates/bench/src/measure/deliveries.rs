//! Checks that a watcher receives every change, and none of them twice.
//!
//! Each writer has `ring_size` records and changes them in turn: its write N changes record N mod `ring_size`. A
//! watcher that keeps up receives the numbers of each writer without a gap. A slow watcher may receive several
//! revisions in one step, with only the latest change of each record. A change that is missing after a step is
//!
//! - *coalesced*, if its record was written again before the end of the step;
//! - *lost*, if it was the last write to its record.
//!
//! A snapshot after a reset must contain the last write to each record. A change that the watcher has passed already is
//! a *duplicate* (`duplicated`).

/// The text in a record that identifies the write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The number of the writer, from 0.
    pub writer: usize,
    /// The number of the write among those of this writer, from 0.
    pub number: u64,
    /// The time of the first attempt, in microseconds since the start of the run.
    pub sent_us: u64,
}

impl Mark {
    /// Returns the text for the record.
    pub fn text(self) -> String {
        format!("{}-{}-{}", self.writer, self.number, self.sent_us)
    }

    /// Parses the text of a record. Returns `None` if no writer of a benchmark wrote it.
    pub fn read(text: &[u8]) -> Option<Self> {
        // This runs for each delivered change, so it parses the bytes by hand.
        let mut parts = [None; 3];
        let mut index = 0;
        for &byte in text {
            match byte {
                b'-' => index += 1,
                b'0'..=b'9' => {
                    let part: &mut Option<u64> = parts.get_mut(index)?;
                    let tens = part.unwrap_or(0).checked_mul(10)?;
                    *part = Some(tens.checked_add(u64::from(byte - b'0'))?);
                }
                _ => return None,
            }
        }
        let [writer, number, sent_us] = parts;
        let mark = Self {
            writer: usize::try_from(writer?).ok()?,
            number: number?,
            sent_us: sent_us?,
        };
        (index == 2).then_some(mark)
    }
}

/// The numbers of faulty and of coalesced deliveries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Faults {
    /// Changes that the watcher should have received, but never did.
    pub lost: u64,
    /// Changes that the watcher received twice, or after later ones.
    pub duplicated: u64,
    /// Changes that were omitted correctly, because the same step contains a later change of the record.
    pub coalesced: u64,
    /// Snapshots after the first one, which the watcher received because it was too slow.
    pub resets: u64,
}

impl Faults {
    /// Adds the counts of another watcher.
    pub fn add(&mut self, other: Self) {
        self.lost += other.lost;
        self.duplicated += other.duplicated;
        self.coalesced += other.coalesced;
        self.resets += other.resets;
    }
}

/// A range of write numbers that is missing from a step.
#[derive(Clone, Copy, Debug)]
struct Gap {
    writer: usize,
    from: u64,
    to: u64,
}

/// The changes that one watcher has received.
#[derive(Clone, Debug)]
pub struct Deliveries {
    /// The number of records of each writer.
    ring_size: u64,
    /// The next expected write number of each writer.
    next: Vec<u64>,
    /// The missing write numbers of the current step.
    gaps: Vec<Gap>,
    /// The write numbers of each writer in the current snapshot.
    snapshot: Option<Vec<Vec<u64>>>,
    /// The deliveries so far that were wrong or coalesced.
    pub faults: Faults,
}

impl Deliveries {
    /// Creates the state of a watcher that has received nothing. Each of the writers has `ring_size` records.
    pub fn new(writers: usize, ring_size: u64) -> Self {
        Self {
            ring_size,
            next: vec![0; writers],
            gaps: Vec::new(),
            snapshot: None,
            faults: Faults::default(),
        }
    }

    /// Starts a snapshot with its first message. Further messages of the same snapshot change nothing.
    pub fn snapshot(&mut self) {
        if self.snapshot.is_none() {
            self.snapshot = Some(vec![Vec::new(); self.next.len()]);
        }
    }

    /// Records a change, and returns whether it is new to the watcher.
    pub fn put(&mut self, mark: Mark) -> bool {
        let Some(next) = self.next.get_mut(mark.writer) else {
            self.faults.duplicated += 1;
            return false;
        };
        if let Some(snapshot) = &mut self.snapshot {
            snapshot[mark.writer].push(mark.number);
            return mark.number >= *next;
        }
        if mark.number < *next {
            self.faults.duplicated += 1;
            return false;
        }
        if mark.number > *next {
            self.gaps.push(Gap {
                writer: mark.writer,
                from: *next,
                to: mark.number,
            });
        }
        *next = mark.number + 1;
        true
    }

    /// Completes a step, and counts its missing changes as either coalesced or lost.
    pub fn end_step(&mut self) {
        for gap in self.gaps.drain(..) {
            // These were the last writes to their records, so no later change replaces them.
            let last_writes = self.next[gap.writer].saturating_sub(self.ring_size);
            let lost = gap.to - last_writes.clamp(gap.from, gap.to);
            self.faults.lost += lost;
            self.faults.coalesced += gap.to - gap.from - lost;
        }
        if let Some(snapshot) = self.snapshot.take() {
            self.faults.resets += 1;
            for (writer, numbers) in snapshot.into_iter().enumerate() {
                self.check_snapshot(writer, numbers);
            }
        }
    }

    /// Compares the write numbers of one writer in a snapshot with the expected ones.
    fn check_snapshot(&mut self, writer: usize, mut numbers: Vec<u64>) {
        let count = numbers.len() as u64;
        numbers.sort_unstable();
        numbers.dedup();
        self.faults.duplicated += count - numbers.len() as u64;
        let next = self.next[writer];
        let end = numbers.last().map_or(0, |last| last + 1);
        if end < next {
            // The snapshot is older than what the watcher has received.
            self.faults.duplicated += next - end;
            return;
        }
        let last_writes = end.saturating_sub(self.ring_size);
        let last_writes_present = numbers.iter().filter(|&&number| number >= last_writes).count() as u64;
        self.faults.lost += end - last_writes - last_writes_present;
        // The snapshot contains writes that later ones have replaced.
        self.faults.duplicated += numbers.len() as u64 - last_writes_present;
        let new_changes = numbers.iter().filter(|&&number| number >= next).count() as u64;
        self.faults.coalesced += (end - next).saturating_sub(new_changes);
        self.next[writer] = end;
    }

    /// Returns how many changes the watcher has yet to receive, given the number of writes of each writer.
    pub fn missing(&self, write_counts: &[u64]) -> u64 {
        let pairs = write_counts.iter().zip(&self.next);
        pairs.map(|(count, next)| count.saturating_sub(*next)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(deliveries: &mut Deliveries, numbers: impl IntoIterator<Item = u64>) {
        for number in numbers {
            deliveries.put(Mark {
                writer: 0,
                number,
                sent_us: 0,
            });
        }
        deliveries.end_step();
    }

    fn faults(lost: u64, duplicated: u64, coalesced: u64, resets: u64) -> Faults {
        Faults {
            lost,
            duplicated,
            coalesced,
            resets,
        }
    }

    #[test]
    fn mark_can_be_parsed() {
        let mark = Mark {
            writer: 3,
            number: 41,
            sent_us: 1_234,
        };
        assert_eq!(Mark::read(mark.text().as_bytes()), Some(mark));
        for text in [
            "",
            "1.2.3",
            "1-2",
            "1-2-3-4",
            "a-2-3",
            "1--3",
            "1-2-3-",
            "1-2-99999999999999999999",
        ] {
            assert_eq!(Mark::read(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn complete_deliveries_have_no_faults() {
        let mut deliveries = Deliveries::new(2, 10);
        for number in 0..100 {
            put(&mut deliveries, [number]);
        }
        assert_eq!(deliveries.faults, Faults::default());
        assert_eq!(deliveries.missing(&[100, 0]), 0);
        assert_eq!(deliveries.missing(&[103, 2]), 5);
    }

    #[test]
    fn lost_and_duplicated_changes_are_counted() {
        let mut deliveries = Deliveries::new(1, 10);
        put(&mut deliveries, [0, 1, 3]);
        assert_eq!(deliveries.faults, faults(1, 0, 0, 0));
        put(&mut deliveries, [3]);
        put(&mut deliveries, [2]);
        assert_eq!(deliveries.faults, faults(1, 2, 0, 0));
    }

    #[test]
    fn overwritten_changes_count_as_coalesced() {
        let mut deliveries = Deliveries::new(1, 10);
        // 0 to 14 in one step. The records of 0 to 4 were written again.
        put(&mut deliveries, 5..15);
        assert_eq!(deliveries.faults, faults(0, 0, 5, 0));
        // 15 to 39 in one step. Of the last ten, 35 is missing.
        put(&mut deliveries, (30..40).filter(|&number| number != 35));
        assert_eq!(deliveries.faults, faults(1, 0, 20, 0));
    }

    #[test]
    fn missing_changes_are_judged_after_the_step() {
        let mut deliveries = Deliveries::new(1, 4);
        deliveries.put(Mark {
            writer: 0,
            number: 2,
            sent_us: 0,
        });
        assert_eq!(deliveries.faults, Faults::default());
        put(&mut deliveries, 3..6);
        assert_eq!(deliveries.faults, faults(0, 0, 2, 0));
    }

    #[test]
    fn snapshot_must_have_last_write_per_record() {
        let mut deliveries = Deliveries::new(1, 4);
        put(&mut deliveries, 0..3);
        deliveries.snapshot();
        // The snapshot is in the order of its keys, not of the writes.
        put(&mut deliveries, [8, 9, 6, 7]);
        assert_eq!(deliveries.faults, faults(0, 0, 3, 1));
        assert_eq!(deliveries.missing(&[10]), 0);
        deliveries.snapshot();
        put(&mut deliveries, [8, 10, 11]);
        assert_eq!(deliveries.faults, faults(1, 0, 3, 2), "9 is missing");
        deliveries.snapshot();
        put(&mut deliveries, [8, 9, 10]);
        assert_eq!(deliveries.faults.duplicated, 1, "11 was delivered before");
    }

    #[test]
    fn change_of_unknown_writer_is_not_new() {
        let mut deliveries = Deliveries::new(1, 4);
        let foreign = Mark {
            writer: 1,
            number: 0,
            sent_us: 0,
        };
        assert!(!deliveries.put(foreign));
        assert_eq!(deliveries.faults.duplicated, 1);
    }
}
