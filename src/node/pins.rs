//! Pins the registry's state for paginated lists.
//!
//! A page token holds the number of a pin. Later pages are read from the pinned state, so all pages show the same
//! revision. Unused pins expire. When a limit is exceeded, the oldest pin is dropped.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{sync::Notify, time::Instant};
use tokio_util::sync::CancellationToken;

use crate::registry::State;

const PINS_MAX: usize = 64;
/// The time that a state stays pinned after its last page was read.
const PIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit on the estimated memory of old records that only pins keep alive.
const PINNED_MAX_BYTES: u64 = 256 << 20;
/// The estimated memory that a pinned state costs for each later revision: a large record and its share of the maps.
const REVISION_COST_BYTES: u64 = 2_048;

#[derive(Debug)]
struct Pin {
    number: u64,
    state: State,
    until: Instant,
}

/// The last pin number, and the pins from oldest to newest.
#[derive(Debug, Default)]
pub(super) struct Pins {
    pins: Mutex<(u64, VecDeque<Pin>)>,
    pinned: Notify,
}

impl Pins {
    /// Pins a state and returns the pin's number.
    pub(super) fn pin(&self, state: State) -> u64 {
        let now = Instant::now();
        let present = state.revision().0;
        let mut guard = self.lock();
        let (last, pins) = &mut *guard;
        *last += 1;
        let number = *last;
        pins.push_back(Pin {
            number,
            state,
            until: now + PIN_TIMEOUT,
        });
        let cost = |pin: &Pin| {
            present
                .saturating_sub(pin.state.revision().0)
                .saturating_mul(REVISION_COST_BYTES)
        };
        while pins.len() > PINS_MAX || pins.iter().map(cost).sum::<u64>() > PINNED_MAX_BYTES {
            pins.pop_front();
        }
        drop(guard);
        self.pinned.notify_one();
        number
    }

    /// Unpins states when they expire, and all of them when `stop` is cancelled.
    pub(super) async fn run(&self, stop: CancellationToken) {
        let freeing = async {
            loop {
                match self.free_expired() {
                    Some(next) => tokio::time::sleep_until(next).await,
                    None => self.pinned.notified().await,
                }
            }
        };
        stop.run_until_cancelled(freeing).await;
        self.lock().1.clear();
    }

    /// Unpins the states that have expired, and returns when the next one expires.
    fn free_expired(&self) -> Option<Instant> {
        let now = Instant::now();
        let mut guard = self.lock();
        guard.1.retain(|pin| pin.until > now);
        guard.1.iter().map(|pin| pin.until).min()
    }

    /// Returns the state with this number if it is still pinned, and restarts its expiry.
    pub(super) fn pinned(&self, number: u64) -> Option<State> {
        let now = Instant::now();
        let mut guard = self.lock();
        let pin = guard.1.iter_mut().find(|pin| pin.number == number && pin.until > now)?;
        pin.until = now + PIN_TIMEOUT;
        Some(pin.state.clone())
    }

    pub(super) fn unpin(&self, number: u64) {
        self.lock().1.retain(|pin| pin.number != number);
    }

    fn lock(&self) -> MutexGuard<'_, (u64, VecDeque<Pin>)> {
        self.pins.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn pinned_versions(pins: &Pins) -> usize {
        pins.lock().1.len()
    }

    #[tokio::test(start_paused = true)]
    async fn versions_are_freed_when_they_expire() {
        let (pins, stop) = (Arc::new(Pins::default()), CancellationToken::new());
        let running = tokio::spawn({
            let (pins, stop) = (Arc::clone(&pins), stop.clone());
            async move { pins.run(stop).await }
        });
        let (first, second) = (pins.pin(State::default()), pins.pin(State::default()));
        tokio::time::sleep(PIN_TIMEOUT / 2).await;
        assert!(pins.pinned(second).is_some(), "reading a page restarts the expiry");
        tokio::time::sleep(PIN_TIMEOUT / 2 + Duration::from_millis(10)).await;
        assert_eq!(pinned_versions(&pins), 1);
        assert!(pins.pinned(first).is_none());
        tokio::time::sleep(PIN_TIMEOUT + Duration::from_millis(10)).await;
        assert_eq!(pinned_versions(&pins), 0);

        pins.pin(State::default());
        stop.cancel();
        running.await.unwrap();
        assert_eq!(pinned_versions(&pins), 0, "the shutdown unpins all versions");
    }
}
