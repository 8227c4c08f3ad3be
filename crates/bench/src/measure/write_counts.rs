//! Counts the acknowledged writes of each writer, and signals when all writers are done.

use std::sync::{
    Arc, Mutex, PoisonError,
    atomic::{AtomicU64, AtomicUsize, Ordering},
};

use tokio::sync::oneshot;

/// The final number of acknowledged writes of each writer.
#[derive(Debug)]
pub struct WriteCounts {
    counts: Vec<AtomicU64>,
    writing: AtomicUsize,
    waiting: Mutex<Vec<oneshot::Sender<()>>>,
}

impl WriteCounts {
    /// Creates the counters for this number of writers.
    pub fn by(writers: usize) -> Arc<Self> {
        Arc::new(Self {
            counts: (0..writers).map(|_| AtomicU64::new(0)).collect(),
            writing: AtomicUsize::new(writers),
            waiting: Mutex::default(),
        })
    }

    /// Returns a receiver that is signalled when all writers are done. Call this before the first writer ends.
    pub fn wait(&self) -> oneshot::Receiver<()> {
        let (tell, wait) = oneshot::channel();
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner).push(tell);
        wait
    }

    /// Records that a writer is done, with its number of acknowledged writes.
    pub fn done(&self, writer: usize, count: u64) {
        self.counts[writer].store(count, Ordering::Release);
        if self.writing.fetch_sub(1, Ordering::AcqRel) == 1 {
            let waiting = std::mem::take(&mut *self.waiting.lock().unwrap_or_else(PoisonError::into_inner));
            for tell in waiting {
                // The receiver may have been dropped because its stream has ended.
                let _listens = tell.send(());
            }
        }
    }

    /// Returns the number of acknowledged writes of each writer. Writers that aren't done count as 0.
    pub fn counts(&self) -> Vec<u64> {
        self.counts.iter().map(|count| count.load(Ordering::Acquire)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn last_writer_signals_waiting_tasks() {
        let written = WriteCounts::by(2);
        let mut wait = written.wait();
        written.done(1, 7);
        assert!(wait.try_recv().is_err());
        written.done(0, 5);
        wait.await.expect("all writers are done");
        assert_eq!(written.counts(), [5, 7]);
    }
}
