//! Replaces the name of a framework with its mounts, which are in `presets.toml`.

use std::collections::BTreeMap;

use serde_json::json;

use super::{Mount, config::MountConfig, template::Placeholder};

impl MountConfig {
    /// Returns the mounts of this table's preset, or the table itself if it names none.
    pub(super) fn expand(self) -> Result<Vec<Self>, String> {
        let Some(name) = &self.preset else {
            return Ok(vec![self]);
        };
        let mut presets: BTreeMap<String, Vec<Self>> =
            toml::from_str(include_str!("presets.toml")).expect("the presets are valid");
        let framework = name.to_ascii_lowercase().replace(['_', ' '], "-");
        let Some(mut mounts) = presets.remove(&framework) else {
            let names = Vec::from_iter(presets.into_keys()).join(", ");
            return Err(format!("unknown preset {name:?}: expected one of {names}"));
        };
        let has_format = self.value.is_some() || self.defaults.is_some() || !self.down_if.is_empty();
        if has_format || !self.path.is_empty() {
            return Err(format!(
                "preset {name:?} defines `path`, `value`, `defaults` and `down-if`: use `root` to move its path"
            ));
        }
        let adapter = self.adapter.or(mounts[0].adapter);
        mounts.retain(|mount| mount.adapter == adapter);
        if mounts.is_empty() {
            return Err(format!("preset {name:?} has no mount for adapter {}", json!(adapter)));
        }
        Ok(mounts
            .into_iter()
            .map(|mount| self.customize(mount, &framework))
            .collect())
    }

    fn customize(&self, preset: Self, framework: &str) -> Self {
        let path = match (preset.root, &self.root) {
            (Some(_), Some(root)) if !root.is_empty() => {
                format!("{}/{}", root.trim_end_matches('/'), preset.path.trim_start_matches('/'))
            }
            (Some(_), Some(_)) => preset.path,
            (root, _) => root.unwrap_or_default() + &preset.path,
        };
        Self {
            adapter: preset.adapter,
            path,
            value: preset.value,
            defaults: preset.defaults,
            down_if: preset.down_if,
            exact: self.exact.or(Some(true)),
            fallback_port: self.fallback_port.clone().or(preset.fallback_port),
            framework: Some(framework.into()),
            preset: None,
            root: None,
            ..self.clone()
        }
    }
}

/// Keeps Dubbo's interfaces out of its list of applications. Applications have Curator's format, so a preset for
/// Curator at the same place serves both frameworks.
pub(super) fn arrange_dubbo_applications(mounts: &mut Vec<Mount>) {
    let is_of = |mount: &Mount, name| mount.config.framework.as_deref() == Some(name);
    let Some(index) = mounts
        .iter()
        .position(|it| is_of(it, "dubbo") && !it.has(Placeholder::Url))
    else {
        return;
    };
    let shared = mounts.iter().position(|it| {
        (is_of(it, "curator") || is_of(it, "spring-cloud-zookeeper"))
            && (it.literal_prefix(), &it.namespace) == (mounts[index].literal_prefix(), &mounts[index].namespace)
    });
    mounts[shared.unwrap_or(index)].hides_interfaces = true;
    if shared.is_some() {
        mounts.remove(index);
    }
}
