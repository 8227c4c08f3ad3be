//! Relays a connection's bytes, optionally delaying or dropping them.
//!
//! In each direction, a reader queues chunks with their delivery times, and a writer delivers them. Both react to
//! changes in the link's settings ([`Flow`]). The queue is bounded, so a blocked link applies backpressure to the
//! sender, like a full TCP window.
//!
//! Used by both the TCP proxies and the simulated network.

use std::{io, time::Duration};

use bytes::{Bytes, BytesMut};
use rand::Rng as _;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    sync::{mpsc, watch},
    time::Instant,
};

const CHUNK_BYTES: usize = 16 << 10;
/// The maximum number of chunks in flight. This allows about 10 MB/s at a delay of 100 ms.
const MAX_QUEUED_CHUNKS: usize = 64;
/// The pause between chunks when a blocked link is released with [`Flow::paced_release`] set.
const PACED_RELEASE_INTERVAL: Duration = Duration::from_millis(2);

/// The delivery mode of a link, ordered from least to most disruptive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Mode {
    /// Bytes are delivered.
    #[default]
    Open,
    /// Bytes are buffered until the link heals, and connections stay open, as with an unplugged cable.
    Held,
    /// Bytes are dropped. Connections that lost data are reset when the link heals, as if a firewall had lost its
    /// state.
    Dropped,
    /// Connections are reset, and new ones are refused.
    Cut,
}

/// The traffic settings of a link, or of one direction of a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Flow {
    /// The delivery mode.
    pub(crate) mode: Mode,
    /// The delay of each chunk.
    pub(crate) delay: Duration,
    /// The maximum random delay added to `delay`.
    pub(crate) jitter: Duration,
    /// The bandwidth limit, if any.
    pub(crate) bytes_per_s: Option<u64>,
    /// True if `mode` keeps toggling. A flapping link is treated as connected, because some bytes may get through.
    pub(crate) flapping: bool,
    /// If true, bytes buffered in [`Mode::Held`] are released one chunk at a time. Otherwise a request and its later
    /// cancellation would arrive together, and the request would never take effect.
    pub(crate) paced_release: bool,
    /// Incrementing this counter resets all open connections.
    pub(crate) resets: u64,
}

impl Flow {
    /// Returns a flow that buffers all data and later releases it one chunk at a time.
    pub(crate) fn held_with_paced_release() -> Self {
        Self {
            mode: Mode::Held,
            paced_release: true,
            ..Self::default()
        }
    }

    /// Copies all settings from `other`, except for the `resets` counter.
    pub(crate) fn copy_settings(&mut self, other: &Self) {
        *self = Self {
            resets: self.resets,
            ..other.clone()
        };
    }

    /// Combines two flows, taking the more disruptive value of each setting.
    pub(crate) fn combine(self, other: &Self) -> Self {
        Self {
            mode: self.mode.max(other.mode),
            delay: self.delay.max(other.delay),
            jitter: self.jitter.max(other.jitter),
            bytes_per_s: self.bytes_per_s.into_iter().chain(other.bytes_per_s).min(),
            flapping: self.flapping || other.flapping,
            paced_release: self.paced_release || other.paced_release,
            resets: self.resets,
        }
    }

    /// Removes all restrictions. Connections stay open unless some of their bytes were dropped.
    pub(crate) fn heal(&mut self) {
        self.copy_settings(&Self::default());
    }
}

/// The reason why relaying a connection stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CopyOutcome {
    /// The sender closed its side, and the EOF was forwarded to the receiver.
    Closed,
    /// Writing to the receiver failed. Bytes that the receiver sent earlier may still be in flight in the other
    /// direction.
    ReceiverGone,
    /// The whole connection must be reset.
    Reset,
}

/// One direction of a connection: the source, the destination and the traffic settings.
pub(crate) type Direction<'a, R, W> = (&'a mut R, &'a mut W, watch::Receiver<Flow>);

/// Copies bytes in both directions until both are closed or one is reset.
pub(crate) async fn copy_bidirectional<R1, W1, R2, W2>(
    forward: Direction<'_, R1, W1>,
    back: Direction<'_, R2, W2>,
) -> CopyOutcome
where
    R1: AsyncRead + Unpin,
    W1: AsyncWrite + Unpin,
    R2: AsyncRead + Unpin,
    W2: AsyncWrite + Unpin,
{
    let mut forward = Box::pin(copy_one_way(forward.0, forward.1, forward.2));
    let mut back = Box::pin(copy_one_way(back.0, back.1, back.2));
    let (mut forward_open, mut back_open) = (true, true);
    let mut outcome = CopyOutcome::Closed;
    while forward_open || back_open {
        let ending = tokio::select! {
            ending = &mut forward, if forward_open => { forward_open = false; ending }
            ending = &mut back, if back_open => { back_open = false; ending }
        };
        match ending {
            CopyOutcome::Closed => {}
            CopyOutcome::ReceiverGone => outcome = CopyOutcome::Reset,
            CopyOutcome::Reset => return ending,
        }
    }
    outcome
}

