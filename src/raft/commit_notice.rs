//! Delays commit notices briefly, so that they can be merged with the records that follow them.
//!
//! openraft informs each follower immediately when the commit index advances. If there are no records to send, it sends
//! an append without records, which is called a commit notice here. When a client makes one write after the other,
//! every second message is a notice, although the next records follow within a millisecond and carry the same commit
//! index.
//!
//! A notice therefore waits for the next records, but only if records closely followed the last few notices. In a
//! quiet cluster, notices are sent immediately, so that a follower's watchers see no delay. Neither do clients that
//! write to one node and then read from another.

use std::time::Duration;

use futures_util::{
    Stream, StreamExt as _,
    stream::{self, Fuse},
};
use openraft::raft::AppendEntriesRequest;
use tokio::time::Instant;

use super::types::TypeConfig;

/// The maximum time that a notice waits for records. The resolution of the timer may double it.
const NOTICE_DELAY_MAX: Duration = Duration::from_millis(1);
/// Notices are delayed only after this many in a row were closely followed by records.
const FOLLOWED_NOTICES_MIN: u32 = 8;

type Append = AppendEntriesRequest<TypeConfig>;

/// The stream of appends to one follower in one term.
struct Appends<S> {
    input: Fuse<S>,
    /// Set once the first append has been sent. That append checks whether the logs match, so it never waits.
    begun: bool,
    /// The time of the first notice since the last records.
    first_notice_at: Option<Instant>,
    /// The latest notice, if it is waiting.
    waiting_notice: Option<Append>,
    /// The number of consecutive notices that were followed by records within `NOTICE_DELAY_MAX`.
    followed_notices: u32,
}

/// Returns the same appends without the notices that the next append makes redundant.
pub(super) fn merge_notices<S>(input: S) -> impl Stream<Item = Append> + Send + Unpin + 'static
where
    S: Stream<Item = Append> + Send + Unpin + 'static,
{
    let appends = Appends {
        input: input.fuse(),
        begun: false,
        first_notice_at: None,
        waiting_notice: None,
        followed_notices: 0,
    };
    let next = async |mut appends: Appends<S>| Some((appends.next().await?, appends));
    stream::unfold(appends, next).boxed()
}

