//! A preset without a fixed prefix, such as go-zero's, shares its paths with stored keys (docs/design/agent.md).

use super::{Mount, Mounts, config::Adapter, fields::Fields};
use crate::model::KeyRange;

impl Mount {
    pub fn is_shared(&self) -> bool {
        self.is_etcd_preset() && self.reserved_prefix().is_none()
    }
}

impl Mounts {
    /// Returns the shared mount whose framework could write this key. go-zero's ids are decimal numbers.
    pub fn shared_mount(&self, key: &[u8]) -> Option<&Mount> {
        let mut shared = self.for_adapter(Adapter::Etcd).filter(|mount| mount.is_shared());
        shared.find(|mount| {
            let key = str::from_utf8(key).unwrap_or_default();
            let (_, id) = key.rsplit_once('/').unwrap_or_default();
            let has_id = mount.config.framework.as_deref() != Some("go-zero") || id.parse::<i64>().is_ok();
            has_id && mount.matches_key(key) && !self.is_mounted_key(key.as_bytes())
        })
    }

    /// Returns true if a put is the registration of a shared mount's framework.
    pub fn is_shared_registration(&self, key: &[u8], value: &[u8], lease: i64) -> bool {
        let fits = |mount: &Mount| mount.value.parse(value, &mut Fields::new(true)).is_ok();
        lease != 0 && self.shared_mount(key).is_some_and(fits)
    }
}

impl KeyRange {
    /// Returns true if the range may have instances, but only those of shared mounts.
    pub fn only_overlaps_shared_mounts(&self, mounts: &Mounts) -> bool {
        if self.is_single_key() {
            return mounts.shared_mount(&self.start).is_some();
        }
        self.mounts(mounts).next().is_some() && !self.overlaps_mount(mounts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn go_zero_only_takes_what_it_writes() {
        let presets = ["go-zero", "kitex"].map(|name| toml::from_str(&format!("preset = '{name}'")).unwrap());
        let mounts = Mounts::new(presets.into()).unwrap();
        for (key, value, lease, expected) in [
            ("user.rpc/7", "10.0.0.1:80", 7, true),
            ("dev/user.rpc/7", "10.0.0.1:80", 7, true),
            ("user.rpc/7", "10.0.0.1:80", 0, false),
            ("user.rpc/7", "blue", 7, false),
            ("config/db", "10.0.0.1:80", 7, false),
            ("kitex/registry-etcd/web/7", "10.0.0.1:80", 7, false),
        ] {
            let is_taken = mounts.is_shared_registration(key.as_bytes(), value.as_bytes(), lease);
            assert_eq!(is_taken, expected, "{key} {value} {lease}");
        }
        assert!(!mounts.is_mounted_key(b"user.rpc/7"));
    }
}
