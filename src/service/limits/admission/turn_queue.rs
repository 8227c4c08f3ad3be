//! The order in which waiting calls start. Lanes take turns, and so do the clients within a lane, and the connections of
//! a client.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Unbounded},
};

use crate::service::call_kind::Lane;

/// The number of calls in one turn. They start together, so that their responses share system calls and packets. With
/// one call for each turn, a flood needs twice the CPU time.
const CALLS_PER_TURN: u64 = 16;

/// The origin of a call.
#[derive(Clone, Copy, Default)]
pub(super) struct Source {
    /// Identifies the token, or else the address.
    pub(super) client: u64,
    pub(super) connection: usize,
    /// The number of the connection's calls that already wait in the lane.
    pub(super) waiting: u64,
}

/// A call's place in a [`TurnQueue`].
#[derive(Clone, Copy)]
pub(super) struct Ticket {
    lane: Lane,
    group: GroupKey,
    position: Position,
}

/// Each client has two groups. The only waiting call of a connection thus doesn't queue behind busy connections.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey {
    client: u64,
    is_busy: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    turn: u64,
    connection: usize,
    arrival: u64,
}

struct Group<T> {
    waiting: BTreeMap<Position, T>,
    /// The turn of the last call that has left the front of the group.
    turn: u64,
}

struct LaneQueue<T> {
    /// The groups that have calls.
    groups: BTreeMap<GroupKey, Group<T>>,
    /// The group whose turn it is, and the number of calls that it may still start.
    current: (GroupKey, u64),
}

impl<T> LaneQueue<T> {
    fn pop(&mut self) -> Option<T> {
        let (mut key, mut left) = self.current;
        if left == 0 || !self.groups.contains_key(&key) {
            let next = self.groups.range((Excluded(key), Unbounded)).chain(&self.groups).next();
            (key, left) = (*next?.0, CALLS_PER_TURN);
        }
        self.current = (key, left - 1);
        let group = self.groups.get_mut(&key)?;
        let position = *group.waiting.first_key_value()?.0;
        group.turn = position.turn;
        self.remove(key, position)
    }

    fn remove(&mut self, key: GroupKey, position: Position) -> Option<T> {
        let group = self.groups.get_mut(&key)?;
        let call = group.waiting.remove(&position);
        if group.waiting.is_empty() {
            self.groups.remove(&key);
        }
        call
    }
}

pub(super) struct TurnQueue<T> {
    lanes: [LaneQueue<T>; Lane::COUNT],
    last_lane: usize,
    arrivals: u64,
}

impl<T> Default for TurnQueue<T> {
    fn default() -> Self {
        Self {
            lanes: std::array::from_fn(|_| LaneQueue {
                groups: BTreeMap::new(),
                current: Default::default(),
            }),
            last_lane: 0,
            arrivals: 0,
        }
    }
}

impl<T> TurnQueue<T> {
    pub(super) fn push(&mut self, lane: Lane, source: Source, call: T) -> Ticket {
        let key = GroupKey {
            client: source.client,
            is_busy: source.waiting > 0,
        };
        let group = self.lanes[lane as usize].groups.entry(key).or_insert_with(|| Group {
            waiting: BTreeMap::new(),
            turn: 0,
        });
        self.arrivals += 1;
        let mut position = Position {
            arrival: self.arrivals,
            ..Position::default()
        };
        if key.is_busy {
            (position.turn, position.connection) =
                (group.turn + 1 + source.waiting / CALLS_PER_TURN, source.connection);
        }
        group.waiting.insert(position, call);
        Ticket {
            lane,
            group: key,
            position,
        }
    }

    pub(super) fn remove(&mut self, ticket: Ticket) -> Option<T> {
        self.lanes[ticket.lane as usize].remove(ticket.group, ticket.position)
    }

    pub(super) fn has_calls(&self, lane: Lane) -> bool {
        !self.lanes[lane as usize].groups.is_empty()
    }

