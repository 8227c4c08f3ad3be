//! Delivers each item to the readers that have subscribed to one of its topics, and wakes no others
//! (docs/design/watches.md).
//!
//! A reader may also get items of other topics, so it checks each one itself.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    future::poll_fn,
    hash::{BuildHasher as _, Hash},
    sync::{Arc, LazyLock},
    task::{Poll, Waker},
};

use foldhash::quality::RandomState;
use parking_lot::Mutex;

/// A reader with more topics gets all items. This bounds the time for which dropping it holds the lock.
const TOPICS_MAX: usize = 4_096;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::agent) struct Topic(u64);

impl Topic {
    /// The topic that every item has.
    pub(in crate::agent) const ALL: Self = Self(0);

    pub(super) fn of(name: impl Hash) -> Self {
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::default);
        Self(HASHER.hash_one(name))
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(in crate::agent) enum Received<T> {
    Item(T),
    /// The reader has fallen behind, and has lost the items between these.
    Lagged {
        first: T,
        last: T,
    },
}

type ReaderId = u64;

pub(in crate::agent) struct Feed<T>(Arc<Mutex<Inner<T>>>);

struct Inner<T> {
    backlog: usize,
    last_id: ReaderId,
    inboxes: BTreeMap<ReaderId, Inbox<T>>,
    subscriptions: BTreeSet<(Topic, ReaderId)>,
}

struct Inbox<T> {
    items: VecDeque<T>,
    /// The newest item, if the backlog has overflowed. Only the oldest is then left in `items`.
    overflow: Option<T>,
    waker: Option<Waker>,
}

impl<T> Inbox<T> {
    fn push(&mut self, item: T, backlog: usize) {
        if self.overflow.is_none() && self.items.len() < backlog {
            return self.items.push_back(item);
        }
        self.items.truncate(1);
        self.overflow = Some(item);
    }

    fn pop(&mut self) -> Option<Received<T>> {
        let first = self.items.pop_front()?;
        if self.items.is_empty() {
            self.items.shrink_to_fit();
        }
        Some(match self.overflow.take() {
            Some(last) => Received::Lagged { first, last },
            None => Received::Item(first),
        })
    }
}

impl<T: Clone> Feed<T> {
    /// Creates a feed whose readers may each fall behind by `backlog` items.
    pub(in crate::agent) fn new(backlog: usize) -> Self {
        Self(Arc::new(Mutex::new(Inner {
            backlog: backlog.max(1),
            last_id: 0,
            inboxes: BTreeMap::new(),
            subscriptions: BTreeSet::new(),
        })))
    }

    /// Returns a reader without topics.
    pub(in crate::agent) fn reader(&self) -> Reader<T> {
        let inner = &mut *self.0.lock();
        inner.last_id += 1;
        let inbox = Inbox {
            items: VecDeque::new(),
            overflow: None,
            waker: None,
        };
        inner.inboxes.insert(inner.last_id, inbox);
        Reader {
            feed: Arc::clone(&self.0),
            id: inner.last_id,
            topics: BTreeSet::new(),
        }
    }

    /// Returns false if it isn't worth finding the topics of an item.
    pub(in crate::agent) fn has_subscriptions(&self) -> bool {
        !self.0.lock().subscriptions.is_empty()
    }

    /// Without `topics`, the item goes to each reader that has any.
    pub(in crate::agent) fn publish(&self, item: &T, topics: Option<&BTreeSet<Topic>>) {
        let mut guard = self.0.lock();
        let Inner {
            backlog,
            inboxes,
            subscriptions,
            ..
        } = &mut *guard;
        let of_topic = |topic: &Topic| subscriptions.range((*topic, 0)..=(*topic, ReaderId::MAX));
        let mut ids: Vec<_> = match topics {
            Some(topics) => topics
                .iter()
                .chain([&Topic::ALL])
                .flat_map(of_topic)
                .map(|it| it.1)
                .collect(),
            None => subscriptions.iter().map(|it| it.1).collect(),
        };
        ids.sort_unstable();
        ids.dedup();
        let deliver = |id| {
            let inbox = inboxes.get_mut(id)?;
            inbox.push(item.clone(), *backlog);
            inbox.waker.take()
        };
        let wakers = Vec::from_iter(ids.iter().filter_map(deliver));
        drop(guard);
        wakers.into_iter().for_each(Waker::wake);
    }
}

pub(in crate::agent) struct Reader<T> {
    feed: Arc<Mutex<Inner<T>>>,
    id: ReaderId,
    topics: BTreeSet<Topic>,
}

impl<T> Reader<T> {
    fn has_too_many_topics(&self) -> bool {
        self.topics.len() > TOPICS_MAX
    }

