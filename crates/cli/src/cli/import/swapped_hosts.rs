//! Keeps the copies of a host's services when its Consul agent gives way to a Roster agent that doesn't know them.
//! Consul then deletes or fails them, although they still run.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;

use crate::{
    agent::{AGENT_NODE_ID, NODES_SERVICE},
    model::annotations::EXPIRED,
    wire::v1,
};

/// The longest time between the two agents. After more, the host has probably restarted its services, too.
const SWAP_TIME_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct SwappedHosts {
    /// The last version of each instance from the time when its Consul agent was alive.
    last_seen: BTreeMap<Vec<u8>, Seen>,
    /// The hosts that have a Roster agent.
    swapped: BTreeSet<String>,
}

struct Seen {
    instance: v1::Instance,
    orphaned_at: Option<Instant>,
    is_kept: bool,
}

impl SwappedHosts {
    pub(super) fn find_agents(&mut self, in_roster: &[v1::Instance]) {
        let live = in_roster.iter().filter(|it| !it.annotations.contains_key(EXPIRED));
        let nodes = live
            .filter_map(|it| it.key.as_ref())
            .filter(|key| key.service == NODES_SERVICE);
        self.swapped = nodes
            .filter_map(|key| Some(key.id.strip_prefix(AGENT_NODE_ID)?.strip_prefix(':')?.into()))
            .collect();
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.last_seen.keys()
    }

    pub(super) fn forget(&mut self, name: &[u8]) {
        self.last_seen.remove(name);
    }

    /// Returns the version to copy instead of the source's, if any. `exists` tells whether Roster has the copy.
    pub(super) fn substitute(
        &mut self,
        name: &[u8],
        source: Option<&v1::Instance>,
        exists: bool,
        live_hosts: &BTreeSet<String>,
    ) -> Option<v1::Instance> {
        let host = host_of(name)?;
        let seen = self.last_seen.remove(name);
        if live_hosts.contains(host) {
            self.last_seen.insert(
                name.into(),
                Seen {
                    instance: source?.clone(),
                    orphaned_at: None,
                    is_kept: false,
                },
            );
            return None;
        }
        let (mut seen, is_swapped) = (seen?, self.swapped.contains(host));
        let is_recent = seen.orphaned_at.get_or_insert_with(Instant::now).elapsed() < SWAP_TIME_MAX;
        // A kept copy ends with the new agent, or when its program deregisters it.
        let is_wanted = if seen.is_kept { is_swapped && exists } else { is_recent };
        if !is_wanted {
            return None;
        }
        seen.is_kept = is_swapped;
        let substitute = is_swapped.then(|| seen.instance.clone());
        self.last_seen.insert(name.into(), seen);
        substitute
    }

    pub(super) fn kept_count(&self) -> usize {
        self.last_seen.values().filter(|seen| seen.is_kept).count()
    }
}

/// Returns the Consul node in the name of an instance.
pub(super) fn host_of(name: &[u8]) -> Option<&str> {
    Some(str::from_utf8(name).ok()?.rsplit_once(':')?.1)
}
