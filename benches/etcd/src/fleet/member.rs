//! The instance of one client of a fleet, and its views of the services that it watches.

pub(super) const INSTANCES_PER_SERVICE: usize = 10;
const WATCHED_SERVICES: usize = 5;
/// The distances from the number of a service to those of the services that it depends on.
const DEPENDENCIES: [usize; WATCHED_SERVICES] = [1, 3, 7, 15, 31];
/// The smallest fleet in which all dependencies of a service differ.
pub(super) const CLIENTS_MIN: usize = 32 * INSTANCES_PER_SERVICE;

pub(super) struct Member {
    pub(super) service: String,
    /// The number of the instance within its service.
    pub(super) instance: usize,
    /// The version that the member registers, and that it waits for in its views.
    pub(super) version: &'static str,
    pub(super) is_registered: bool,
    pub(super) lease_id: Option<i64>,
    /// The number of services that one list covers, and one watch if the API allows that.
    pub(super) services_per_call: usize,
    pub(super) views: [View; WATCHED_SERVICES],
}

/// A member's view of one service.
pub(super) struct View {
    pub(super) service: String,
    /// The revision that the view reflects, or `None` before the service has been listed.
    pub(super) revision: Option<i64>,
    pub(super) cluster_id: String,
    seen: [bool; INSTANCES_PER_SERVICE],
}

impl Member {
    /// Returns one of `clients` members. All services get the same number of instances and of watchers.
    pub(super) fn new(number: usize, clients: usize, has_separate_calls: bool) -> Self {
        let services = clients / INSTANCES_PER_SERVICE;
        let name = |index: usize| format!("service-{}", index % services);
        let view = |distance: usize| View {
            service: name(number + distance),
            revision: None,
            cluster_id: String::new(),
            seen: Default::default(),
        };
        Self {
            service: name(number),
            instance: number / services,
            version: "1.2.3",
            is_registered: false,
            lease_id: None,
            services_per_call: if has_separate_calls { 1 } else { WATCHED_SERVICES },
            views: DEPENDENCIES.map(view),
        }
    }

    /// Makes the member register a new version, so that the views show whether their watches have resumed.
    pub(super) fn with_next_version(mut self) -> Self {
        (self.version, self.is_registered) = ("1.2.4", false);
        self.views.iter_mut().for_each(|view| view.seen.fill(false));
        self
    }

    pub(super) fn is_complete(&self) -> bool {
        self.views.iter().all(|view| view.seen.iter().all(|is_seen| *is_seen))
    }

    /// Returns the groups of views that need a list.
    pub(super) fn unlisted_views(&mut self) -> impl Iterator<Item = &mut [View]> {
        let groups = self.views.chunks_mut(self.services_per_call);
        groups.filter(|views| views[0].revision.is_none())
    }

    /// Returns the views that the watch with this id updates, if each watch has `services`. Watch ids start at 1.
    pub(super) fn views_of_watch(&mut self, watch_id: i64, services: usize) -> Option<&mut [View]> {
        self.views.chunks_mut(services).nth(usize::try_from(watch_id - 1).ok()?)
    }
}

impl View {
    /// Records whether the instance with this id has the expected version.
    pub(super) fn record(&mut self, id: &str, has_version: bool) {
        if let Some(seen) = id.parse().ok().and_then(|index: usize| self.seen.get_mut(index)) {
            *seen = has_version;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    #[test]
    fn services_have_equal_numbers_of_instances_and_watchers() {
        let (mut instances, mut watchers) = (BTreeSet::new(), BTreeMap::<_, BTreeSet<_>>::new());
        for number in 0..500 {
            let member = Member::new(number, 500, false);
            assert!(member.instance < INSTANCES_PER_SERVICE);
            assert!(instances.insert((member.service, member.instance)));
            for view in member.views {
                watchers.entry(view.service).or_default().insert(number);
            }
        }
        assert_eq!(watchers.len(), 50);
        assert!(watchers.values().all(|watchers| watchers.len() == 50));
    }
}