    pub(in crate::agent) fn subscribe(&mut self, topic: Topic) {
        if self.has_too_many_topics() || !self.topics.insert(topic) {
            return;
        }
        let all = self.has_too_many_topics().then_some(Topic::ALL);
        self.topics.extend(all);
        self.feed.lock().subscriptions.insert((all.unwrap_or(topic), self.id));
    }

    pub(in crate::agent) fn unsubscribe(&mut self, topic: Topic) {
        if !self.has_too_many_topics() && self.topics.remove(&topic) {
            self.feed.lock().subscriptions.remove(&(topic, self.id));
        }
    }

    pub(in crate::agent) fn set_topics(&mut self, topics: &BTreeSet<Topic>) {
        for topic in &self.topics ^ topics {
            if topics.contains(&topic) {
                self.subscribe(topic);
            } else {
                self.unsubscribe(topic);
            }
        }
    }

    pub(in crate::agent) fn try_receive(&mut self) -> Option<Received<T>> {
        self.feed.lock().inboxes.get_mut(&self.id)?.pop()
    }

    /// Cancel-safe.
    pub(in crate::agent) async fn receive(&mut self) -> Received<T> {
        tokio::task::consume_budget().await;
        poll_fn(|context| {
            let inner = &mut *self.feed.lock();
            let inbox = inner.inboxes.get_mut(&self.id).expect("only `drop` removes the inbox");
            let received = inbox.pop();
            inbox.waker = received.is_none().then(|| context.waker().clone());
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

impl<T> Drop for Reader<T> {
    fn drop(&mut self) {
        let mut inner = self.feed.lock();
        for topic in &self.topics {
            inner.subscriptions.remove(&(*topic, self.id));
        }
        let inbox = inner.inboxes.remove(&self.id);
        // Freeing old states can be slow, so unlock first.
        drop((inner, inbox));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topics(names: impl IntoIterator<Item = usize>) -> BTreeSet<Topic> {
        names.into_iter().map(Topic::of).collect()
    }

    fn reader(feed: &Feed<u8>, names: impl IntoIterator<Item = usize>) -> Reader<u8> {
        let mut reader = feed.reader();
        reader.set_topics(&topics(names));
        reader
    }

    #[test]
    fn item_reaches_the_readers_of_its_topics_once() {
        let feed = Feed::new(8);
        let mut readers = [0..2, 1..2, 2..3, 0..0].map(|names| reader(&feed, names));
        let mut counts = || {
            readers
                .each_mut()
                .map(|it| std::iter::from_fn(|| it.try_receive()).count())
        };
        feed.publish(&0, Some(&topics([0, 1])));
        assert_eq!(counts(), [1, 1, 0, 0]);
        feed.publish(&0, None);
        assert_eq!(counts(), [1, 1, 1, 0]);
        drop(readers);
        assert!(!feed.has_subscriptions() && feed.0.lock().inboxes.is_empty());
    }

    #[test]
    fn lagging_reader_skips_to_the_newest_item() {
        let feed = Feed::new(4);
        let mut reader = reader(&feed, [0]);
        (0..10).for_each(|item| feed.publish(&item, None));
        assert_eq!(reader.try_receive(), Some(Received::Lagged { first: 0, last: 9 }));
        feed.publish(&10, None);
        assert_eq!(reader.try_receive(), Some(Received::Item(10)));
    }

    #[test]
    fn reader_with_too_many_topics_gets_everything() {
        let feed = Feed::new(4);
        let mut reader = reader(&feed, 1..2 * TOPICS_MAX);
        reader.unsubscribe(Topic::ALL);
        feed.publish(&7, Some(&topics([0])));
        assert_eq!(reader.try_receive(), Some(Received::Item(7)));
        drop(reader);
        assert!(!feed.has_subscriptions());
    }
}
