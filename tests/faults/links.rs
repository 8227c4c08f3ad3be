//! The links between the endpoints of a network, and the connections that use them.
//!
//! A link is a one-way path between two endpoints. Its traffic settings ([`Flow`]) can change at any time, and apply to
//! all connections on the link, regardless of which side opened them. The settings can also be overridden for one
//! direction of a single connection, for example to delay only that connection.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::sync::watch;

use crate::{
    flow::{Flow, Mode},
    overlapping::OverlappingFaults,
};

/// A shared handle to the state of all links.
#[derive(Clone, Debug)]
pub(crate) struct Links<E>(Arc<Mutex<State<E>>>);

#[derive(Debug)]
struct State<E> {
    links: BTreeMap<(E, E), Link>,
    /// The id of the next connection.
    next_id: u64,
}

#[derive(Debug, Default)]
struct Link {
    flow: Flow,
    /// The open connections, by id.
    connections: BTreeMap<u64, Connection>,
}

/// One direction of a connection.
#[derive(Debug)]
struct Connection {
    /// True if this direction leads to the endpoint that opened the connection.
    carries_responses: bool,
    /// Settings that override the link's settings for this connection only.
    overrides: OverlappingFaults<Flow>,
    /// Publishes the effective settings for this direction.
    flow: watch::Sender<Flow>,
}

/// Identifies one direction of an open connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HalfConnection<E> {
    /// The connection id, shared by both directions.
    pub(crate) id: u64,
    /// The sending and receiving endpoints.
    pub(crate) link: (E, E),
    /// True if the receiver opened the connection, so that this direction carries responses.
    pub(crate) carries_responses: bool,
}

/// A guard that undoes [`Links::override_flow`] when it is dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct FlowOverride<E: Clone + Ord> {
    links: Links<E>,
    half: HalfConnection<E>,
    id: Option<u64>,
}

impl<E: Clone + Ord> Drop for FlowOverride<E> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.links.change_overrides(&self.half, |overrides| overrides.end(id));
        }
    }
}

impl<E> Default for Links<E> {
    fn default() -> Self {
        let links = BTreeMap::new();
        Self(Arc::new(Mutex::new(State { links, next_id: 0 })))
    }
}

impl<E: Clone + Ord> Links<E> {
    /// Registers a new connection. Returns the traffic settings for its outgoing and incoming directions.
    pub(crate) fn open(&self, from: &E, to: &E) -> (watch::Receiver<Flow>, watch::Receiver<Flow>) {
        let mut state = self.lock();
        let id = state.next_id;
        state.next_id += 1;
        let mut open = |from: &E, to: &E, carries_responses: bool| {
            let link = state.links.entry((from.clone(), to.clone())).or_default();
            link.remove_closed();
            let (sender, flow) = watch::channel(link.flow.clone());
            let connection = Connection {
                carries_responses,
                overrides: OverlappingFaults::default(),
                flow: sender,
            };
            link.connections.insert(id, connection);
            flow
        };
        (open(from, to, false), open(to, from, true))
    }

    /// Returns the open half-connections on the links that match `filter`.
    pub(crate) fn half_connections(&self, filter: impl Fn(&E, &E) -> bool) -> Vec<HalfConnection<E>> {
        let mut state = self.lock();
        let links = state.links.iter_mut().filter(|((from, to), _)| filter(from, to));
        links
            .flat_map(|(ends, link)| {
                link.remove_closed();
                let half_connection = |(id, connection): (&u64, &Connection)| HalfConnection {
                    id: *id,
                    link: ends.clone(),
                    carries_responses: connection.carries_responses,
                };
                link.connections.iter().map(half_connection).collect::<Vec<_>>()
            })
            .collect()
    }

    /// Overrides the flow of a half-connection until the returned guard is dropped. The most recent override wins.
    pub(crate) fn override_flow(&self, half: HalfConnection<E>, flow: Flow) -> FlowOverride<E> {
        FlowOverride {
            id: self.change_overrides(&half, |overrides| overrides.begin(flow)),
            links: self.clone(),
            half,
        }
    }

    /// Applies `change` to a half-connection's overrides. Returns `None` if the connection no longer exists.
    fn change_overrides<T>(
        &self,
        half: &HalfConnection<E>,
        change: impl FnOnce(&mut OverlappingFaults<Flow>) -> T,
    ) -> Option<T> {
        let mut state = self.lock();
        let link = state.links.get_mut(&half.link)?;
        let connection = link.connections.get_mut(&half.id)?;
        let result = change(&mut connection.overrides);
        connection.update(&link.flow);
        Some(result)
    }

    /// Changes the traffic settings of one link.
    pub(crate) fn change(&self, link: (E, E), change: impl FnOnce(&mut Flow)) {
        self.lock().links.entry(link).or_default().change(change);
    }

    /// Returns true if `from` can send data to `to`, even if only slowly or intermittently.
    pub(crate) fn is_connected(&self, from: E, to: E) -> bool {
        let is_open = |link: &Link| link.flow.mode == Mode::Open || link.flow.flapping;
        self.lock().links.get(&(from, to)).is_none_or(is_open)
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
    /// Recomputes the effective flow. If the link is cut or reset, that takes precedence over any override.
    fn update(&self, link: &Flow) {
        let mut flow = link.clone();
        if let Some(override_flow) = self.overrides.current().filter(|_| link.mode != Mode::Cut) {
            flow.copy_settings(override_flow);
        }
        self.flow.send_replace(flow);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held_flow() -> Flow {
        Flow {
            mode: Mode::Held,
            ..Flow::default()
        }
    }

    #[test]
    fn connection_stays_held_until_all_faults_end() {
        let links = Links::default();
        let (flow, _back) = links.open(&"a", &"b");
        let half = links.half_connections(|from, _| *from == "a").remove(0);
        let first = links.override_flow(half.clone(), held_flow());
        let second = links.override_flow(half, held_flow());
        drop(first);
        assert_eq!(flow.borrow().mode, Mode::Held);
        drop(second);
        assert_eq!(flow.borrow().mode, Mode::Open);
    }

    #[test]
    fn connection_override_takes_precedence_over_link() {
        let links = Links::default();
        let (one, _back) = links.open(&"a", &"b");
        let (other, _back) = links.open(&"a", &"b");
        let halves = links.half_connections(|from, _| *from == "a");
        assert_eq!(halves.len(), 2);
        assert!(halves.iter().all(|half_connection| !half_connection.carries_responses));
        let _guard = links.override_flow(halves[0].clone(), held_flow());
        assert_eq!((one.borrow().mode, other.borrow().mode), (Mode::Held, Mode::Open));
        links.change(("a", "b"), |flow| flow.mode = Mode::Held);
        let _guard = links.override_flow(halves[0].clone(), Flow::default());
        assert_eq!((one.borrow().mode, other.borrow().mode), (Mode::Open, Mode::Held));
        links.change(("a", "b"), |flow| flow.mode = Mode::Cut);
        assert_eq!(one.borrow().mode, Mode::Cut);
        links.heal();
        assert_eq!((one.borrow().mode, other.borrow().mode), (Mode::Open, Mode::Open));
        drop(one);
        assert_eq!(links.half_connections(|from, _| *from == "a"), halves[1..]);
    }
}