impl<S: Stream<Item = Append> + Unpin> Appends<S> {
    async fn next(&mut self) -> Option<Append> {
        loop {
            let input = self.input.next();
            let append = match self.first_notice_at.filter(|_| self.waiting_notice.is_some()) {
                None => input.await,
                Some(noticed) => match tokio::time::timeout_at(noticed + NOTICE_DELAY_MAX, input).await {
                    Ok(append) => append,
                    Err(_elapsed) => {
                        self.followed_notices = 0;
                        return self.waiting_notice.take();
                    }
                },
            };
            let Some(append) = append else {
                return self.waiting_notice.take();
            };
            let first = !std::mem::replace(&mut self.begun, true);
            if first || !append.entries.is_empty() {
                if let Some(noticed) = self.first_notice_at.take() {
                    let soon = noticed.elapsed() <= NOTICE_DELAY_MAX;
                    self.followed_notices = if soon {
                        self.followed_notices.saturating_add(1)
                    } else {
                        0
                    };
                }
                // A later append has the same or a higher commit index, so it replaces the waiting notice.
                self.waiting_notice = None;
                return Some(append);
            }
            self.first_notice_at.get_or_insert_with(Instant::now);
            if self.followed_notices < FOLLOWED_NOTICES_MIN {
                return Some(append);
            }
            self.waiting_notice = Some(append);
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft::{EntryPayload, entry::RaftEntry as _};
    use tokio::sync::mpsc;

    use super::{
        super::types::{Record, Vote, log_id},
        *,
    };

    const SOON: Duration = Duration::from_micros(400);
    const LATE: Duration = Duration::from_millis(20);

    /// Returns an append with the commit index `committed`, and with the record after `last` if `with_record` is set.
    fn append(last: u64, with_record: bool, committed: u64) -> Append {
        let record = Record::new(log_id(1, last + 1), EntryPayload::Blank);
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(log_id(1, last)),
            entries: with_record.then_some(record).into_iter().collect(),
            leader_commit: Some(log_id(1, committed)),
        }
    }

    fn records(last: u64, committed: u64) -> Append {
        append(last, true, committed)
    }

    fn notice(committed: u64) -> Append {
        append(committed, false, committed)
    }

    struct TestStream {
        input: mpsc::UnboundedSender<Append>,
        output: mpsc::UnboundedReceiver<Append>,
    }

    impl TestStream {
        /// Creates a stream and sends its first append.
        async fn begun() -> Self {
            let (input, appends) = mpsc::unbounded_channel();
            let (sender, output) = mpsc::unbounded_channel();
            // Like openraft's stream, this one must not be polled again after it has ended.
            let appends = stream::unfold(appends, async |mut appends: mpsc::UnboundedReceiver<_>| {
                Some((appends.recv().await?, appends))
            });
            let mut merged = merge_notices(appends.boxed());
            tokio::spawn(async move {
                while let Some(append) = merged.next().await {
                    sender.send(append).expect("the test receives all appends");
                }
            });
            let mut stream = Self { input, output };
            stream.put(notice(0));
            assert_eq!(stream.sent().await, [(0, 0)], "the first append never waits");
            stream
        }

        /// Creates a stream that has started to delay notices. Returns the stream and the index of its last
        /// record. The follower knows that this record is committed.
        async fn delaying_notices() -> (Self, u64) {
            let mut stream = Self::begun().await;
            let last = u64::from(FOLLOWED_NOTICES_MIN);
            for index in 1..=last {
                stream.put(notice(index));
                assert_eq!(stream.sent().await, [(0, index)], "records must follow more notices");
                tokio::time::advance(SOON).await;
                stream.put(records(index, index));
                assert_eq!(stream.sent().await, [(1, index)]);
            }
            (stream, last)
        }

        fn put(&self, append: Append) {
            self.input.send(append).expect("the stream is open");
        }

        /// Returns the appends that were sent without time passing, each as its number of records and its commit index.
        async fn sent(&mut self) -> Vec<(usize, u64)> {
            // Let the stream's task run. The clock is paused.
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
            let mut sent = Vec::new();
            while let Ok(append) = self.output.try_recv() {
                let committed = append.leader_commit.expect("each append has a commit index").index();
                sent.push((append.entries.len(), committed));
            }
            sent
        }
    }

    #[tokio::test(start_paused = true)]
    async fn notice_is_sent_immediately_in_quiet_cluster() {
        let mut stream = TestStream::begun().await;
        for index in 1..20 {
            stream.put(records(index - 1, index - 1));
            assert_eq!(stream.sent().await, [(1, index - 1)]);
            stream.put(notice(index));
            assert_eq!(stream.sent().await, [(0, index)]);
            tokio::time::advance(LATE).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn notice_is_merged_with_following_records() {
        let (mut stream, last) = TestStream::delaying_notices().await;
        for index in last + 1..last + 9 {
            stream.put(notice(index));
            assert_eq!(stream.sent().await, [], "the notice waits");
            tokio::time::advance(SOON).await;
            stream.put(records(index, index));
            assert_eq!(stream.sent().await, [(1, index)]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn notices_stop_waiting_after_a_timeout() {
        let (mut stream, last) = TestStream::delaying_notices().await;
        stream.put(notice(last + 1));
        assert_eq!(stream.sent().await, []);
        tokio::time::advance(SOON).await;
        stream.put(notice(last + 2));
        assert_eq!(stream.sent().await, [], "the later notice replaces the earlier one");
        tokio::time::advance(2 * NOTICE_DELAY_MAX - SOON).await;
        assert_eq!(stream.sent().await, [(0, last + 2)], "counted from the earlier notice");

        stream.put(records(last + 2, last + 2));
        stream.put(notice(last + 3));
        assert_eq!(stream.sent().await, [(1, last + 2), (0, last + 3)]);
        tokio::time::advance(SOON).await;
        stream.put(records(last + 3, last + 3));
        stream.put(notice(last + 4));
        assert_eq!(
            stream.sent().await,
            [(1, last + 3), (0, last + 4)],
            "records must follow several notices again"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_notice_is_sent_when_stream_ends() {
        let (mut stream, last) = TestStream::delaying_notices().await;
        stream.put(notice(last + 1));
        assert_eq!(stream.sent().await, []);
        let TestStream { input, mut output } = stream;
        drop(input);
        let notice = output.recv().await.expect("the waiting notice is sent");
        assert_eq!(notice.leader_commit, Some(log_id(1, last + 1)));
        assert!(output.recv().await.is_none());
    }
}
