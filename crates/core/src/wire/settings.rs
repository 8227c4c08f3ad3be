//! Converts the replicated settings and the format version to and from protobuf.

use std::{collections::BTreeMap, ops::RangeInclusive, sync::Arc};

use super::{
    field::{Path, Validator},
    internal,
    time::duration_to_proto,
    v1,
};
use crate::{
    model::{
        Namespace, ServiceName, Text, Ttl,
        limits::{
            INSTANCES_MAX_RANGE, INSTANCES_PER_LEASE_MAX_RANGE, KEEP_FOR_DEFAULT_MS, LEASES_MAX_RANGE,
            REMEMBERED_REQUESTS_MAX_RANGE, SETTING_SCOPES_MAX, TOMBSTONES_MAX_RANGE, TOTAL_KEY_BYTES_MAX_RANGE,
            VERSIONED_PREFIX_MAX_BYTES, VERSIONED_PREFIXES_MAX,
        },
    },
    registry::{ExpiryGuard, Format, GuardScope, Settings, SettingsChange},
};

/// Converts settings to a message with all fields set, except for a default `versioned_keys`.
pub fn settings_to_proto(settings: &Settings) -> v1::Settings {
    let Settings {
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
    } = *settings;
    let signed = |limit: u64| Some(i64::try_from(limit).unwrap_or(i64::MAX));
    v1::Settings {
        max_instances: signed(max_instances),
        max_leases: signed(max_leases),
        max_instances_per_lease: signed(max_instances_per_lease),
        max_tombstones: signed(max_tombstones),
        format_max: Some(format_max),
        max_remembered_requests: signed(max_remembered_requests),
        max_total_key_bytes: signed(max_total_key_bytes),
        namespace_quotas: namespace_quotas.iter().map(quota_to_proto).collect(),
        expiry_guards: expiry_guards.iter().map(guard_to_proto).collect(),
        versioned_keys: versioned_keys.as_deref().map(prefixes_to_proto),
    }
}

pub(super) fn prefixes_to_proto(prefixes: &[Text]) -> v1::KeyPrefixes {
    v1::KeyPrefixes {
        prefixes: prefixes.iter().map(Text::to_string).collect(),
    }
}

pub(super) fn quota_to_proto((namespace, limit): (&Namespace, &u64)) -> v1::NamespaceQuota {
    v1::NamespaceQuota {
        namespace: namespace.to_string(),
        max_instances: i64::try_from(*limit).unwrap_or(i64::MAX),
    }
}

pub(super) fn guard_to_proto(((namespace, service), guard): (&GuardScope, &ExpiryGuard)) -> v1::ExpiryGuard {
    v1::ExpiryGuard {
        namespace: namespace.to_string(),
        service: service.as_ref().map(ServiceName::to_string).unwrap_or_default(),
        max_percent: guard.max_percent,
        keep_for: Some(duration_to_proto(guard.keep_for.as_duration())),
    }
}

pub(super) fn format_to_proto(format: &Format) -> internal::SetFormat {
    let Format { number, version } = format;
    internal::SetFormat {
        format: *number,
        version: version.clone(),
    }
}

pub(super) fn format_from_proto(format: internal::SetFormat) -> Format {
    let internal::SetFormat { format, version } = format;
    Format {
        number: format,
        version,
    }
}

impl Validator {
    pub(super) fn settings_change(&mut self, path: &Path<'_>, proto: v1::Settings) -> SettingsChange {
        let v1::Settings {
            max_instances,
            max_leases,
            max_instances_per_lease,
            max_tombstones,
            format_max,
            max_remembered_requests,
            max_total_key_bytes,
            namespace_quotas,
            expiry_guards,
            versioned_keys,
        } = proto;
        let namespace_quotas = self.scopes(
            &path.field("namespace_quotas"),
            &namespace_quotas,
            Self::namespace_quota,
        );
        let expiry_guards = self.scopes(&path.field("expiry_guards"), &expiry_guards, Self::expiry_guard);
        let versioned_keys = versioned_keys.and_then(|it| self.key_prefixes(&path.field("versioned_keys"), it));
        let mut limit = |field: &str, value: Option<i64>, range: RangeInclusive<i64>| {
            let (value, range) = (value?, if self.enforces_limits() { range } else { 1..=i64::MAX });
            if range.contains(&value) {
                return Some(value.unsigned_abs());
            }
            let description = format!("must be between {} and {}, got {value}", range.start(), range.end());
            self.reject(&path.field(field), description)
        };
        SettingsChange {
            max_instances: limit("max_instances", max_instances, INSTANCES_MAX_RANGE),
            max_leases: limit("max_leases", max_leases, LEASES_MAX_RANGE),
            max_instances_per_lease: limit(
                "max_instances_per_lease",
                max_instances_per_lease,
                INSTANCES_PER_LEASE_MAX_RANGE,
            ),
            max_tombstones: limit("max_tombstones", max_tombstones, TOMBSTONES_MAX_RANGE),
            format_max,
            max_remembered_requests: limit(
                "max_remembered_requests",
                max_remembered_requests,
                REMEMBERED_REQUESTS_MAX_RANGE,
            ),
            max_total_key_bytes: limit("max_total_key_bytes", max_total_key_bytes, TOTAL_KEY_BYTES_MAX_RANGE),
            namespace_quotas,
            expiry_guards,
            versioned_keys,
        }
    }

