//! Pins the registry's state for paginated lists.
//!
//! A page token contains the id of a pin. Later pages are read from the pinned state, so all pages show the same
//! revision. Lists that start from the same state share a pin. Unused pins expire. If there are too many pins, the node
//! finds the access token with the most, and evicts the one that this token has used least recently. If the pins retain
//! too much memory, the oldest pins are evicted.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{model::SecretHash, registry::State};

/// More than the log entries that are applied while a page waits for its turn. With fewer, the lists of a fleet would
/// evict each other, and start again without end.
const PINS_MAX: usize = 4_096;
/// The time for which a state is retained for a paginated list. Reading a page restarts the timeout.
const PIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit on the estimated memory that pinned states retain. This memory consists of old records that are no longer
/// part of the live state.
const PINNED_MAX_BYTES: u64 = 256 << 20;
/// The estimated memory that a pinned state retains per lease. A renewal copies the lease in the live state, and the
/// pinned state keeps the old copy alive.
const PINNED_BYTES_PER_LEASE: u64 = 16;
const EVICT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct Pins(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// The states retained for paginated lists, oldest first.
    pins: VecDeque<Pin>,
}

#[derive(Debug)]
struct Pin {
    id: u64,
    owner: Option<SecretHash>,
    state: Box<State>,
    expires_at: Instant,
    /// True once a second list has used the pin. The end of one list then says nothing about the others.
    is_shared: bool,
}

impl Pins {
    /// Pins a state and returns the pin's id, which other callers can't guess. `owner` identifies the caller's token.
    pub fn pin(&self, state: State, owner: Option<SecretHash>) -> u64 {
        let pins = &mut self.0.lock().pins;
        let (id, expires_at) = (rand::random(), Instant::now() + PIN_TIMEOUT);
        // Renewals create no revision, but they advance the clock.
        let version = |state: &State| (state.revision(), state.clock());
        let is_same = |pin: &&mut Pin| pin.owner == owner && version(&pin.state) == version(&state);
        if let Some(pin) = pins.iter_mut().rev().find(is_same) {
            (pin.expires_at, pin.is_shared) = (expires_at, true);
            return pin.id;
        }
        if pins.len() >= PINS_MAX {
            let mut counts = BTreeMap::<_, usize>::new();
            pins.iter().for_each(|pin| *counts.entry(pin.owner).or_default() += 1);
            let order = |index: &usize| (Reverse(counts[&pins[*index].owner]), pins[*index].expires_at);
            pins.remove((0..PINS_MAX).min_by_key(order).expect("PINS_MAX is greater than 0"));
        }
        pins.push_back(Pin {
            id,
            owner,
            state: Box::new(state.trim_for_listing()),
            expires_at,
            is_shared: false,
        });
        id
    }

    /// Returns a state if it is still pinned, and restarts the pin's timeout.
    pub fn get(&self, id: u64) -> Option<State> {
        let now = Instant::now();
        let mut inner = self.0.lock();
        let pin = inner.pins.iter_mut().find(|pin| pin.id == id && pin.expires_at > now)?;
        pin.expires_at = now + PIN_TIMEOUT;
        Some(State::clone(&pin.state))
    }

    pub fn unpin(&self, id: u64) {
        self.0.lock().pins.retain(|pin| pin.id != id || pin.is_shared);
    }

