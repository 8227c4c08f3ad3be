//! Replaces the name of a framework with its mounts, which are in `presets.toml`.

use std::{collections::BTreeMap, sync::LazyLock};

use serde_json::json;

use super::{Adapter, Mount, config::MountConfig, template::Placeholder};

fn presets() -> BTreeMap<String, Vec<MountConfig>> {
    toml::from_str(include_str!("presets.toml")).expect("the presets are valid")
}

/// Returns the presets that would make an instance of this path and value.
pub fn fitting_presets(adapter: Adapter, path: &str, value: &[u8]) -> Vec<&'static str> {
    static MOUNTS: LazyLock<Vec<Mount>> = LazyLock::new(|| {
        let mut mounts = Vec::new();
        for (name, configs) in presets() {
            let configs = configs
                .into_iter()
                .map(|it| MountConfig::default().customize(it, &name));
            mounts.extend(configs.map(|config| Mount::new(config).expect("the presets are valid")));
        }
        mounts
    });
    let candidates = MOUNTS.iter().filter(|it| it.adapter == adapter && it.resembles(path));
    let fitting = candidates.filter(|mount| mount.parse_record(path, value).is_ok());
    fitting.filter_map(|mount| mount.config.framework.as_deref()).collect()
}

impl MountConfig {
    /// Returns the mounts of this table's preset, or the table itself if it names none.
    pub(super) fn expand(self) -> Result<Vec<Self>, String> {
        let Some(name) = &self.preset else {
            return Ok(vec![self]);
        };
        let mut presets = presets();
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
            expire: self.expire.or(preset.expire),
            exact: self.exact.or(Some(true)),
            fallback_port: self.fallback_port.clone().or(preset.fallback_port),
            secure_port: self.secure_port.clone().or(preset.secure_port),
            container_parents: self.container_parents || preset.container_parents,
            default_weight: self.default_weight.or(preset.default_weight),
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
