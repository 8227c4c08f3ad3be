//! Searches for a linearization: a total order of the calls that respects real time and explains every response.
//!
//! A call can be linearized next if no other remaining call ended before it was sent. The search prunes a branch if it
//! has already visited the same state with the same set of linearized calls.

use std::{collections::HashSet, time::Instant};

use super::{
    calls::TimedOperation,
    state::{State, hash_128},
};

/// The number of search iterations between timeout checks.
const STEPS_PER_TIMEOUT_CHECK: u32 = 256;

/// The result of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// A linearization exists.
    Linearizable,
    /// No linearization exists. The longest valid prefix has `linearized` calls, and none of the calls in `stuck` can
    /// extend that prefix.
    NotLinearizable { linearized: usize, stuck: Vec<usize> },
    /// The search timed out.
    TimedOut { linearized: usize },
}

/// A backtracking frame: the state, the candidates for the next call, and how many of them have been tried.
struct Frame {
    state: State,
    candidates: Vec<usize>,
    tried: usize,
}

/// The calls that have yet to be linearized, sorted both by send time and by end time.
struct RemainingCalls {
    by_sent: LinkedList,
    by_ended: LinkedList,
}

/// A doubly linked list of indexes with undoable removal (dancing links). Removals must be undone in reverse order.
struct LinkedList {
    next: Vec<usize>,
    previous: Vec<usize>,
}

impl LinkedList {
    /// Creates a list in the given order. An extra slot at the end serves as the sentinel head.
    fn new(order: &[usize]) -> Self {
        let head = order.len();
        let mut list = Self {
            next: vec![head; head + 1],
            previous: vec![head; head + 1],
        };
        let mut last = head;
        for &index in order {
            list.next[last] = index;
            list.previous[index] = last;
            last = index;
        }
        list.next[last] = head;
        list.previous[head] = last;
        list
    }

    fn sentinel(&self) -> usize {
        self.next.len() - 1
    }

    fn first(&self) -> Option<usize> {
        Some(self.next[self.sentinel()]).filter(|first| *first != self.sentinel())
    }

    fn after(&self, index: usize) -> Option<usize> {
        Some(self.next[index]).filter(|next| *next != self.sentinel())
    }

    fn remove(&mut self, index: usize) {
        let (before, after) = (self.previous[index], self.next[index]);
        self.next[before] = after;
        self.previous[after] = before;
    }

    fn restore(&mut self, index: usize) {
        let (before, after) = (self.previous[index], self.next[index]);
        self.next[before] = index;
        self.previous[after] = index;
    }
}

impl RemainingCalls {
    fn new(calls: &[TimedOperation]) -> Self {
        let mut order: Vec<usize> = (0..calls.len()).collect();
        order.sort_by_key(|at| calls[*at].sent);
        let by_sent = LinkedList::new(&order);
        order.sort_by_key(|at| calls[*at].ended);
        let by_ended = LinkedList::new(&order);
        Self { by_sent, by_ended }
    }

    /// Returns the calls that could be linearized next, sorted by their position in the Raft log.
    fn candidates(&self, calls: &[TimedOperation]) -> Vec<usize> {
        let Some(first) = self.by_ended.first() else {
            return Vec::new();
        };
        let earliest_end = calls[first].ended;
        let mut next = Vec::new();
        let mut at = self.by_sent.first();
        while let Some(index) = at.filter(|index| calls[*index].sent <= earliest_end) {
            next.push(index);
            at = self.by_sent.after(index);
        }
        next.sort_by_key(|index| (calls[*index].position_hint, *index));
        next
    }

    fn remove(&mut self, index: usize) {
        self.by_sent.remove(index);
        self.by_ended.remove(index);
    }

    fn restore(&mut self, index: usize) {
        self.by_ended.restore(index);
        self.by_sent.restore(index);
    }
}

