//! Replaces the name of a framework with its mounts, which are in `presets.toml`.

use std::collections::BTreeMap;

use serde_json::json;

use super::config::MountConfig;

impl MountConfig {
    /// Returns the mounts of this table's preset, or the table itself if it names none.
    pub(super) fn expand(self) -> Result<Vec<Self>, String> {
        let Some(name) = &self.preset else {
            return Ok(vec![self]);
        };
        let mut presets: BTreeMap<String, Vec<Self>> =
            toml::from_str(include_str!("presets.toml")).expect("the presets are valid");
        let Some(mut mounts) = presets.remove(&name.to_ascii_lowercase().replace(['_', ' '], "-")) else {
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
        Ok(mounts.into_iter().map(|mount| self.customize(mount)).collect())
    }

    fn customize(&self, preset: Self) -> Self {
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
            preset: None,
            root: None,
            ..self.clone()
        }
    }
}