/// Copies bytes in one direction until the sender closes, an error occurs, or the link is cut or reset.
async fn copy_one_way(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    flow: watch::Receiver<Flow>,
) -> CopyOutcome {
    let (chunks, due) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let resets = flow.borrow().resets;
    tokio::select! {
        () = wait_for_cut_or_reset(flow.clone(), resets) => CopyOutcome::Reset,
        // `read_chunks` must not end the copy, because chunks may still be queued when it finishes. It also can't
        // detect that the receiver has disconnected, so `write_chunks` determines the outcome.
        ending = write_chunks(to, due, flow.clone()) => ending,
        ending = async { read_chunks(from, chunks, flow.clone()).await; std::future::pending().await } => ending,
    }
}

async fn wait_for_cut_or_reset(mut flow: watch::Receiver<Flow>, resets: u64) {
    let changed = flow.wait_for(|flow| flow.mode == Mode::Cut || flow.resets != resets);
    if changed.await.is_err() {
        // The sender of the `Flow` updates is gone, so this connection can no longer be cut or reset.
        std::future::pending::<()>().await;
    }
}

/// Queues chunks until EOF or a read error. Dropping `chunks` signals the end of the stream to the writer.
async fn read_chunks(
    from: &mut (impl AsyncRead + Unpin),
    chunks: mpsc::Sender<(Instant, Bytes)>,
    flow: watch::Receiver<Flow>,
) {
    let mut buffer = BytesMut::with_capacity(CHUNK_BYTES);
    let mut last = Instant::now();
    loop {
        buffer.reserve(CHUNK_BYTES);
        match from.read_buf(&mut buffer).await {
            Ok(0) | Err(_) => return,
            Ok(_) => {}
        }
        // Keep delivery times monotonic, because TCP doesn't reorder bytes.
        last = last.max(Instant::now() + delay_with_jitter(&flow.borrow()));
        if chunks.send((last, buffer.split().freeze())).await.is_err() {
            return;
        }
    }
}

fn delay_with_jitter(flow: &Flow) -> Duration {
    if flow.jitter.is_zero() {
        return flow.delay;
    }
    flow.delay + flow.jitter.mul_f64(rand::rng().random::<f64>())
}

async fn write_chunks(
    to: &mut (impl AsyncWrite + Unpin),
    mut due: mpsc::Receiver<(Instant, Bytes)>,
    mut flow: watch::Receiver<Flow>,
) -> CopyOutcome {
    let mut dropped_data = false;
    // The time at which the link was last unblocked with `paced_release` set. Chunks that were due before that time are
    // sent one by one, with a pause between them.
    let mut released_at = None;
    loop {
        let next = tokio::select! {
            next = due.recv() => next,
            // A stream can't continue after it lost bytes.
            () = wait_until_open(flow.clone()), if dropped_data => return CopyOutcome::Reset,
        };
        if let Some((at, _)) = &next {
            tokio::time::sleep_until(*at).await;
        }
        let paced_release = {
            let flow = flow.borrow();
            flow.paced_release && flow.mode == Mode::Held
        };
        if flow.wait_for(|flow| flow.mode != Mode::Held).await.is_err() {
            return CopyOutcome::Reset;
        }
        if paced_release {
            released_at = Some(Instant::now());
        }
        if dropped_data || flow.borrow().mode == Mode::Dropped {
            dropped_data = true;
            if next.is_none() {
                wait_until_open(flow.clone()).await;
                return CopyOutcome::Reset;
            }
            continue;
        }
        let Some((at, bytes)) = next else {
            return match to.shutdown().await {
                Ok(()) => CopyOutcome::Closed,
                Err(_) => CopyOutcome::ReceiverGone,
            };
        };
        if write_throttled(to, &bytes, &flow).await.is_err() {
            return CopyOutcome::ReceiverGone;
        }
        if released_at.is_some_and(|released_at| at <= released_at) {
            tokio::time::sleep(PACED_RELEASE_INTERVAL).await;
        }
    }
}

async fn wait_until_open(mut flow: watch::Receiver<Flow>) {
    // An error means that the sender of the `Flow` updates is gone, so there is nothing to wait for.
    let _open = flow.wait_for(|flow| flow.mode == Mode::Open).await;
}

async fn write_throttled(
    to: &mut (impl AsyncWrite + Unpin),
    bytes: &Bytes,
    flow: &watch::Receiver<Flow>,
) -> io::Result<()> {
    let rate = flow.borrow().bytes_per_s;
    let Some(rate) = rate else {
        return to.write_all(bytes).await;
    };
    // Split the data into 20 writes per second to approximate a steady rate.
    let piece = usize::try_from((rate / 20).max(1)).unwrap_or(CHUNK_BYTES);
    for part in bytes.chunks(piece) {
        to.write_all(part).await?;
        tokio::time::sleep(Duration::from_secs(1).mul_f64(part.len() as f64 / rate as f64)).await;
    }
    Ok(())
}
