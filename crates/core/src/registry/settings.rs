//! Replicated settings, and the format of the cluster's log and snapshots.
//!
//! Both are part of the state, so that all nodes apply an entry by the same rules.

use std::{collections::BTreeMap, sync::Arc};

use imbl::OrdMap;

use crate::model::{Namespace, ServiceName, Text, Ttl, limits};

/// The settings that affect how entries are applied. They are replicated, because nodes with different settings would
/// diverge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    pub max_instances: u64,
    pub max_leases: u64,
    /// The maximum number of instances and stored keys that share a lease.
    pub max_instances_per_lease: u64,
    pub max_tombstones: u64,
    /// The highest format version that the cluster may upgrade to, or 0 for the highest one that all members support.
    pub format_max: u32,
    /// The size of the deduplication table before log format 5. Since then, only their age evicts requests.
    pub max_remembered_requests: u64,
    /// The maximum total size of the stored keys.
    pub max_total_key_bytes: u64,
    /// The maximum number of instances in each namespace that has a quota.
    pub namespace_quotas: OrdMap<Namespace, u64>,
    pub expiry_guards: OrdMap<GuardScope, ExpiryGuard>,
    /// The sorted prefixes of the keys that keep their versions. `None` for the default, which older formats can encode.
    pub versioned_keys: Option<Arc<[Text]>>,
}

impl Settings {
    pub(super) fn versioned_prefixes(&self) -> Arc<[Text]> {
        let default = || [limits::VERSIONED_PREFIX_DEFAULT.into()].into();
        self.versioned_keys.clone().unwrap_or_else(default)
    }

    pub(super) fn has_versioned_prefix(&self, key: &[u8]) -> bool {
        match &self.versioned_keys {
            Some(prefixes) => prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes())),
            None => key.starts_with(limits::VERSIONED_PREFIX_DEFAULT.as_bytes()),
        }
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            max_instances: limits::INSTANCES_MAX_DEFAULT,
            max_leases: limits::LEASES_MAX_DEFAULT,
            max_instances_per_lease: limits::INSTANCES_PER_LEASE_MAX_DEFAULT,
            max_tombstones: limits::TOMBSTONES_MAX_DEFAULT,
            format_max: 0,
            max_remembered_requests: limits::REMEMBERED_REQUESTS_MAX_DEFAULT,
            max_total_key_bytes: limits::TOTAL_KEY_BYTES_MAX_DEFAULT,
            namespace_quotas: OrdMap::new(),
            expiry_guards: OrdMap::new(),
            versioned_keys: None,
        }
    }
}

/// New values for some of the [`Settings`]. Fields that are `None` stay unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SettingsChange {
    pub max_instances: Option<u64>,
    pub max_leases: Option<u64>,
    pub max_instances_per_lease: Option<u64>,
    pub max_tombstones: Option<u64>,
    pub format_max: Option<u32>,
    pub max_remembered_requests: Option<u64>,
    pub max_total_key_bytes: Option<u64>,
    /// The quotas to change. A value of `None` removes the quota.
    pub namespace_quotas: BTreeMap<Namespace, Option<u64>>,
    /// The guards to change. A value of `None` removes the guard.
    pub expiry_guards: BTreeMap<GuardScope, Option<ExpiryGuard>>,
    pub versioned_keys: Option<Arc<[Text]>>,
}

impl SettingsChange {
    #[must_use]
    pub fn applied_to(&self, before: &Settings) -> Settings {
        let Self {
            max_instances,
            max_leases,
            max_instances_per_lease,
            max_tombstones,
            format_max,
            max_remembered_requests,
            max_total_key_bytes,
            ref namespace_quotas,
            ref expiry_guards,
            ref versioned_keys,
        } = *self;
        Settings {
            max_instances: max_instances.unwrap_or(before.max_instances),
            max_leases: max_leases.unwrap_or(before.max_leases),
            max_instances_per_lease: max_instances_per_lease.unwrap_or(before.max_instances_per_lease),
            max_tombstones: max_tombstones.unwrap_or(before.max_tombstones),
            format_max: format_max.unwrap_or(before.format_max),
            max_remembered_requests: max_remembered_requests.unwrap_or(before.max_remembered_requests),
            max_total_key_bytes: max_total_key_bytes.unwrap_or(before.max_total_key_bytes),
            namespace_quotas: merge(&before.namespace_quotas, namespace_quotas),
            expiry_guards: merge(&before.expiry_guards, expiry_guards),
            versioned_keys: versioned_keys.as_ref().or(before.versioned_keys.as_ref()).cloned(),
        }
    }
}

