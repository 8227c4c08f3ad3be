//! Counts the acknowledged writes of each writer, and signals when all writers are done.

use std::sync::{
    Arc, Mutex, PoisonError,
    atomic::{AtomicU64, AtomicUsize, Ordering},
};

use tokio::sync::oneshot;

/// Each writer's final count of acknowledged writes.
#[derive(Debug)]
pub struct WriteCounts {
    counts: Vec<AtomicU64>,
    active_writers: AtomicUsize,
    waiters: Mutex<Vec<oneshot::Sender<()>>>,
}

impl WriteCounts {
    /// Creates the counters for the given number of writers.
    pub fn new(writers: usize) -> Arc<Self> {
        Arc::new(Self {
            counts: (0..writers).map(|_| AtomicU64::new(0)).collect(),
            active_writers: AtomicUsize::new(writers),
            waiters: Mutex::default(),
        })
    }

    /// Returns a receiver that is signalled when all writers are done. Call this before the first writer finishes.
    pub fn subscribe(&self) -> oneshot::Receiver<()> {
        let (tx, rx) = oneshot::channel();
        self.waiters.lock().unwrap_or_else(PoisonError::into_inner).push(tx);
        rx
    }

    /// Marks a writer as finished, and records its number of acknowledged writes.
    pub fn finish(&self, writer: usize, count: u64) {
        self.counts[writer].store(count, Ordering::Release);
        if self.active_writers.fetch_sub(1, Ordering::AcqRel) == 1 {
            let waiters = std::mem::take(&mut *self.waiters.lock().unwrap_or_else(PoisonError::into_inner));
            for tx in waiters {
                // The receiver may have been dropped because its stream has closed.
                let _ = tx.send(());
            }
        }
    }

    /// Returns each writer's count of acknowledged writes, or 0 for a writer that is still running.
    pub fn counts(&self) -> Vec<u64> {
        self.counts.iter().map(|count| count.load(Ordering::Acquire)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn last_writer_signals_waiting_tasks() {
        let write_counts = WriteCounts::new(2);
        let mut rx = write_counts.subscribe();
        write_counts.finish(1, 7);
        assert!(rx.try_recv().is_err());
        write_counts.finish(0, 5);
        rx.await.expect("all writers are done");
        assert_eq!(write_counts.counts(), [5, 7]);
    }
}
