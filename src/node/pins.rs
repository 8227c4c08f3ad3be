//! Pins the registry's state for paginated lists.
//!
//! A page token contains the id of a pin. Later pages are read from the pinned state, so all pages show the same
//! revision. Unused pins expire. When a limit is exceeded, the oldest pin is dropped.

use std::{collections::VecDeque, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{model::Revision, registry::State};

const PINS_MAX: usize = 64;
/// The time that a state stays pinned after its last page was read.
const PIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit on the estimated memory of old records that only pins keep alive.
const PINNED_MAX_BYTES: u64 = 256 << 20;
/// The estimated memory that a pin retains per later revision: one large record plus index overhead.
const REVISION_COST_BYTES: u64 = 2_048;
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
    pub(super) async fn evict_periodically(&self, current_revision: impl Fn() -> Revision) {
        loop {
            tokio::time::sleep(EVICT_INTERVAL).await;
            let revision = current_revision();
            let pins = &mut self.0.lock().pins;
            pins.retain(|pin| pin.expires_at > Instant::now());
            let states = pins
                .iter()
                .rev()
                .map(|pin| (pin.state.revision(), pin.state.instance_count()));
            let excess = pins.len() - count_within_limit(states, revision);
            pins.drain(..excess);
        }
    }
}

/// Returns how many pins fit into [`PINNED_MAX_BYTES`], given their revisions and instance counts, newest first.
///
/// A pin costs one record for each revision up to the next newer state, but at most as many as it contains.
fn count_within_limit(pins: impl Iterator<Item = (Revision, usize)>, current: Revision) -> usize {
    let (mut newer, mut records) = (current, 0);
    pins.take_while(|&(revision, instances)| {
        records += newer.0.saturating_sub(revision.0).min(instances as u64);
        newer = revision;
        records <= PINNED_MAX_BYTES / REVISION_COST_BYTES
    })
    .count()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the eviction for some time, and returns the number of pins that remain.
    async fn evict_for(pins: &Pins, duration: Duration) -> usize {
        let eviction = pins.evict_periodically(Revision::default);
        tokio::time::timeout(duration, eviction).await.unwrap_err();
        pins.0.lock().pins.len()
    }

    #[tokio::test(start_paused = true)]
    async fn unused_pins_expire() {
        let pins = Pins::default();
        let (first, second) = (pins.pin(State::default()), pins.pin(State::default()));
        assert_eq!(evict_for(&pins, PIN_TIMEOUT / 2).await, 2);
        assert!(pins.get(second).is_some(), "reading a page restarts the timeout");
        assert_eq!(evict_for(&pins, PIN_TIMEOUT / 2 + 2 * EVICT_INTERVAL).await, 1);
        assert!(pins.get(first).is_none());
        assert_eq!(evict_for(&pins, PIN_TIMEOUT).await, 0);
    }

    #[test]
    fn later_writes_evict_only_large_states() {
        let limit = PINNED_MAX_BYTES / REVISION_COST_BYTES;
        let count = |instances, current| {
            let pins = [(Revision(10), instances), (Revision(0), instances)];
            count_within_limit(pins.into_iter(), Revision(current))
        };
        assert_eq!(count(1_000_000, limit), 2);
        assert_eq!(count(1_000_000, limit + 1), 1);
        assert_eq!(count(1_000_000, limit + 11), 0);
        assert_eq!(count(10_000, 100 * limit), 2);
    }
}
