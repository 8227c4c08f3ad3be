//! Checks that a caller's grants cover a range of etcd's keys, which may have stored keys and the keys of mounts.

use super::{Caller, Denied};
use crate::{
    model::{KeyRange, Role},
    node::Node,
    wire::text::truncate,
};

/// The kinds of keys that a read of a range may return.
#[derive(Clone, Copy)]
pub(in crate::service) struct RangeParts {
    pub(in crate::service) stored: bool,
    pub(in crate::service) mounted: bool,
}

impl Caller {
    /// Authorizes a call on the stored keys of a range, and on the services that mounts expose in it. A call that shows
    /// shared mounts too needs [`Self::authorize_range_read`].
    pub(in crate::service) fn authorize_range(&self, role: Role, range: &KeyRange) -> Result<&Node, Denied> {
        let mounts = self.0.node.mounts();
        if self.has_unrestricted_role(role) {
            return self.authorize_any(role);
        }
        if !range.is_inside_mount(mounts) {
            self.authorize_stored_keys(role, range)?;
        }
        if range.overlaps_mount(mounts) {
            self.authorize_selector(role, &range.selector(mounts))?;
        }
        self.authorize_any(role)
    }

    /// Authorizes a read that only returns its [`Self::readable_parts`].
    pub(in crate::service) fn authorize_range_read(
        &self,
        range: &KeyRange,
        with_shared: bool,
    ) -> Result<&Node, Denied> {
        if with_shared && self.may_read_shared_mounts(range) {
            return self.authorize_any(Role::Read);
        }
        self.authorize_range(Role::Read, range)
    }

    /// Under a shared mount, a caller gets the kinds of keys for which it has a grant.
    pub(in crate::service) fn readable_parts(&self, range: &KeyRange, with_shared: bool) -> RangeParts {
        let mounts = self.0.node.mounts();
        if with_shared && self.may_read_shared_mounts(range) {
            let stored = self.can_access_stored_keys(Role::Read, range);
            return RangeParts { stored, mounted: true };
        }
        RangeParts {
            stored: !range.is_inside_mount(mounts) && self.can_access_stored_keys(Role::Read, range),
            mounted: range.overlaps_mount(mounts),
        }
    }

    fn may_read_shared_mounts(&self, range: &KeyRange) -> bool {
        let mounts = self.0.node.mounts();
        range.only_overlaps_shared_mounts(mounts)
            && self.has_service_grant(Role::Read, |pattern| pattern.covers_selector(&range.selector(mounts)))
    }

    /// Like [`Self::authorize_stored_keys`], for a response that depends on the grant instead of failing without it.
    pub(in crate::service) fn can_access_stored_keys(&self, role: Role, range: &KeyRange) -> bool {
        self.has_key_grant(role, |pattern| pattern.covers_range(range))
    }

    pub(in crate::service) fn authorize_stored_keys(&self, role: Role, range: &KeyRange) -> Result<&Node, Denied> {
        self.allow_or_deny(self.can_access_stored_keys(role, range), role, || {
            let [start, end] = [&range.start, &range.end].map(|key| truncate(&String::from_utf8_lossy(key)).to_owned());
            if range.is_single_key() {
                format!("the key {start:?}")
            } else {
                format!("the keys from {start:?} to {end:?}")
            }
        })
    }
}
