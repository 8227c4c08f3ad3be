//! Delays commit notices briefly, so that they can be merged with the entries that follow them.
//!
//! openraft informs each follower immediately when the commit index advances. If there are no entries to send, it sends
//! an empty append, called a *commit notice* here. When a client writes sequentially, every other message is a notice,
//! even though the next entries follow at once, and carry the same commit index.
//!
//! A notice is therefore held back until the next entries arrive, but only if entries quickly followed each of the
//! recent notices. In a quiet cluster, notices are sent immediately. This avoids extra latency for watchers on followers,
//! and for clients that write to one node and then read from another.

use std::time::Duration;

use futures_util::{
    Stream, StreamExt as _,
    stream::{self, Fuse},
};
use openraft::raft::AppendEntriesRequest;
use tokio::time::Instant;

use super::types::TypeConfig;

/// The maximum delay for an append that only carries the commit index. It must cover the way to a client and back, and
/// from a follower to the leader. Timer granularity may add 1 ms.
const EMPTY_APPEND_DELAY_MAX: Duration = Duration::from_millis(3);
/// The threshold for delaying empty appends. A delay only pays off if new entries follow the empty append within
/// `EMPTY_APPEND_DELAY_MAX`, so the leader starts delaying only after that has happened this many times in a row. A
/// client that reads each of its writes from a follower waits for one delay in each streak.
const EMPTY_APPEND_STREAK_MIN: u32 = 32;

type Append = AppendEntriesRequest<TypeConfig>;

/// The stream of appends to one follower in one term. Drops an empty append if the next append can carry its commit
/// index instead.
struct EmptyAppendFilter<S> {
    input: Fuse<S>,
    /// The arrival time of the first empty append since the last append with entries.
    first_notice_at: Option<Instant>,
    pending_notice: Option<Append>,
    /// The number of consecutive empty appends that were followed by new entries within `EMPTY_APPEND_DELAY_MAX`.
    streak: u32,
}

/// Filters out commit notices (empty appends) whose commit index can be piggybacked on the next append.
pub(super) fn skip_redundant_empty_appends<S>(input: S) -> impl Stream<Item = Append> + Send + Unpin + 'static
where
    S: Stream<Item = Append> + Send + Unpin + 'static,
{
    let appends = EmptyAppendFilter {
        input: input.fuse(),
        first_notice_at: None,
        pending_notice: None,
        streak: 0,
    };
    let next = async |mut appends: EmptyAppendFilter<S>| Some((appends.next().await?, appends));
    stream::unfold(appends, next).boxed()
}

