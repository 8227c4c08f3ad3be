//! Pins the registry's state for paginated lists.
//!
//! A page token contains the id of a pin. Later pages are read from the pinned state, so all pages show the same
//! revision. Unused pins expire. When a limit is exceeded, the oldest pin is dropped.

use std::{collections::VecDeque, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::registry::State;

const PINS_MAX: usize = 64;
/// The idle timeout of a pin. Reading a page restarts it.
const PIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit on the estimated memory of old records that only pins keep alive.
const PINNED_MAX_BYTES: u64 = 256 << 20;
/// The memory that a pin retains per lease, because renewals replace the lease's entry in the live state.
const LEASE_BYTES: u64 = 16;
const EVICT_INTERVAL: Duration = Duration::from_secs(1);

/// The states that a node has pinned.
#[derive(Debug, Default)]
pub struct Pins(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    last_id: u64,
    /// The pins, oldest first.
    pins: VecDeque<Pin>,
}

#[derive(Debug)]
struct Pin {
    id: u64,
    state: State,
    expires_at: Instant,
}

impl Pins {
    /// Pins a state and returns the pin's id.
    pub fn pin(&self, state: State) -> u64 {
        let state = state.for_listing();
        let mut inner = self.0.lock();
        inner.last_id += 1;
        let (id, expires_at) = (inner.last_id, Instant::now() + PIN_TIMEOUT);
        inner.pins.push_back(Pin { id, state, expires_at });
        if inner.pins.len() > PINS_MAX {
            inner.pins.pop_front();
        }
        id
    }

    /// Returns a state if it is still pinned, and restarts the pin's timeout.
    pub fn get(&self, id: u64) -> Option<State> {
        let now = Instant::now();
        let mut inner = self.0.lock();
        let pin = inner.pins.iter_mut().find(|pin| pin.id == id && pin.expires_at > now)?;
        pin.expires_at = now + PIN_TIMEOUT;
        Some(pin.state.clone())
    }

    /// Unpins the state of a finished list.
    pub fn unpin(&self, id: u64) {
        self.0.lock().pins.retain(|pin| pin.id != id);
    }

    /// Periodically drops the pins that have expired or keep too many old records alive. Never returns.
    pub(super) async fn evict_periodically(&self, replaced_bytes: impl Fn() -> u64) {
        loop {
            tokio::time::sleep(EVICT_INTERVAL).await;
            let replaced_bytes = replaced_bytes();
            let pins = &mut self.0.lock().pins;
            pins.retain(|pin| pin.expires_at > Instant::now());
            let mut lease_bytes = 0;
            let within_limit = pins.iter().rev().take_while(|pin| {
                lease_bytes += pin.state.lease_count() as u64 * LEASE_BYTES;
                lease_bytes + replaced_bytes.saturating_sub(pin.state.replaced_bytes()) <= PINNED_MAX_BYTES
            });
            let excess = pins.len() - within_limit.count();
            pins.drain(..excess);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the eviction for some time, and returns the number of pins that remain.
    async fn evict_for(pins: &Pins, duration: Duration, replaced_bytes: u64) -> usize {
        let eviction = pins.evict_periodically(|| replaced_bytes);
        tokio::time::timeout(duration, eviction).await.unwrap_err();
        pins.0.lock().pins.len()
    }

    #[tokio::test(start_paused = true)]
    async fn unused_pins_expire() {
        let pins = Pins::default();
        let (first, second) = (pins.pin(State::default()), pins.pin(State::default()));
        assert_eq!(evict_for(&pins, PIN_TIMEOUT / 2, 0).await, 2);
        assert!(pins.get(second).is_some(), "reading a page restarts the timeout");
        assert_eq!(evict_for(&pins, PIN_TIMEOUT / 2 + 2 * EVICT_INTERVAL, 0).await, 1);
        assert!(pins.get(first).is_none());
        assert_eq!(evict_for(&pins, PIN_TIMEOUT, 0).await, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn replaced_records_evict_a_pin() {
        let pins = Pins::default();
        pins.pin(State::default());
        assert_eq!(evict_for(&pins, 2 * EVICT_INTERVAL, PINNED_MAX_BYTES).await, 1);
        assert_eq!(evict_for(&pins, 2 * EVICT_INTERVAL, PINNED_MAX_BYTES + 1).await, 0);
    }
}
