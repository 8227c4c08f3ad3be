//! A fault that delivers delayed messages (stragglers) to an isolated leader. It tests whether a deposed leader
//! mistakes stale responses for current ones.
//!
//! The fault first blocks the leader's incoming traffic, and shortly afterwards its outgoing traffic. The other nodes
//! elect a new leader. Existing connections are then unblocked one direction at a time, while new connections stay
//! blocked.

use std::{collections::VecDeque, time::Duration};

use rand::{Rng as _, rngs::StdRng};

use crate::{
    flow::{Flow, Mode},
    links::{FlowOverride, HalfConnection, Links},
};

/// The duration of the fault. It is just under 2.5 s, because nodes close connections that are silent for that long.
pub(crate) const DURATION: Duration = Duration::from_millis(2_450);
/// The delay before the leader's outgoing traffic is blocked too. Until then, peers still receive its requests, and
/// their responses pile up.
const HOLD_OUTGOING_AT_MS: std::ops::Range<u64> = 30..100;
/// The delay before the buffered responses reach the old leader. They should arrive during or after the election of a
/// new leader.
const RELEASE_RESPONSES_AT_MS: std::ops::Range<u64> = 700..2_300;
/// The delay before the remaining traffic is released. This happens last, because that traffic tells the old leader
/// that it has been deposed.
const RELEASE_REMAINING_AT_MS: std::ops::Range<u64> = 2_200..2_400;

/// An active fault that delivers delayed messages to an isolated leader. Dropping it ends the fault.
#[derive(Debug)]
pub(crate) struct StragglerFault<E: Clone + Ord> {
    links: Links<E>,
    /// The node's incoming and outgoing links.
    held_links: [Vec<(E, E)>; 2],
    /// The remaining steps, with their offsets from the start of the fault.
    steps: VecDeque<(Duration, Step<E>)>,
    released: Vec<FlowOverride<E>>,
}

#[derive(Clone, Debug)]
enum Step<E> {
    HoldOutgoing,
    Release(HalfConnection<E>),
}

impl<E: Clone + Ord> StragglerFault<E> {
    /// Starts the fault by blocking all traffic from `others` to `node`.
    pub(crate) fn begin(links: &Links<E>, node: &E, others: &[E], rng: &mut StdRng) -> Self {
        let to = others.iter().map(|other| (other.clone(), node.clone())).collect();
        let from = others.iter().map(|other| (node.clone(), other.clone())).collect();
        let mut at = |range: std::ops::Range<u64>| Duration::from_millis(rng.random_range(range));
        let mut steps = vec![(at(HOLD_OUTGOING_AT_MS), Step::HoldOutgoing)];
        let old = links.half_connections(|a, b| (a == node && others.contains(b)) || (b == node && others.contains(a)));
        steps.extend(old.into_iter().map(|half| {
            let carries_responses = half.carries_responses && half.link.1 == *node;
            let when = if carries_responses {
                RELEASE_RESPONSES_AT_MS
            } else {
                RELEASE_REMAINING_AT_MS
            };
            (at(when), Step::Release(half))
        }));
        steps.sort_by_key(|(at, _)| *at);
        let stragglers = Self {
            links: links.clone(),
            held_links: [to, from],
            steps: steps.into(),
            released: Vec::new(),
        };
        stragglers.hold(0);
        stragglers
    }

    /// Returns the offset of the next step from the start of the fault.
    pub(crate) fn next_step_at(&self) -> Option<Duration> {
        self.steps.front().map(|(at, _)| *at)
    }

    /// Runs all steps that are due, given the time elapsed since the fault began.
    pub(crate) fn advance(&mut self, elapsed: Duration) {
        while let Some((_, step)) = self.steps.pop_front_if(|(at, _)| *at <= elapsed) {
            match step {
                Step::HoldOutgoing => self.hold(1),
                Step::Release(half) => {
                    self.released.push(self.links.override_flow(half, Flow::default()));
                }
            }
        }
    }

    fn hold(&self, direction: usize) {
        for link in &self.held_links[direction] {
            self.links.change(link.clone(), |flow| flow.mode = Mode::Held);
        }
    }
}

impl<E: Clone + Ord> Drop for StragglerFault<E> {
    fn drop(&mut self) {
        self.released.clear();
        for link in self.held_links.iter().flatten() {
            self.links.change(link.clone(), |flow| flow.mode = Mode::Open);
        }
    }
}