/// Searches for a linearization of `calls`, starting from the state `start`.
pub(super) fn search(start: &State, calls: &[TimedOperation], deadline: Instant) -> Verdict {
    let mut remaining = RemainingCalls::new(calls);
    let mut visited: HashSet<u128> = HashSet::new();
    let mut linearized_hash = 0_u128;
    let mut frames = vec![Frame {
        state: start.clone(),
        candidates: remaining.candidates(calls),
        tried: 0,
    }];
    let (mut longest, mut stuck) = (0, frames[0].candidates.clone());
    let mut steps = 0_u32;
    loop {
        let linearized = frames.len() - 1;
        if linearized == calls.len() {
            return Verdict::Linearizable;
        }
        steps += 1;
        if steps.is_multiple_of(STEPS_PER_TIMEOUT_CHECK) && Instant::now() >= deadline {
            return Verdict::TimedOut { linearized: longest };
        }
        let Some(frame) = frames.last_mut() else {
            return Verdict::NotLinearizable {
                linearized: longest,
                stuck,
            };
        };
        let mut reached = None;
        while let Some(&index) = frame.candidates.get(frame.tried) {
            frame.tried += 1;
            if let Some(state) = frame.state.apply(&calls[index].operation) {
                let hash = linearized_hash ^ hash_128(&index);
                if visited.insert(hash.rotate_left(64) ^ state.hash().wrapping_mul(STATE_HASH_MULTIPLIER)) {
                    reached = Some((index, state, hash));
                    break;
                }
            }
        }
        if let Some((index, state, hash)) = reached {
            remaining.remove(index);
            linearized_hash = hash;
            let next = remaining.candidates(calls);
            if linearized + 1 > longest {
                (longest, stuck) = (linearized + 1, next.clone());
            }
            frames.push(Frame {
                state,
                candidates: next,
                tried: 0,
            });
            continue;
        }
        frames.pop();
        let Some(last) = frames.last() else {
            return Verdict::NotLinearizable {
                linearized: longest,
                stuck,
            };
        };
        let undone = last.candidates[last.tried - 1];
        remaining.restore(undone);
        linearized_hash ^= hash_128(&undone);
    }
}

/// Scrambles the state hash, so that it can't cancel out the hash of the linearized calls when the two are XORed.
const STATE_HASH_MULTIPLIER: u128 = 0x9E37_79B9_7F4A_7C15_F39C_C060_5CED_C835;

#[cfg(test)]
mod tests {
    use super::{super::state::Operation, *};

    fn call(sent: u64, ended: u64, operation: Operation) -> TimedOperation {
        TimedOperation {
            sent,
            ended,
            position_hint: 0,
            call: None,
            operation,
        }
    }

    fn put(sent: u64, ended: u64, mark: u32) -> TimedOperation {
        call(sent, ended, Operation::Put(vec![(0, (1, mark))]))
    }

    fn get(sent: u64, ended: u64, mark: u32) -> TimedOperation {
        let records = vec![(0, (1, mark))];
        let ranges = vec![(0, 1)];
        call(
            sent,
            ended,
            Operation::Read {
                ranges,
                records,
                exhaustive: true,
            },
        )
    }

    fn verdict(calls: &[TimedOperation]) -> Verdict {
        search(
            &State::default(),
            calls,
            Instant::now() + std::time::Duration::from_secs(10),
        )
    }

    #[test]
    fn reads_must_be_monotonic() {
        let (first, second) = (put(0, 10, 1), put(0, 10, 2));
        assert_eq!(
            verdict(&[first.clone(), second.clone(), get(11, 12, 1), get(13, 14, 1)]),
            Verdict::Linearizable
        );
        assert_eq!(
            verdict(&[first.clone(), second.clone(), get(1, 2, 2), get(3, 4, 1)]),
            Verdict::Linearizable
        );
        let regression = verdict(&[first, second, get(11, 12, 2), get(13, 14, 1)]);
        assert!(
            matches!(regression, Verdict::NotLinearizable { linearized: 3, .. }),
            "{regression:?}"
        );
    }

    #[test]
    fn unknown_write_may_take_effect_any_time_later() {
        let late = put(0, u64::MAX, 2);
        let calls = [put(0, 1, 1), late.clone(), get(5, 6, 1), get(7, 8, 2)];
        assert_eq!(verdict(&calls), Verdict::Linearizable);
        let calls = [put(0, 1, 1), put(9, u64::MAX, 2), get(5, 6, 2)];
        assert!(matches!(verdict(&calls), Verdict::NotLinearizable { .. }));
    }

    #[test]
    fn search_times_out_at_deadline() {
        let mut calls: Vec<TimedOperation> = (1..200).map(|mark| put(0, u64::MAX - 1, mark)).collect();
        calls.push(get(0, u64::MAX - 1, 1_000));
        let verdict = search(&State::default(), &calls, Instant::now());
        assert!(matches!(verdict, Verdict::TimedOut { .. }), "{verdict:?}");
    }
}
