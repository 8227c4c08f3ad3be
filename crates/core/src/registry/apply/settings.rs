//! Applies the commands that change the settings or the format, and checks the quotas of namespaces.

use super::Applier;
use crate::{
    model::{InstanceKey, limits},
    registry::{
        InvalidFieldReason, Outcome, Rejection, State,
        settings::{Format, SettingsChange},
    },
};

impl Applier<'_> {
    /// Upgrades the format, unless `format_max` forbids it. Never downgrades.
    pub(super) fn set_format(&mut self, format: &Format) -> Result<Outcome, Rejection> {
        let max = self.state.settings.format_max;
        if max > 0 && format.number > max {
            return Err(Rejection::invalid_field(
                "format",
                InvalidFieldReason::AboveFormatMax(max.into()),
            ));
        }
        if format.number > self.state.format.number {
            self.state.revision = self.next_revision();
            let (had_timeline, had_outages) = (self.has_timeline(), self.has_outages());
            self.state.format = format.clone();
            if self.has_timeline() && !had_timeline {
                self.start_timeline();
            }
            if self.has_outages() && !had_outages {
                self.migrate_timeline();
            }
        }
        let format = self.state.format.number;
        Ok(Outcome::FormatSet { format })
    }

    /// Applies a settings change. Rejects any limit that is below the current usage, except for
    /// `max_remembered_requests`: lowering that limit evicts the oldest deduplication entries instead.
    pub(super) fn change_settings(&mut self, change: &SettingsChange) -> Result<Outcome, Rejection> {
        let state = &*self.state;
        let largest_lease = || {
            let leases = state.leases.iter_after(None);
            let sizes = leases.map(|(id, ..)| state.lease_size(id));
            sizes.max().unwrap_or_default().into()
        };
        let SettingsChange {
            max_instances,
            max_leases,
            max_instances_per_lease,
            max_tombstones,
            format_max,
            max_remembered_requests: _,
            max_total_key_bytes,
            ref namespace_quotas,
            expiry_guards: _,
            versioned_keys: _,
        } = *change;
        check_limit("max_instances", max_instances, || state.instance_count() as u64)?;
        check_limit("max_leases", max_leases, || state.lease_count() as u64)?;
        check_limit("max_instances_per_lease", max_instances_per_lease, largest_lease)?;
        check_limit("max_tombstones", max_tombstones, || state.tombstones.len() as u64)?;
        check_limit("max_total_key_bytes", max_total_key_bytes, || state.keys.size_bytes())?;
        for (namespace, quota) in namespace_quotas {
            let field = format!("namespace_quotas[{:?}]", namespace.as_str());
            check_limit(&field, *quota, || state.summaries.count_in_namespace(namespace))?;
        }
        let format = state.format.number;
        if format_max.is_some_and(|max| max > 0 && max < format) {
            let reason = InvalidFieldReason::BelowFormatInUse(format.into());
            return Err(Rejection::invalid_field("settings.format_max", reason));
        }
        let settings = change.applied_to(&state.settings);
        check_scope_count("namespace_quotas", settings.namespace_quotas.len())?;
        check_scope_count("expiry_guards", settings.expiry_guards.len())?;
        if settings != state.settings {
            self.state.revision = self.next_revision();
            let before = std::mem::replace(&mut self.state.settings, settings.clone());
            if before.versioned_keys != settings.versioned_keys {
                self.state.key_versions.retain(|key| settings.has_versioned_prefix(key));
                if self.has_timeline() {
                    let (old, new) = (before.versioned_prefixes(), settings.versioned_prefixes());
                    self.state.key_versions.change_prefixes(&old, &new, self.now());
                }
            }
            self.note_settings(&before, &settings);
            if before.expiry_guards != settings.expiry_guards {
                self.apply_changed_guards();
            }
        }
        Ok(Outcome::SettingsChanged(Box::new(settings)))
    }
}

impl State {
    /// Checks that registering `keys` wouldn't exceed any namespace quota. Keys that are already registered aren't
    /// counted again. `keys` must be sorted.
    pub(super) fn check_namespace_quotas(&self, keys: &[InstanceKey]) -> Result<(), Rejection> {
        for keys in keys.chunk_by(|a, b| a.namespace == b.namespace) {
            let namespace = &keys[0].namespace;
            let Some(&limit) = self.settings.namespace_quotas.get(namespace) else {
                continue;
            };
            let added = keys.iter().filter(|key| self.instance(key).is_none()).count() as u64;
            if added > 0 && self.summaries.count_in_namespace(namespace) + added > limit {
                let namespace = namespace.clone();
                return Err(Rejection::NamespaceFull { namespace, limit });
            }
        }
        Ok(())
    }
}

fn check_scope_count(field: &str, count: usize) -> Result<(), Rejection> {
    if count > limits::SETTING_SCOPES_MAX {
        let reason = InvalidFieldReason::TooManyScopes(count as u64);
        return Err(Rejection::invalid_field(format!("settings.{field}"), reason));
    }
    Ok(())
}

/// Rejects a limit below the current usage.
fn check_limit(field: &str, limit: Option<u64>, count: impl FnOnce() -> u64) -> Result<(), Rejection> {
    let Some(limit) = limit else { return Ok(()) };
    let count = count();
    if count > limit {
        let reason = InvalidFieldReason::BelowCurrentUsage(count);
        return Err(Rejection::invalid_field(format!("settings.{field}"), reason));
    }
    Ok(())
}