impl<S: Stream<Item = Append> + Unpin> EmptyAppendFilter<S> {
    async fn next(&mut self) -> Option<Append> {
        loop {
            let input = self.input.next();
            let append = match self.first_notice_at.filter(|_| self.pending_notice.is_some()) {
                None => input.await,
                Some(notice_at) => match tokio::time::timeout_at(notice_at + EMPTY_APPEND_DELAY_MAX, input).await {
                    Ok(append) => append,
                    Err(_elapsed) => {
                        self.streak = 0;
                        return self.pending_notice.take();
                    }
                },
            };
            let Some(append) = append else {
                return self.pending_notice.take();
            };
            if !append.entries.is_empty() {
                if let Some(notice_at) = self.first_notice_at.take() {
                    let within_delay = notice_at.elapsed() <= EMPTY_APPEND_DELAY_MAX;
                    self.streak = if within_delay { self.streak.saturating_add(1) } else { 0 };
                }
                // A later append carries the same or a higher commit index, so the delayed commit index update is no
                // longer needed.
                self.pending_notice = None;
                return Some(append);
            }
            self.first_notice_at.get_or_insert_with(Instant::now);
            if self.streak < EMPTY_APPEND_STREAK_MIN {
                return Some(append);
            }
            self.pending_notice = Some(append);
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft::{EntryPayload, entry::RaftEntry as _};
    use tokio::sync::mpsc;

    use super::{
        super::types::{LogEntry, Vote, log_id},
        *,
    };

    const SHORT_GAP: Duration = Duration::from_micros(1_500);
    const LONG_GAP: Duration = Duration::from_millis(20);

    /// Returns an append with the commit index `committed`, and with the entry after `last` if `with_entry` is set.
    fn append(last: u64, with_entry: bool, committed: u64) -> Append {
        let entry = LogEntry::new(log_id(1, last + 1), EntryPayload::Blank);
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(log_id(1, last)),
            entries: with_entry.then_some(entry).into_iter().collect(),
            leader_commit: Some(log_id(1, committed)),
        }
    }

    fn entries(last: u64, committed: u64) -> Append {
        append(last, true, committed)
    }

    fn commit_notice(committed: u64) -> Append {
        append(committed, false, committed)
    }

    struct TestStream {
        input: mpsc::UnboundedSender<Append>,
        output: mpsc::UnboundedReceiver<Append>,
    }

    impl TestStream {
        /// Creates a stream and sends its first append.
        async fn start() -> Self {
            let (input, appends) = mpsc::unbounded_channel();
            let (sender, output) = mpsc::unbounded_channel();
            // Like openraft's stream, this one must not be polled again after it has ended.
            let appends = stream::unfold(appends, async |mut appends: mpsc::UnboundedReceiver<_>| {
                Some((appends.recv().await?, appends))
            });
            let mut merged = skip_redundant_empty_appends(appends.boxed());
            tokio::spawn(async move {
                while let Some(append) = merged.next().await {
                    sender.send(append).expect("the test receives all appends");
                }
            });
            let mut stream = Self { input, output };
            stream.send(commit_notice(0));
            assert_eq!(stream.drain().await, [(0, 0)], "the first append is never delayed");
            stream
        }

        /// Creates a stream and drives it until it starts delaying commit notices (appends that only carry a commit
        /// index). Returns the stream and the last commit index sent.
        async fn start_delaying_notices() -> (Self, u64) {
            let mut stream = Self::start().await;
            let last = u64::from(EMPTY_APPEND_STREAK_MIN);
            for index in 1..=last {
                stream.send(commit_notice(index));
                assert_eq!(stream.drain().await, [(0, index)], "notices aren't delayed yet");
                tokio::time::advance(SHORT_GAP).await;
                stream.send(entries(index, index));
                assert_eq!(stream.drain().await, [(1, index)]);
            }
            (stream, last)
        }

        fn send(&self, append: Append) {
            self.input.send(append).expect("the stream is open");
        }

        /// Returns the entry count and commit index of each append emitted so far. Doesn't advance the clock.
        async fn drain(&mut self) -> Vec<(usize, u64)> {
            // Let the stream's task run. The clock is paused.
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
            let mut appends = Vec::new();
            while let Ok(append) = self.output.try_recv() {
                let committed = append.leader_commit.expect("each append has a commit index").index();
                appends.push((append.entries.len(), committed));
            }
            appends
        }
    }

    #[tokio::test(start_paused = true)]
    async fn commit_index_is_sent_immediately_in_quiet_cluster() {
        let mut stream = TestStream::start().await;
        for index in 1..20 {
            stream.send(entries(index - 1, index - 1));
            assert_eq!(stream.drain().await, [(1, index - 1)]);
            stream.send(commit_notice(index));
            assert_eq!(stream.drain().await, [(0, index)]);
            tokio::time::advance(LONG_GAP).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn commit_index_is_sent_with_following_entries() {
        let (mut stream, last) = TestStream::start_delaying_notices().await;
        for index in last + 1..last + 9 {
            stream.send(commit_notice(index));
            assert_eq!(stream.drain().await, [], "the notice is delayed");
            tokio::time::advance(SHORT_GAP).await;
            stream.send(entries(index, index));
            assert_eq!(stream.drain().await, [(1, index)]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn commit_index_is_no_longer_delayed_after_timeout() {
        let (mut stream, last) = TestStream::start_delaying_notices().await;
        stream.send(commit_notice(last + 1));
        assert_eq!(stream.drain().await, []);
        tokio::time::advance(SHORT_GAP).await;
        stream.send(commit_notice(last + 2));
        assert_eq!(stream.drain().await, [], "the later notice replaces the earlier one");
        tokio::time::advance(2 * EMPTY_APPEND_DELAY_MAX - SHORT_GAP).await;
        assert_eq!(
            stream.drain().await,
            [(0, last + 2)],
            "the delay starts at the first notice"
        );

        stream.send(entries(last + 2, last + 2));
        stream.send(commit_notice(last + 3));
        assert_eq!(stream.drain().await, [(1, last + 2), (0, last + 3)]);
        tokio::time::advance(SHORT_GAP).await;
        stream.send(entries(last + 3, last + 3));
        stream.send(commit_notice(last + 4));
        assert_eq!(
            stream.drain().await,
            [(1, last + 3), (0, last + 4)],
            "a timeout resets the streak"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn delayed_commit_index_is_sent_when_stream_ends() {
        let (mut stream, last) = TestStream::start_delaying_notices().await;
        stream.send(commit_notice(last + 1));
        assert_eq!(stream.drain().await, []);
        let TestStream { input, mut output } = stream;
        drop(input);
        let notice = output.recv().await.expect("the waiting notice is sent");
        assert_eq!(notice.leader_commit, Some(log_id(1, last + 1)));
        assert!(output.recv().await.is_none());
    }
}
