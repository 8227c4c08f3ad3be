//! Shares the watches of blocking queries for keys (docs/design/watches.md).
//!
//! The queries with one token share a stream, so the node still checks each token. Those for one range share a watch,
//! which ends with its first change or its last query. A stream ends with its last watch.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::{FutureExt as _, future::Shared};
use parking_lot::Mutex;
use roster_client::Client;
use tokio::{
    runtime::Handle,
    sync::{mpsc, oneshot},
};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    agent::limits::budgets::KEY_WATCHES,
    key_client::change::{Broken, ChangeStream, Outcome},
    model::KeyRange,
    throttle::Throttle,
};

const WATCHES_PER_STREAM_MAX: usize = 1_000;

/// The hash of the caller's token, or `None` for the agent's own.
pub(super) type TokenHash = Option<[u8; 32]>;
/// The token, the bounds of the range, and the revision after which the watch starts.
type WatchKey = (TokenHash, [Vec<u8>; 2], i64);

#[derive(Default)]
pub(super) struct KeyWatches(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    last_id: i64,
    /// By token, and by the id of their first watch.
    streams: BTreeMap<(TokenHash, i64), Stream>,
    watches: BTreeMap<WatchKey, (Weak<Watch>, PendingOutcome)>,
}

/// Fails if the stream does.
type PendingOutcome = Shared<oneshot::Receiver<Outcome>>;

struct Stream {
    commands: mpsc::UnboundedSender<Command>,
    watch_count: usize,
    _task: AbortOnDropHandle<()>,
}

enum Command {
    Watch {
        id: i64,
        range: KeyRange,
        after: i64,
        outcome: oneshot::Sender<Outcome>,
    },
    Cancel {
        id: i64,
    },
}

/// Dropping it takes the owner's lock.
struct Watch {
    owner: Arc<KeyWatches>,
    key: WatchKey,
    id: i64,
    stream_id: i64,
    outcome: PendingOutcome,
}

impl KeyWatches {
    /// Waits until a key in `range` has changed after `revision`, or that revision turns out to be compacted. Returns
    /// `None` if the watch fails.
    pub(super) async fn wait(
        self: &Arc<Self>,
        client: &Client,
        token: TokenHash,
        range: &KeyRange,
        revision: i64,
    ) -> Option<()> {
        // A watch that starts earlier serves as well, unless it ends for a reason that precedes `revision`.
        for earliest in [0, revision] {
            let watch = self.join(client, token, range, earliest.min(revision), revision)?;
            match watch.outcome.clone().await.ok()? {
                Outcome::Changed(changed_at) if changed_at > revision => break,
                Outcome::Changed(_) | Outcome::Compacted if watch.key.2 == revision => break,
                Outcome::Changed(_) | Outcome::Compacted => {}
                Outcome::Refused(reason) => {
                    log_polling(&reason);
                    return None;
                }
            }
        }
        Some(())
    }

    /// Returns a watch that starts between `earliest` and `revision`.
    fn join(
        self: &Arc<Self>,
        client: &Client,
        token: TokenHash,
        range: &KeyRange,
        earliest: i64,
        revision: i64,
    ) -> Option<Arc<Watch>> {
        let key_at = |revision| (token, [range.start.clone(), range.end.clone()], revision);
        let inner = &mut *self.0.lock();
        let candidates = inner
            .watches
            .range(key_at(earliest)..=key_at(revision))
            .rev()
            .map(|(_, it)| it);
        if let Some(watch) = candidates
            .filter(|(_, outcome)| outcome.peek().is_none())
            .find_map(|(watch, _)| watch.upgrade())
        {
            return Some(watch);
        }
        inner.last_id += 1;
        let (id, (outcome, receiver)) = (inner.last_id, oneshot::channel());
        let (stream_id, stream) = inner.stream_with_room(client, token)?;
        stream.watch_count += 1;
        // If the stream has just failed, so does the outcome.
        drop(stream.commands.send(Command::Watch {
            id,
            range: range.clone(),
            after: revision,
            outcome,
        }));
        let watch = Arc::new(Watch {
            owner: Arc::clone(self),
            key: key_at(revision),
            id,
            stream_id,
            outcome: receiver.shared(),
        });
        inner
            .watches
            .insert(watch.key.clone(), (Arc::downgrade(&watch), watch.outcome.clone()));
        Some(watch)
    }
}

impl Inner {
    fn stream_with_room(&mut self, client: &Client, token: TokenHash) -> Option<(i64, &mut Stream)> {
        let mut streams = self.streams.range((token, 0)..=(token, i64::MAX));
        let open = streams.find(|(_, it)| it.watch_count < WATCHES_PER_STREAM_MAX && !it.commands.is_closed());
        let id = open.map_or(self.last_id, |(key, _)| key.1);
        if open.is_none() {
            let share = KEY_WATCHES.try_acquire(None, 1);
            let share = share
                .inspect_err(|_| log_polling("the queries have too many different tokens"))
                .ok()?;
            // The adapter's runtime has its own connection, so watches can't use up the streams that other calls need.
            let (client, (commands, queue)) = (client.with_runtime(Handle::current()), mpsc::unbounded_channel());
            let _task = AbortOnDropHandle::new(tokio::spawn(run_stream(client, queue).inspect(|()| drop(share))));
            self.streams.insert(
                (token, id),
                Stream {
                    commands,
                    watch_count: 0,
                    _task,
                },
            );
        }
        Some((id, self.streams.get_mut(&(token, id))?))
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let Inner { streams, watches, .. } = &mut *self.owner.0.lock();
        // A new watch may have taken the key.
        if watches
            .get(&self.key)
            .is_some_and(|(watch, _)| watch.strong_count() == 0)
        {
            watches.remove(&self.key);
        }
        let key = (self.key.0, self.stream_id);
        let Some(stream) = streams.get_mut(&key) else { return };
        stream.watch_count -= 1;
        if stream.watch_count == 0 {
            streams.remove(&key);
        } else {
            drop(stream.commands.send(Command::Cancel { id: self.id }));
        }
    }
}

async fn run_stream(client: Client, commands: mpsc::UnboundedReceiver<Command>) {
    static LOG: Throttle = Throttle::new(Duration::from_secs(60));
    if let Err(reason) = serve_watches(&client, commands).await
        && LOG.allow()
    {
        // Each restart of a node causes this, and the queries recover by themselves.
        tracing::info!(target: "roster::agent::consul", reason, "blocking queries have lost their watches of keys");
    }
}

async fn serve_watches(client: &Client, mut commands: mpsc::UnboundedReceiver<Command>) -> Result<(), Broken> {
    let mut stream = ChangeStream::open(client).await?;
    let mut waiting = BTreeMap::new();
    loop {
        tokio::select! {
            command = commands.recv() => match command {
                None => return Ok(()),
                Some(Command::Watch { id, range, after, outcome }) => {
                    stream.watch(id, &range, after);
                    waiting.insert(id, outcome);
                }
                Some(Command::Cancel { id }) => {
                    stream.cancel(id);
                    waiting.remove(&id);
                }
            },
            next = stream.next() => {
                let (id, outcome) = next?;
                if let Some(waiter) = waiting.remove(&id) {
                    drop(waiter.send(outcome));
                }
            }
        }
    }
}

fn log_polling(reason: &str) {
    static LOG: Throttle = Throttle::new(Duration::from_secs(60));
    if LOG.allow() {
        tracing::warn!(target: "roster::agent::consul", reason, "a blocking query has no watch, and reads each second");
    }
}
