//! Verifies that a watcher receives every change exactly once.
//!
//! Each writer updates its records round-robin: write N goes to record N mod `records_per_writer`. A watcher that keeps
//! up sees each writer's sequence numbers without gaps. A slow watcher may receive several revisions in one atomic
//! update (a *step*), with only the latest change to each record. A change that is missing after a step is
//!
//! - *coalesced*, if its record was written again before the end of the step;
//! - *lost*, if it was the last write to its record.
//!
//! A snapshot after a reset must contain the last write to each record. A change that arrives twice or out of order is
//! reported as *duplicated*.

/// Identifies a write, so that watchers can detect gaps and measure latency. Writers store the tag in the instance's
/// `version` field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteTag {
    /// The index of the writer.
    pub writer: usize,
    /// The per-writer sequence number, starting at 0.
    pub seq: u64,
    /// The time of the first attempt, in microseconds since the start of the run.
    pub sent_us: u64,
}

impl WriteTag {
    /// Encodes the tag as `{writer}-{seq}-{sent_us}`.
    pub fn encode(self) -> String {
        format!("{}-{}-{}", self.writer, self.seq, self.sent_us)
    }

    /// Parses the output of [`Self::encode`]. Returns `None` if the text is malformed.
    pub fn parse(text: &[u8]) -> Option<Self> {
        // Parse by hand for speed: this runs for every delivered change.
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
        let [writer, seq, sent_us] = parts;
        let tag = Self {
            writer: usize::try_from(writer?).ok()?,
            seq: seq?,
            sent_us: sent_us?,
        };
        (index == 2).then_some(tag)
    }
}

/// Counts of lost, duplicated and coalesced changes, and of watch resets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Anomalies {
    /// Changes that the watcher should have received, but never did.
    pub lost: u64,
    /// Changes that the watcher received twice, or after later ones.
    pub duplicated: u64,
    /// Changes that were legitimately skipped because a later change to the same record superseded them.
    pub coalesced: u64,
    /// The number of times the watcher fell behind and was reset with a snapshot.
    pub resets: u64,
}

impl Anomalies {
    /// Adds the counts of another watcher.
    pub fn add(&mut self, other: Self) {
        self.lost += other.lost;
        self.duplicated += other.duplicated;
        self.coalesced += other.coalesced;
        self.resets += other.resets;
    }
}

/// A half-open range of one writer's sequence numbers that the watcher has not received.
#[derive(Clone, Copy, Debug)]
struct Gap {
    writer: usize,
    from: u64,
    to: u64,
}

/// Tracks the changes that one watcher has received, and detects lost or duplicated ones.
#[derive(Clone, Debug)]
pub struct DeliveryTracker {
    records_per_writer: u64,
    /// The next expected sequence number of each writer.
    next_seq: Vec<u64>,
    /// The ranges of sequence numbers that were skipped since the last call to [`Self::classify_gaps`].
    gaps: Vec<Gap>,
    /// The sequence numbers seen in the current snapshot, per writer. `None` if no snapshot is in progress.
    snapshot: Option<Vec<Vec<u64>>>,
    /// The anomalies detected so far.
    pub anomalies: Anomalies,
}

impl DeliveryTracker {
    /// Creates the state for a watcher that has not received any changes yet.
    pub fn new(writers: usize, records_per_writer: u64) -> Self {
        Self {
            records_per_writer,
            next_seq: vec![0; writers],
            gaps: Vec::new(),
            snapshot: None,
            anomalies: Anomalies::default(),
        }
    }

    /// Starts tracking a snapshot. Does nothing if a snapshot is already in progress.
    pub fn start_snapshot(&mut self) {
        if self.snapshot.is_none() {
            self.snapshot = Some(vec![Vec::new(); self.next_seq.len()]);
        }
    }

    /// Records a change, and returns true if it is new to the watcher.
    pub fn record(&mut self, tag: WriteTag) -> bool {
        let Some(next_seq) = self.next_seq.get_mut(tag.writer) else {
            self.anomalies.duplicated += 1;
            return false;
        };
        if let Some(snapshot) = &mut self.snapshot {
            snapshot[tag.writer].push(tag.seq);
            return tag.seq >= *next_seq;
        }
        if tag.seq < *next_seq {
            self.anomalies.duplicated += 1;
            return false;
        }
        if tag.seq > *next_seq {
            self.gaps.push(Gap {
                writer: tag.writer,
                from: *next_seq,
                to: tag.seq,
            });
        }
        *next_seq = tag.seq + 1;
        true
    }

    /// Classifies skipped changes as coalesced or lost. Call this after a message whose `more` flag is false.
    pub fn classify_gaps(&mut self) {
        for gap in self.gaps.drain(..) {
            // None of the writer's last `records_per_writer` writes has been overwritten, so they can't have been
            // coalesced. If one of those writes is missing, it was lost.
            let oldest_live_seq = self.next_seq[gap.writer].saturating_sub(self.records_per_writer);
            let lost = gap.to - oldest_live_seq.clamp(gap.from, gap.to);
            self.anomalies.lost += lost;
            self.anomalies.coalesced += gap.to - gap.from - lost;
        }
        if let Some(snapshot) = self.snapshot.take() {
            self.anomalies.resets += 1;
            for (writer, seqs) in snapshot.into_iter().enumerate() {
                self.check_snapshot(writer, seqs);
            }
        }
    }