fn merge<K: Clone + Ord, V: Copy>(before: &OrdMap<K, V>, changes: &BTreeMap<K, Option<V>>) -> OrdMap<K, V> {
    let mut merged = before.clone();
    for (key, change) in changes {
        match change {
            Some(value) => merged.insert(key.clone(), *value),
            None => merged.remove(key),
        };
    }
    merged
}

/// A format version, which defines how the log and snapshots are encoded and how entries are applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Format {
    pub number: u32,
    /// The Roster version of the leader that enabled this format; empty for the first format.
    pub version: String,
}

impl Format {
    /// The format version of an empty registry.
    pub const FIRST: u32 = 1;
    /// The format that adds what the programs of Consul and etcd need (docs/design/keys.md).
    pub const SECOND: u32 = 2;
    /// The format that adds the lifetimes and the cutoffs of tokens (docs/design/access.md), and the history
    /// (docs/design/keys.md).
    pub const THIRD: u32 = 3;
    /// The format that adds the grant for backups (docs/design/storage.md), and failures and the timeline
    /// (docs/design/keys.md).
    pub const FOURTH: u32 = 4;
    /// The format that remembers all recent requests, erases versions, keeps Consul's locks in a put, and records that
    /// an operator has opened the cluster.
    pub const FIFTH: u32 = 5;
    /// The oldest format in which a cluster accepts writes, and which each member must support. Older data is only
    /// replayed and read, until the leader has raised its format (docs/design/storage.md).
    pub const OLDEST_WRITABLE: u32 = Self::FOURTH;

    /// Returns a format as this version of Roster enables it.
    pub fn of_this_version(number: u32) -> Self {
        let version = env!("CARGO_PKG_VERSION").to_owned();
        Self { number, version }
    }
}

