//! Converts the replicated settings and the format version to and from protobuf.

use std::ops::RangeInclusive;

use super::{
    field::{Path, Validator},
    internal, v1,
};
use crate::{
    model::limits::{
        INSTANCES_MAX_RANGE, INSTANCES_PER_LEASE_MAX_RANGE, LEASES_MAX_RANGE, REMEMBERED_REQUESTS_MAX_RANGE,
        TOMBSTONES_MAX_RANGE, TOTAL_KEY_BYTES_MAX_RANGE,
    },
    registry::{Format, Settings, SettingsChange},
};

/// Converts settings to a message with all fields set.
pub fn settings_to_proto(settings: &Settings) -> v1::Settings {
    let Settings {
        max_instances,
        max_leases,
        max_instances_per_lease,
        max_tombstones,
        format_max,
        max_remembered_requests,
        max_total_key_bytes,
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
        } = proto;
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
        }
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
        check(settings).unwrap();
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
}