    /// Returns the next call of the next lane that `is_open`.
    pub(super) fn pop(&mut self, is_open: impl Fn(Lane) -> bool) -> Option<(Lane, T)> {
        (0..Lane::COUNT).find_map(|_| {
            self.last_lane = (self.last_lane + 1) % Lane::COUNT;
            let lane = Some(Lane::ALL[self.last_lane]).filter(|lane| is_open(*lane))?;
            Some((lane, self.lanes[lane as usize].pop()?))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::{iter, ops::Range};

    use super::*;

    /// Queues reads that are named after their connection. `waiting` has a number for each of them.
    fn push(queue: &mut TurnQueue<char>, client: u64, name: char, waiting: Range<u64>) -> Vec<Ticket> {
        let connection = name as usize;
        let source = |waiting| Source {
            client,
            connection,
            waiting,
        };
        waiting
            .map(|waiting| queue.push(Lane::Reads, source(waiting), name))
            .collect()
    }

    fn pop(queue: &mut TurnQueue<char>, count: usize) -> String {
        let calls = iter::from_fn(|| queue.pop(|_| true));
        calls.take(count).map(|(_, call)| call).collect()
    }

    fn turns<const N: usize>(turns: [(&str, usize); N]) -> String {
        turns.map(|(name, calls)| name.repeat(calls)).concat()
    }

    #[test]
    fn calls_of_a_connection_start_together_in_turns() {
        let mut queue = TurnQueue::default();
        for waiting in 1..40 {
            for (connection, _) in [('a', 40), ('b', 17)].iter().filter(|it| waiting < it.1) {
                push(&mut queue, 1, *connection, waiting..waiting + 1);
            }
        }
        assert_eq!(
            pop(&mut queue, 99),
            turns([("a", 15), ("b", 15), ("a", 16), ("b", 1), ("a", 8)])
        );
    }

    #[test]
    fn flood_on_many_connections_delays_a_lone_call_or_another_client_by_one_turn() {
        for (client, waiting) in [(1, 0..1), (2, 1..3)] {
            let mut queue = TurnQueue::default();
            for connection in 'a'..='y' {
                push(&mut queue, 1, connection, 1..16);
            }
            pop(&mut queue, 1);
            push(&mut queue, client, 'z', waiting);
            assert_eq!(pop(&mut queue, 999).find('z'), Some(15), "client {client}");
        }
    }

    #[test]
    fn open_lanes_take_turns_however_many_calls_they_have() {
        let mut queue = TurnQueue::default();
        for (lane, calls) in [(Lane::Registrations, "abcd"), (Lane::Others, "xyz")] {
            for call in calls.chars() {
                queue.push(lane, Source::default(), call);
            }
        }
        assert_eq!(queue.pop(|lane| lane == Lane::Others), Some((Lane::Others, 'x')));
        assert_eq!(pop(&mut queue, 99), "aybzcd");
    }

    #[test]
    fn new_connections_do_not_starve_a_busy_one() {
        let mut queue = TurnQueue::default();
        push(&mut queue, 1, 'z', 0..40);
        let push_and_pop = |_| {
            push(&mut queue, 1, 'n', 0..1);
            pop(&mut queue, 1)
        };
        let order: String = (0..100).map(push_and_pop).collect();
        assert_eq!(order.matches('z').count(), 40, "{order}");
    }

    #[test]
    fn removed_call_does_not_start() {
        let mut queue = TurnQueue::default();
        let tickets = [push(&mut queue, 1, 'a', 0..1), push(&mut queue, 2, 'b', 0..1)].concat();
        assert_eq!(queue.remove(tickets[0]), Some('a'));
        assert_eq!(pop(&mut queue, 99), "b");
        assert_eq!(queue.remove(tickets[1]), None);
        assert!(!queue.has_calls(Lane::Reads));
    }
}