impl Default for Format {
    fn default() -> Self {
        Self {
            number: Self::FIRST,
            version: String::new(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExpiryGuard {
    /// The percentage of a service's instances that may expire together, from 1 to 100.
    pub max_percent: u32,
    /// The longest time for which a lease is kept after its deadline.
    pub keep_for: Ttl,
}

/// The namespace and service that a guard applies to. If the service is `None`, the guard is the namespace's default,
/// and applies to each service that has no guard of its own.
pub type GuardScope = (Namespace, Option<ServiceName>);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::Revision,
        registry::{
            Command, Outcome, Rejection,
            fixture::{RegistryHarness, dedicated_lease, deregister, shared_lease, spec, spec_with_incarnation},
        },
    };

    fn change(harness: &mut RegistryHarness, change: SettingsChange) -> Result<Outcome, Rejection> {
        harness.run(Command::ChangeSettings(change))
    }

    fn set_format(harness: &mut RegistryHarness, number: u32) -> Result<Outcome, Rejection> {
        let version = format!("0.{number}.0");
        harness.run(Command::SetFormat(Format { number, version }))
    }

    fn rejected_field(result: Result<Outcome, Rejection>) -> String {
        match result {
            Err(Rejection::InvalidField { path, .. }) => path,
            other => panic!("expected an invalid field, got {other:?}"),
        }
    }

    #[test]
    fn unset_settings_are_unchanged() {
        let mut harness = RegistryHarness::default();
        let lower_limit = SettingsChange {
            max_instances: Some(1),
            ..SettingsChange::default()
        };
        let expected = Settings {
            max_instances: 1,
            ..Settings::default()
        };
        for _ in 0..2 {
            let outcome = change(&mut harness, lower_limit.clone());
            assert_eq!(outcome, Ok(Outcome::SettingsChanged(expected.clone().into())));
            assert_eq!(harness.revision(), Revision(1), "repeating the change is a no-op");
        }
        harness.register(spec("api/a"), dedicated_lease(5)).unwrap();
        assert!(matches!(
            harness.register(spec("api/b"), dedicated_lease(5)),
            Err(Rejection::TooManyInstances { limit: 1, .. })
        ));
    }

    #[test]
    fn limits_below_current_counts_are_rejected() {
        let mut harness = RegistryHarness::default();
        let lease = harness.grant(9);
        for name in ["api/a", "api/b"] {
            harness.register(spec(name), shared_lease(lease)).unwrap();
        }
        harness
            .register(spec_with_incarnation("api/c", 7), dedicated_lease(5))
            .unwrap();
        harness.run(Command::Deregister(deregister("api/c", 7))).unwrap();
        harness.register(spec("api/d"), dedicated_lease(5)).unwrap();
        let before = harness.revision();
        let unset = SettingsChange::default;
        let too_low = [
            SettingsChange {
                max_instances: Some(2),
                ..unset()
            },
            SettingsChange {
                max_leases: Some(1),
                ..unset()
            },
            SettingsChange {
                max_instances_per_lease: Some(1),
                ..unset()
            },
            SettingsChange {
                max_tombstones: Some(0),
                ..unset()
            },
        ];
        let fields = too_low.map(|too_low| rejected_field(change(&mut harness, too_low)));
        let names = [
            "max_instances",
            "max_leases",
            "max_instances_per_lease",
            "max_tombstones",
        ];
        assert_eq!(fields, names.map(|name| format!("settings.{name}")));
        assert_eq!(harness.revision(), before);
        let exact = SettingsChange {
            max_instances: Some(3),
            max_leases: Some(2),
            max_instances_per_lease: Some(2),
            max_tombstones: Some(1),
            ..unset()
        };
        change(&mut harness, exact).unwrap();
    }

    fn quotas(quotas: impl IntoIterator<Item = (String, Option<u64>)>) -> SettingsChange {
        let quotas = quotas.into_iter().map(|(name, quota)| (name.parse().unwrap(), quota));
        SettingsChange {
            namespace_quotas: quotas.collect(),
            ..SettingsChange::default()
        }
    }

    #[test]
    fn quota_limits_new_instances_of_its_namespace() {
        let mut harness = RegistryHarness::default();
        let prod = |quota| quotas([("prod".into(), quota)]);
        change(&mut harness, prod(Some(2))).unwrap();
        for name in ["prod/api/a", "prod/web/a", "prod/api/a", "test/api/a"] {
            harness.register(spec(name), dedicated_lease(5)).unwrap();
        }
        let rejection = harness.register(spec("prod/api/b"), dedicated_lease(5)).unwrap_err();
        assert_eq!(
            rejection.to_string(),
            "too many instances in namespace prod: its quota is 2"
        );
        let field = rejected_field(change(&mut harness, prod(Some(1))));
        assert_eq!(field, r#"settings.namespace_quotas["prod"]"#);
        change(&mut harness, prod(None)).unwrap();
        harness.register(spec("prod/api/b"), dedicated_lease(5)).unwrap();
    }

    #[test]
    fn number_of_quotas_is_limited() {
        let mut harness = RegistryHarness::default();
        let many = (0..limits::SETTING_SCOPES_MAX).map(|number| (format!("n{number}"), Some(1)));
        change(&mut harness, quotas(many)).unwrap();
        let one_more = change(&mut harness, quotas([("extra".into(), Some(1))]));
        assert_eq!(rejected_field(one_more), "settings.namespace_quotas");
    }

    #[test]
    fn format_is_never_lowered() {
        let mut harness = RegistryHarness::default();
        assert_eq!(set_format(&mut harness, 1), Ok(Outcome::FormatSet { format: 1 }));
        assert_eq!(harness.revision(), Revision(0));
        assert_eq!(set_format(&mut harness, 3), Ok(Outcome::FormatSet { format: 3 }));
        assert_eq!(set_format(&mut harness, 2), Ok(Outcome::FormatSet { format: 3 }));
        assert_eq!(harness.registry.state().format().version, "0.3.0");
        assert_eq!(harness.revision(), Revision(1));
    }

    #[test]
    fn upgrade_beyond_format_max_is_rejected() {
        let mut harness = RegistryHarness::default();
        let max = |format: u32| SettingsChange {
            format_max: Some(format),
            ..SettingsChange::default()
        };
        change(&mut harness, max(2)).unwrap();
        assert_eq!(rejected_field(set_format(&mut harness, 3)), "format");
        set_format(&mut harness, 2).unwrap();
        assert_eq!(rejected_field(change(&mut harness, max(1))), "settings.format_max");
        change(&mut harness, max(0)).unwrap();
        set_format(&mut harness, 3).unwrap();
    }
}
