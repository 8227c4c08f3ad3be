//! Says who watches a service.

use std::cell::Cell;

use super::{Hub, Watch};
use crate::{
    model::{InstanceKey, Scope, ServiceKey},
    watch::WatchOwner,
};

impl Watch {
    /// Makes the watch appear in [`Hub::owners`].
    pub fn set_owner(&self, owner: WatchOwner) {
        self.hub.lock().groups[self.group_id].set_owner(self.id, owner);
    }
}

impl Hub {
    /// Returns the owner of each watch that covers a service, and whether its selector names the service.
    pub fn owners(&self, (namespace, service): &ServiceKey) -> Vec<(WatchOwner, bool)> {
        // The index ignores the id.
        let key = InstanceKey::new(namespace.clone(), service.clone(), "0".parse().expect("a valid id"));
        let (inner, search_cost, mut owners) = (self.lock(), Cell::new(0), Vec::new());
        for id in inner.index.candidates(&key, &search_cost) {
            let group = &inner.groups[id];
            if group.selector.is_denied(&key) {
                continue;
            }
            let by_name = matches!(group.selector.scope, Scope::Services(_));
            owners.extend(group.owners().map(|owner| (owner.clone(), by_name)));
        }
        owners
    }
}