    /// Periodically drops the pins that have expired or exceed the memory limit. Never returns.
    pub(super) async fn evict_periodically(&self, live_state: impl Fn() -> State) {
        loop {
            tokio::time::sleep(EVICT_INTERVAL).await;
            let live_state = live_state();
            let pins = &mut self.0.lock().pins;
            pins.retain(|pin| pin.expires_at > Instant::now());
            // Pinned states share memory. Going from newest to oldest, count only the records that each state doesn't
            // share with the next newer state. The newest pin is compared with the live state.
            let (mut total_bytes, mut newer) = (0, &live_state);
            let within_limit = pins.iter().rev().take_while(|&pin| {
                total_bytes +=
                    pin.state.unshared_bytes(newer) + pin.state.lease_count() as u64 * PINNED_BYTES_PER_LEASE;
                newer = &pin.state;
                total_bytes <= PINNED_MAX_BYTES
            });
            let excess = pins.len() - within_limit.count();
            pins.drain(..excess);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{InstanceSpec, LeaseMode, Revision, Text},
        registry::fixture::{RegistryHarness, spec},
    };

    /// Creates or replaces `count` records, each with an estimated size of 1 MiB, and returns the new state.
    fn write_records(harness: &mut RegistryHarness, count: usize, weight: u32) -> State {
        let version = Text::from("x".repeat(512 << 10));
        for id in 0..count {
            let record = InstanceSpec {
                version: version.clone(),
                weight,
                ..spec(&format!("api/{id}"))
            };
            harness.register(record, LeaseMode::Permanent).unwrap();
        }
        harness.registry.state().clone()
    }

    /// Runs the eviction loop for `duration`, and returns the number of pins that remain.
    async fn run_eviction(pins: &Pins, duration: Duration, live_state: &State) -> usize {
        let eviction = pins.evict_periodically(|| live_state.clone());
        tokio::time::timeout(duration, eviction).await.unwrap_err();
        pins.0.lock().pins.len()
    }

    fn state_at(revision: usize) -> State {
        let mut state = State::default();
        state.set_mirrored_revision(Revision::from_i64(revision.try_into().unwrap()));
        state
    }

    #[test]
    fn lists_of_one_state_never_evict_each_other() {
        let pins = Pins::default();
        let ids = Vec::from_iter((0..2 * PINS_MAX).map(|_| pins.pin(state_at(1), None)));
        for id in ids {
            assert!(pins.get(id).is_some());
            pins.unpin(id);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn list_in_progress_outlasts_abandoned_ones() {
        let pins = Pins::default();
        let ids = Vec::from_iter((0..PINS_MAX).map(|revision| pins.pin(state_at(revision), None)));
        tokio::time::advance(EVICT_INTERVAL).await;
        pins.get(ids[0]).unwrap();
        pins.pin(state_at(PINS_MAX), None);
        assert!(pins.get(ids[0]).is_some() && pins.get(ids[1]).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn unused_pins_expire() {
        let pins = Pins::default();
        let (first, second) = (pins.pin(state_at(1), None), pins.pin(state_at(2), None));
        assert_eq!(run_eviction(&pins, PIN_TIMEOUT / 2, &State::default()).await, 2);
        assert!(pins.get(second).is_some(), "reading a page restarts the timeout");
        assert_eq!(
            run_eviction(&pins, PIN_TIMEOUT / 2 + 2 * EVICT_INTERVAL, &State::default()).await,
            1
        );
        assert!(pins.get(first).is_none());
        assert_eq!(run_eviction(&pins, PIN_TIMEOUT, &State::default()).await, 0);
    }

    #[test]
    fn token_with_many_lists_only_evicts_its_own() {
        let pins = Pins::default();
        let pin = |secret: &str, revision| pins.pin(state_at(revision), Some(SecretHash::of(secret.as_bytes())));
        let quiet = pin("quiet", 0);
        let flood = Vec::from_iter((0..PINS_MAX + 10).map(|revision| pin("flooder", revision)));
        assert!(pins.get(quiet).is_some());
        assert_eq!(flood.iter().position(|id| pins.get(*id).is_some()), Some(11));
    }

    #[tokio::test(start_paused = true)]
    async fn oldest_pin_is_evicted_above_memory_limit() {
        let (pins, mut harness) = (Pins::default(), RegistryHarness::default());
        let oldest = pins.pin(write_records(&mut harness, 200, 1), None);
        let state = write_records(&mut harness, 200, 2);
        pins.pin(state.clone(), None);
        pins.pin(state.clone(), Some(SecretHash::of(b"other")));
        assert_eq!(run_eviction(&pins, 2 * EVICT_INTERVAL, &state).await, 3);

        let state = write_records(&mut harness, 200, 3);
        assert_eq!(run_eviction(&pins, 2 * EVICT_INTERVAL, &state).await, 2);
        assert!(pins.get(oldest).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn small_pinned_state_survives_many_writes() {
        let (pins, mut harness) = (Pins::default(), RegistryHarness::default());
        pins.pin(write_records(&mut harness, 10, 1), None);
        for weight in 2..50 {
            write_records(&mut harness, 10, weight);
        }
        assert_eq!(
            run_eviction(&pins, 2 * EVICT_INTERVAL, harness.registry.state()).await,
            1
        );
    }

    #[tokio::test(start_paused = true)]
    async fn installing_snapshot_evicts_large_pin() {
        let pins = Pins::default();
        let pinned = write_records(&mut RegistryHarness::default(), 300, 1);
        let mut restored = write_records(&mut RegistryHarness::default(), 300, 1);
        restored.account_for_replaced_state(&pinned);
        pins.pin(pinned, None);
        assert_eq!(run_eviction(&pins, 2 * EVICT_INTERVAL, &restored).await, 0);
    }
}