    /// Verifies that a snapshot contains exactly the latest write to each of `writer`'s records.
    fn check_snapshot(&mut self, writer: usize, mut seqs: Vec<u64>) {
        let count = seqs.len() as u64;
        seqs.sort_unstable();
        seqs.dedup();
        self.anomalies.duplicated += count - seqs.len() as u64;
        let next_seq = self.next_seq[writer];
        let end = seqs.last().map_or(0, |last| last + 1);
        if end < next_seq {
            // The snapshot is older than the changes that the watcher has already received.
            self.anomalies.duplicated += next_seq - end;
            return;
        }
        let oldest_live_seq = end.saturating_sub(self.records_per_writer);
        let live_count = seqs.iter().filter(|&&seq| seq >= oldest_live_seq).count() as u64;
        self.anomalies.lost += end - oldest_live_seq - live_count;
        // Writes before `oldest_live_seq` have been overwritten by newer ones. If the snapshot still contains any of
        // them, count them as duplicates.
        self.anomalies.duplicated += seqs.len() as u64 - live_count;
        let new_changes = seqs.iter().filter(|&&seq| seq >= next_seq).count() as u64;
        self.anomalies.coalesced += (end - next_seq).saturating_sub(new_changes);
        self.next_seq[writer] = end;
    }

    /// Returns how many changes the watcher has yet to receive, given each writer's total write count.
    pub fn missing_count(&self, write_counts: &[u64]) -> u64 {
        let pairs = write_counts.iter().zip(&self.next_seq);
        pairs.map(|(count, next_seq)| count.saturating_sub(*next_seq)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deliver(tracker: &mut DeliveryTracker, seqs: impl IntoIterator<Item = u64>) {
        for seq in seqs {
            tracker.record(WriteTag {
                writer: 0,
                seq,
                sent_us: 0,
            });
        }
        tracker.classify_gaps();
    }

    fn anomalies(lost: u64, duplicated: u64, coalesced: u64, resets: u64) -> Anomalies {
        Anomalies {
            lost,
            duplicated,
            coalesced,
            resets,
        }
    }

    #[test]
    fn write_tag_round_trips() {
        let tag = WriteTag {
            writer: 3,
            seq: 41,
            sent_us: 1_234,
        };
        assert_eq!(WriteTag::parse(tag.encode().as_bytes()), Some(tag));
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
            assert_eq!(WriteTag::parse(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn complete_delivery_has_no_anomalies() {
        let mut tracker = DeliveryTracker::new(2, 10);
        for seq in 0..100 {
            deliver(&mut tracker, [seq]);
        }
        assert_eq!(tracker.anomalies, Anomalies::default());
        assert_eq!(tracker.missing_count(&[100, 0]), 0);
        assert_eq!(tracker.missing_count(&[103, 2]), 5);
    }

    #[test]
    fn lost_and_duplicated_changes_are_counted() {
        let mut tracker = DeliveryTracker::new(1, 10);
        deliver(&mut tracker, [0, 1, 3]);
        assert_eq!(tracker.anomalies, anomalies(1, 0, 0, 0));
        deliver(&mut tracker, [3]);
        deliver(&mut tracker, [2]);
        assert_eq!(tracker.anomalies, anomalies(1, 2, 0, 0));
    }

    #[test]
    fn overwritten_changes_count_as_coalesced() {
        let mut tracker = DeliveryTracker::new(1, 10);
        // Of writes 0 to 14, the watcher skips 0 to 4, which have been overwritten.
        deliver(&mut tracker, 5..15);
        assert_eq!(tracker.anomalies, anomalies(0, 0, 5, 0));
        // Of writes 15 to 39, the watcher skips 15 to 29, which have been overwritten. It also misses write 35, which
        // hasn't been overwritten and so counts as lost.
        deliver(&mut tracker, (30..40).filter(|&seq| seq != 35));
        assert_eq!(tracker.anomalies, anomalies(1, 0, 20, 0));
    }

    #[test]
    fn gaps_are_classified_when_step_finishes() {
        let mut tracker = DeliveryTracker::new(1, 4);
        tracker.record(WriteTag {
            writer: 0,
            seq: 2,
            sent_us: 0,
        });
        assert_eq!(tracker.anomalies, Anomalies::default());
        deliver(&mut tracker, 3..6);
        assert_eq!(tracker.anomalies, anomalies(0, 0, 2, 0));
    }

    #[test]
    fn snapshot_must_have_last_write_per_record() {
        let mut tracker = DeliveryTracker::new(1, 4);
        deliver(&mut tracker, 0..3);
        tracker.start_snapshot();
        // Snapshots are sorted by key, not by write order.
        deliver(&mut tracker, [8, 9, 6, 7]);
        assert_eq!(tracker.anomalies, anomalies(0, 0, 3, 1));
        assert_eq!(tracker.missing_count(&[10]), 0);
        tracker.start_snapshot();
        deliver(&mut tracker, [8, 10, 11]);
        assert_eq!(tracker.anomalies, anomalies(1, 0, 3, 2), "write 9 is missing");
        tracker.start_snapshot();
        deliver(&mut tracker, [8, 9, 10]);
        assert_eq!(tracker.anomalies.duplicated, 1, "write 11 was already delivered");
    }

    #[test]
    fn change_from_unknown_writer_counts_as_duplicate() {
        let mut tracker = DeliveryTracker::new(1, 4);
        let tag = WriteTag {
            writer: 1,
            seq: 0,
            sent_us: 0,
        };
        assert!(!tracker.record(tag));
        assert_eq!(tracker.anomalies.duplicated, 1);
    }
}
