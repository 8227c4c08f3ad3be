//! The links between the endpoints of a network, and the connections that use them.
//!
//! A link leads from one endpoint to another, in one direction only. Its [`Flow`] may change at any time and applies to
//! all connections that use the link, whichever side opened them. One direction of a connection may also have its own flow, so
//! that it is delayed while other connections of the link aren't.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::sync::watch;

use crate::{
    flow::{Flow, Pass},
    overlapping::Overlapping,
};

/// The state of all links. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Links<E>(Arc<Mutex<State<E>>>);

#[derive(Debug)]
struct State<E> {
    links: BTreeMap<(E, E), Link>,
    /// The number of the next connection.
    next: u64,
}

#[derive(Debug, Default)]
struct Link {
    flow: Flow,
    /// The open connections, by number.
    connections: BTreeMap<u64, Connection>,
}

/// One direction of a connection.
#[derive(Debug)]
struct Connection {
    /// Whether this direction leads to the endpoint that opened the connection.
    carries_responses: bool,
    /// The flows that replace the link's flow.
    overrides: Overlapping<Flow>,
    /// The flow that currently applies to this direction.
    flow: watch::Sender<Flow>,
}

/// Identifies one direction of an open connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HalfConnection<E> {
    /// The number of the connection, which both directions share.
    pub(crate) number: u64,
    /// The link: the sender and the receiver.
    pub(crate) link: (E, E),
    /// Whether the receiver opened the connection, so that this direction carries responses.
    pub(crate) answers: bool,
}

/// A guard that undoes [`Links::override_flow`] when it is dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct FlowOverride<E: Clone + Ord> {
    links: Links<E>,
    half: HalfConnection<E>,
    number: Option<u64>,
}

impl<E: Clone + Ord> Drop for FlowOverride<E> {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            self.links
                .change_overrides(&self.half, |overrides| overrides.end(number));
        }
    }
}

impl<E> Default for Links<E> {
    fn default() -> Self {
        let links = BTreeMap::new();
        Self(Arc::new(Mutex::new(State { links, next: 0 })))
    }
}

impl<E: Clone + Ord> Links<E> {
    /// Adds a connection, and returns the flows of its two directions.
    pub(crate) fn open(&self, from: &E, to: &E) -> (watch::Receiver<Flow>, watch::Receiver<Flow>) {
        let mut state = self.lock();
        let number = state.next;
        state.next += 1;
        let mut open = |from: &E, to: &E, answers: bool| {
            let link = state.links.entry((from.clone(), to.clone())).or_default();
            link.remove_closed();
            let (sender, flow) = watch::channel(link.flow.clone());
            let connection = Connection {
                carries_responses: answers,
                overrides: Overlapping::default(),
                flow: sender,
            };
            link.connections.insert(number, connection);
            flow
        };
        (open(from, to, false), open(to, from, true))
    }

    /// Returns the directions of all open connections on the selected links.
    pub(crate) fn half_connections(&self, chosen: impl Fn(&E, &E) -> bool) -> Vec<HalfConnection<E>> {
        let mut state = self.lock();
        let links = state.links.iter_mut().filter(|((from, to), _)| chosen(from, to));
        links
            .flat_map(|(ends, link)| {
                link.remove_closed();
                let half_connection = |(number, connection): (&u64, &Connection)| HalfConnection {
                    number: *number,
                    link: ends.clone(),
                    answers: connection.carries_responses,
                };
                link.connections.iter().map(half_connection).collect::<Vec<_>>()
            })
            .collect()
    }

    /// Overrides the flow of one direction of a connection until the result is dropped. The latest override applies.
    pub(crate) fn override_flow(&self, half: HalfConnection<E>, flow: Flow) -> FlowOverride<E> {
        FlowOverride {
            number: self.change_overrides(&half, |overrides| overrides.begin(flow)),
            links: self.clone(),
            half,
        }
    }

    /// Returns the result of `change`, or `None` if the connection has been closed.
    fn change_overrides<T>(
        &self,
        half: &HalfConnection<E>,
        change: impl FnOnce(&mut Overlapping<Flow>) -> T,
    ) -> Option<T> {
        let mut state = self.lock();
        let link = state.links.get_mut(&half.link)?;
        let connection = link.connections.get_mut(&half.number)?;
        let result = change(&mut connection.overrides);
        connection.update(&link.flow);
        Some(result)
    }

    /// Changes the flow of one link.
    pub(crate) fn change(&self, link: (E, E), change: impl FnOnce(&mut Flow)) {
        self.lock().links.entry(link).or_default().change(change);
    }

    /// Returns whether bytes pass from one endpoint to the other, even if only slowly or intermittently.
    pub(crate) fn passes(&self, from: E, to: E) -> bool {
        let passes = |link: &Link| link.flow.pass == Pass::Open || link.flow.flaps;
        self.lock().links.get(&(from, to)).is_none_or(passes)
    }

    /// Removes all restrictions from all links and connections.
    pub(crate) fn heal(&self) {
        for link in self.lock().links.values_mut() {
            link.connections
                .values_mut()
                .for_each(|connection| connection.overrides.clear());
            link.change(Flow::heal);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State<E>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Link {
    fn change(&mut self, change: impl FnOnce(&mut Flow)) {
        change(&mut self.flow);
        for connection in self.connections.values() {
            connection.update(&self.flow);
        }
    }

    fn remove_closed(&mut self) {
        self.connections.retain(|_, connection| !connection.flow.is_closed());
    }
}

impl Connection {
    /// Updates the flow that applies. Cuts and resets of the link take precedence over the connection's own flow.
    fn update(&self, link: &Flow) {
        let mut flow = link.clone();
        if let Some(own_flow) = self.overrides.current().filter(|_| link.pass != Pass::Cut) {
            flow.copy_settings(own_flow);
        }
        self.flow.send_replace(flow);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held() -> Flow {
        Flow {
            pass: Pass::Held,
            ..Flow::default()
        }
    }

    #[test]
    fn connection_stays_held_until_all_faults_end() {
        let links = Links::default();
        let (flow, _back) = links.open(&"a", &"b");
        let half = links.half_connections(|from, _| *from == "a").remove(0);
        let first = links.override_flow(half.clone(), held());
        let second = links.override_flow(half, held());
        drop(first);
        assert_eq!(flow.borrow().pass, Pass::Held);
        drop(second);
        assert_eq!(flow.borrow().pass, Pass::Open);
    }

    #[test]
    fn override_replaces_flow_of_link() {
        let links = Links::default();
        let (one, _back) = links.open(&"a", &"b");
        let (other, _back) = links.open(&"a", &"b");
        let halves = links.half_connections(|from, _| *from == "a");
        assert_eq!(halves.len(), 2);
        assert!(halves.iter().all(|half_connection| !half_connection.answers));
        let _guard = links.override_flow(halves[0].clone(), held());
        assert_eq!((one.borrow().pass, other.borrow().pass), (Pass::Held, Pass::Open));
        links.change(("a", "b"), |flow| flow.pass = Pass::Held);
        let _guard = links.override_flow(halves[0].clone(), Flow::default());
        assert_eq!((one.borrow().pass, other.borrow().pass), (Pass::Open, Pass::Held));
        links.change(("a", "b"), |flow| flow.pass = Pass::Cut);
        assert_eq!(one.borrow().pass, Pass::Cut);
        links.heal();
        assert_eq!((one.borrow().pass, other.borrow().pass), (Pass::Open, Pass::Open));
        drop(one);
        assert_eq!(links.half_connections(|from, _| *from == "a"), halves[1..]);
    }
}