    fn key_prefixes(&mut self, path: &Path<'_>, list: v1::KeyPrefixes) -> Option<Arc<[Text]>> {
        let prefix =
            |validator: &mut Self, path: &Path<'_>, text| validator.text(path, text, VERSIONED_PREFIX_MAX_BYTES);
        let mut prefixes = self.list(&path.field("prefixes"), list.prefixes, VERSIONED_PREFIXES_MAX, prefix)?;
        prefixes.sort_unstable();
        prefixes.dedup();
        Some(prefixes.into_iter().map(Text::from).collect())
    }

    /// Validates a list of scoped settings. No two of them may apply to the same namespace or service.
    fn scopes<T, K: Ord, V>(
        &mut self,
        path: &Path<'_>,
        items: &[T],
        validate: impl Fn(&mut Self, &Path<'_>, &T) -> Option<(K, V)>,
    ) -> BTreeMap<K, V> {
        let mut scopes = BTreeMap::new();
        if self.check_max_len(path, items.len(), SETTING_SCOPES_MAX).is_none() {
            return scopes;
        }
        for (index, item) in items.iter().enumerate() {
            let path = path.item(index);
            if let Some((scope, value)) = validate(self, &path, item)
                && scopes.insert(scope, value).is_some()
            {
                self.reject::<()>(&path, "applies to the same namespace or service as an earlier element");
            }
        }
        scopes
    }

    fn namespace_quota(&mut self, path: &Path<'_>, quota: &v1::NamespaceQuota) -> Option<(Namespace, Option<u64>)> {
        let v1::NamespaceQuota {
            ref namespace,
            max_instances,
        } = *quota;
        let namespace = self.namespace(&path.field("namespace"), namespace);
        let (path, max) = (path.field("max_instances"), *INSTANCES_MAX_RANGE.end());
        let limit = self.non_negative(&path, max_instances)?;
        self.enforce_limit(&path, || {
            (max_instances > max).then(|| format!("must be at most {max}, got {limit}"))
        })?;
        Some((namespace?, (limit > 0).then_some(limit)))
    }

    fn expiry_guard(&mut self, path: &Path<'_>, guard: &v1::ExpiryGuard) -> Option<(GuardScope, Option<ExpiryGuard>)> {
        let v1::ExpiryGuard {
            ref namespace,
            ref service,
            max_percent,
            keep_for,
        } = *guard;
        let namespace = self.namespace(&path.field("namespace"), namespace);
        let service = (!service.is_empty()).then(|| ServiceName::parse(service)).transpose();
        let service = self.ok_or_reject(&path.field("service"), service);
        let keep_for = match keep_for {
            Some(duration) => self.ttl(&path.field("keep_for"), duration),
            None => Some(Ttl::from_ms(KEEP_FOR_DEFAULT_MS).expect("the default is in range")),
        };
        if max_percent > 100 {
            return self.reject(
                &path.field("max_percent"),
                format_args!("must be at most 100, got {max_percent}"),
            );
        }
        let guard = ExpiryGuard {
            max_percent,
            keep_for: keep_for?,
        };
        Some(((namespace?, service?), (max_percent > 0).then_some(guard)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_out_of_range_are_rejected() {
        let settings = settings_to_proto(&Settings::default());
        let check = |settings| {
            Validator::run(|validator| Some(validator.settings_change(&Path::Root.field("settings"), settings)))
        };
        check(settings.clone()).unwrap();
        let errors = check(v1::Settings {
            max_leases: Some(i64::MAX),
            max_remembered_requests: Some(1),
            ..settings
        })
        .unwrap_err();
        let paths: Vec<_> = errors
            .violations()
            .iter()
            .map(|violation| violation.path.as_str())
            .collect();
        assert_eq!(paths, ["settings.max_leases", "settings.max_remembered_requests"]);
        assert_eq!(
            errors.violations()[1].description,
            "must be between 10000 and 1000000, got 1"
        );
    }

    #[test]
    fn invalid_quotas_and_guards_name_their_fields() {
        let quota = |namespace: &str, max_instances| v1::NamespaceQuota {
            namespace: namespace.into(),
            max_instances,
        };
        let settings = v1::Settings {
            namespace_quotas: vec![quota("", 1), quota("default", 0), quota("a/b", 10_000_001)],
            expiry_guards: vec![v1::ExpiryGuard {
                namespace: "prod".into(),
                service: "*".into(),
                max_percent: 101,
                keep_for: Some(prost_types::Duration::default()),
            }],
            ..v1::Settings::default()
        };
        let errors = Validator::run(|validator| Some(validator.settings_change(&Path::Root, settings))).unwrap_err();
        let paths = Vec::from_iter(errors.violations().iter().map(|violation| violation.path.as_str()));
        let expected = [
            "namespace_quotas[1]",
            "namespace_quotas[2].namespace",
            "namespace_quotas[2].max_instances",
            "expiry_guards[0].service",
            "expiry_guards[0].keep_for",
            "expiry_guards[0].max_percent",
        ];
        assert_eq!(paths, expected);
    }
}
