//! Delivers old messages to a leader while it can't receive new ones, so that a deposed leader may take old responses
//! for current ones.
//!
//! At first, everything that other nodes send to the leader is held, and soon also everything that it sends to them.
//! The others elect a new leader. Then the old connections are released, one direction at a time, while new ones stay
//! held.

use std::{collections::VecDeque, time::Duration};

use rand::{Rng as _, rngs::StdRng};

use crate::{
    flow::{Flow, Pass},
    links::{FlowOverride, HalfConnection, Links},
};

/// The duration of the fault. A node closes a connection after 2.5 s of silence.
pub(crate) const DURATION: Duration = Duration::from_millis(2_450);
/// The time after which the node's own messages are held. Until then, the others acknowledge what it sends.
const HOLD_OUTGOING_AT_MS: std::ops::Range<u64> = 30..100;
/// The time at which the others' responses reach the node: about when a new leader has been elected, or later.
const RELEASE_RESPONSES_AT_MS: std::ops::Range<u64> = 700..2_300;
/// The time at which everything else arrives. It comes last, because it tells the node of the new leader.
const RELEASE_REST_AT_MS: std::ops::Range<u64> = 2_200..2_400;

/// One such fault. Dropping it ends the fault.
#[derive(Debug)]
pub(crate) struct Stragglers<E: Clone + Ord> {
    links: Links<E>,
    /// The links to the node, and those from it.
    held: [Vec<(E, E)>; 2],
    /// The next steps, with their times since the beginning.
    steps: VecDeque<(Duration, Step<E>)>,
    released: Vec<FlowOverride<E>>,
}

#[derive(Clone, Debug)]
enum Step<E> {
    HoldOutgoing,
    Release(HalfConnection<E>),
}

impl<E: Clone + Ord> Stragglers<E> {
    /// Starts the fault: the node receives nothing from now on.
    pub(crate) fn begin(links: &Links<E>, node: &E, others: &[E], rng: &mut StdRng) -> Self {
        let to = others.iter().map(|other| (other.clone(), node.clone())).collect();
        let from = others.iter().map(|other| (node.clone(), other.clone())).collect();
        let mut at = |range: std::ops::Range<u64>| Duration::from_millis(rng.random_range(range));
        let mut steps = vec![(at(HOLD_OUTGOING_AT_MS), Step::HoldOutgoing)];
        let old = links.half_connections(|a, b| (a == node && others.contains(b)) || (b == node && others.contains(a)));
        steps.extend(old.into_iter().map(|half| {
            let answers = half.answers && half.link.1 == *node;
            let when = if answers {
                RELEASE_RESPONSES_AT_MS
            } else {
                RELEASE_REST_AT_MS
            };
            (at(when), Step::Release(half))
        }));
        steps.sort_by_key(|(at, _)| *at);
        let stragglers = Self {
            links: links.clone(),
            held: [to, from],
            steps: steps.into(),
            released: Vec::new(),
        };
        stragglers.hold(0);
        stragglers
    }

    /// Returns the time of the next step, counted from the beginning.
    pub(crate) fn next_at(&self) -> Option<Duration> {
        self.steps.front().map(|(at, _)| *at)
    }

    /// Takes all steps that are due after this time since the beginning.
    pub(crate) fn advance(&mut self, since: Duration) {
        while let Some((_, step)) = self.steps.pop_front_if(|(at, _)| *at <= since) {
            match step {
                Step::HoldOutgoing => self.hold(1),
                Step::Release(half) => {
                    self.released.push(self.links.override_flow(half, Flow::default()));
                }
            }
        }
    }

    fn hold(&self, direction: usize) {
        for link in &self.held[direction] {
            self.links.change(link.clone(), |flow| flow.pass = Pass::Held);
        }
    }
}

impl<E: Clone + Ord> Drop for Stragglers<E> {
    fn drop(&mut self) {
        self.released.clear();
        for link in self.held.iter().flatten() {
            self.links.change(link.clone(), |flow| flow.pass = Pass::Open);
        }
    }
}
