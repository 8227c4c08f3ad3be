//! Keeps what the framework of an etcd preset writes, although it doesn't fit the preset's mount
//! (docs/design/agent.md).
//!
//! An IPv6 address without brackets is an instance that remembers its key. Anything else is a *stand-in*: a record that
//! is `DOWN`, and that only its own mount shows, with the key and the value as they were written.

use sha2::{Digest as _, Sha256};

use super::{
    Adapter, Mount, annotate,
    fields::Fields,
    kept::KEPT_MAX_BYTES,
    template::{Placeholder, Template},
};
use crate::model::{Instance, InstanceId, InstanceSpec, Status, Text};

/// The annotation that holds the value of a stand-in.
const VALUE: &str = "mount.stand-in";
const NO_ADDRESS: &str = "none.invalid";

pub(super) fn stand_in_value(spec: &InstanceSpec) -> Option<&str> {
    spec.annotations.get(VALUE).map(Text::as_str)
}

/// Returns true if the readers of a mount see the record, provided that it has a path there.
pub fn is_visible(record: &Instance) -> bool {
    record.is_serving() || (stand_in_value(&record.spec).is_some() && !record.marks.drained)
}

/// Keeps stand-ins off the keys of other mounts.
pub(super) fn note_deeper_mounts(mounts: &mut [Mount]) {
    let all = mounts.to_vec();
    for mount in mounts {
        let deeper = all
            .iter()
            .filter(|it| it.adapter == mount.adapter && it.segments.len() > mount.segments.len());
        mount.deeper_prefixes = deeper.map(|it| it.literal_prefix().into()).collect();
    }
}

impl Mount {
    pub(super) fn is_etcd_preset(&self) -> bool {
        self.adapter == Adapter::Etcd && self.is_preset()
    }

    /// Returns true if a stand-in may have a path that starts with `text`, and has more segments than the template.
    pub(super) fn takes_deeper(&self, text: &str) -> bool {
        self.has_stand_ins() && !self.deeper_prefixes.iter().any(|prefix| text.starts_with(prefix))
    }

    fn has_stand_ins(&self) -> bool {
        self.is_etcd_preset() && self.segments.last().and_then(Template::as_placeholder) == Some(Placeholder::Id)
    }

    /// Returns the record for a write that [`Self::parse_record`] rejects, if it has the format of the framework.
    pub fn parse_irregular(&self, path: &str, value: &[u8]) -> Option<InstanceSpec> {
        let mut spec = if self.has_stand_ins() {
            self.stand_in(path, value)?
        } else {
            self.parse_fields(path, value).ok().filter(|_| self.is_etcd_preset())?
        };
        annotate(&mut spec, &self.value.annotations.path, path);
        (self.path_of(&spec)? == path).then_some(spec)
    }

    fn stand_in(&self, path: &str, value: &[u8]) -> Option<InstanceSpec> {
        self.value.parse(value, &mut Fields::new(true)).ok()?;
        let value = str::from_utf8(value).ok().filter(|it| it.len() <= KEPT_MAX_BYTES)?;
        let mut spec = self.empty_stand_in(path)?;
        annotate(&mut spec, VALUE, value);
        Some(spec)
    }

    fn empty_stand_in(&self, path: &str) -> Option<InstanceSpec> {
        let mut fields = Fields::new(true);
        for (segment, text) in self.segments.iter().zip(path.splitn(self.segments.len(), '/')) {
            fields.capture(segment, text).ok()?;
        }
        if InstanceId::parse(fields.get(Placeholder::Id)?.as_str()?).is_err() {
            fields.replace(Placeholder::Id, format!("key-{:.32x}", Sha256::digest(path)).into());
        }
        fields.replace(Placeholder::Host, NO_ADDRESS.into());
        let spec = fields.into_spec(&self.namespace.clone().unwrap_or_default()).ok()?;
        Some(InstanceSpec {
            status: Status::Down,
            ..spec
        })
    }

    /// Returns the path of a record, regardless of the record's status, or `None` if this mount can't represent the
    /// record.
    pub fn path_of(&self, spec: &InstanceSpec) -> Option<String> {
        // Whoever may write a service can set its annotations, so the path must lead back to the record.
        let written = spec.annotations.get(&self.value.annotations.path).map(String::from);
        if stand_in_value(spec).is_some() {
            let is_own = |path: &String| self.empty_stand_in(path).is_some_and(|it| it.key == spec.key);
            return written.filter(|path| self.has_stand_ins() && self.matches_key(path) && is_own(path));
        }
        let rendered = self.render_path(spec)?;
        written
            .filter(|path| *path == rendered.replace(['[', ']'], ""))
            .or(Some(rendered))
    }
}
