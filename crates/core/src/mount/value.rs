//! Converts between records and mount values. A read renders a record as the value at its path. A write builds a record
//! from the path and value supplied by the client.

use std::{borrow::Cow, collections::BTreeMap};

use serde_json::{Value as Json, json};

use super::{
    config::{Adapter, MountConfig},
    fields::Fields,
    kept::{AnnotationNames, KEPT_MAX_BYTES, annotate, checksum},
    properties::Properties,
    shape::{Shape, Subject},
    template::{Placeholder, Template, Timestamps},
    url,
};
use crate::model::{
    Instance, InstanceSpec, Status,
    limits::{RECORD_MAX_BYTES, WEIGHT_DEFAULT},
};

/// The maximum size of a value. It exceeds the record size limit, because a record is larger when encoded as JSON.
const VALUE_MAX_BYTES: usize = 2 * RECORD_MAX_BYTES;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ValueFormat {
    shape: Shape,
    /// The members that readers get if nothing is kept for an instance.
    defaults: Option<Shape>,
    down_if: BTreeMap<String, Json>,
    fallback_port: Option<String>,
    default_weight: Option<u32>,
    properties: Properties,
    /// True if values are kept byte for byte.
    pub(super) is_exact: bool,
    /// True if a value is kept even if it could be rendered, to show which mount it came from.
    is_always_kept: bool,
    /// True if only the value tells readers which service an instance belongs to.
    names_service: bool,
    pub(super) annotations: AnnotationNames,
}

/// The contents of a value besides the mapped fields.
#[derive(Default)]
pub(super) struct Unmapped {
    members: Option<Json>,
    is_down: bool,
}

impl ValueFormat {
    pub(super) fn new(adapter: Adapter, config: &MountConfig) -> Result<Self, String> {
        let default = if adapter.has_members() { "{host}:{port}" } else { "" };
        let shape = Shape::new(&config.value.as_ref().map_or(default.into(), |value| json!(value)))?;
        let is_exact_by_default = match adapter {
            Adapter::Etcd | Adapter::Zookeeper | Adapter::RedisHash => false,
            Adapter::RedisZset => !shape.has(Placeholder::Ignored),
            Adapter::RedisSet | Adapter::RedisString | Adapter::RedisObject => true,
        };
        Ok(Self {
            defaults: config.defaults.as_ref().map(Shape::new).transpose()?,
            down_if: config.down_if.clone(),
            fallback_port: config.fallback_port.clone(),
            default_weight: config.default_weight.map(|weight| weight.get().into()),
            properties: Properties::new(config),
            is_exact: config
                .exact
                .unwrap_or(is_exact_by_default && !shape.has(Placeholder::Instance)),
            is_always_kept: config.only_own,
            names_service: !config.path.contains("{service}"),
            annotations: AnnotationNames::new(&json!(adapter), &config.path),
            shape,
        })
    }

    pub(super) fn has(&self, wanted: Placeholder) -> bool {
        self.shape.has(wanted)
    }

    pub(super) fn defaults_have(&self, wanted: Placeholder) -> bool {
        self.defaults.as_ref().is_some_and(|it| it.has(wanted))
    }

    pub(super) fn is_object(&self) -> bool {
        matches!(self.shape, Shape::Object(_))
    }

    /// Returns the template if values are plain text, and not JSON.
    fn as_text(&self) -> Option<&Template> {
        match &self.shape {
            Shape::Text(template) if !template.placeholders().any(Placeholder::is_structured) => Some(template),
            _ => None,
        }
    }

    /// Returns the value as its client wrote it, if it is kept and the record's mapped fields haven't changed since.
    pub(super) fn as_written<'a>(&self, spec: &'a InstanceSpec) -> Option<&'a str> {
        let expected = spec.annotations.get(&self.annotations.checksum)?;
        let text = self.annotations.kept_value(spec)?;
        // Whoever may write a service can set its annotations, which must not pose as another service.
        let is_genuine = || {
            let mut fields = Fields::new(true);
            self.parse(text.as_bytes(), &mut fields).is_ok() && fields.is_of_service(spec)
        };
        let is_current = self.is_exact && *expected == checksum(&self.render_mapped(spec));
        (is_current && (!self.names_service || is_genuine())).then_some(text)
    }

    /// Renders the record's fields, together with the members that are kept for it.
    pub(super) fn render(&self, instance: &Instance, times: Timestamps) -> String {
        let kept = self.annotations.kept_value(&instance.spec);
        let spec = match kept {
            Some(_) => Cow::Borrowed(&instance.spec),
            None => self.properties.adapt(&instance.spec),
        };
        let subject = Subject {
            spec: &spec,
            instance: Some(instance),
            times,
        };
        let mut document: Json = kept
            .and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default();
        if let Some(defaults) = self.defaults.as_ref().filter(|_| kept.is_none()) {
            defaults.render_into(&mut document, subject);
            self.properties.write_secure_port(&spec, &mut document);
        }
        self.render_into(document, subject)
    }

    /// Renders only the record's fields, without timestamps.
    pub(super) fn render_mapped(&self, spec: &InstanceSpec) -> String {
        self.render_into(
            Json::Null,
            Subject {
                spec,
                instance: None,
                times: Timestamps::default(),
            },
        )
    }

    fn render_into(&self, mut document: Json, subject: Subject<'_>) -> String {
        let scaled = self.default_weight.map(|default| InstanceSpec {
            weight: subject.spec.weight.saturating_mul(default).div_ceil(WEIGHT_DEFAULT),
            ..subject.spec.clone()
        });
        let subject = Subject {
            spec: scaled.as_ref().unwrap_or(subject.spec),
            ..subject
        };
        if let Some(template) = self.as_text() {
            return template.render(subject.spec, subject.times);
        }
        self.shape.render_into(&mut document, subject);
        document.to_string()
    }

    /// Parses `value`, and adds the extracted fields to `fields`.
    pub(super) fn parse(&self, value: &[u8], fields: &mut Fields) -> Result<Unmapped, String> {
        let unmapped = self.extract(value, fields)?;
        if fields.get(Placeholder::Port).is_none()
            && let (Some(pointer), Some(members)) = (&self.fallback_port, &unmapped.members)
            && let Some(port) = members.pointer(pointer).filter(|port| !port.is_null())
        {
            fields.replace(Placeholder::Port, port.clone());
        }
        if let (Some(default), Some(weight)) = (
            self.default_weight,
            fields.get(Placeholder::Weight).and_then(Json::as_u64),
        ) {
            let scaled = weight.saturating_mul(WEIGHT_DEFAULT.into()).div_ceil(default.into());
            fields.replace(Placeholder::Weight, scaled.into());
        }
        Ok(unmapped)
    }

    fn extract(&self, value: &[u8], fields: &mut Fields) -> Result<Unmapped, String> {
        if value.len() > VALUE_MAX_BYTES {
            return Err(format!("it exceeds {VALUE_MAX_BYTES} bytes"));
        }
        if let Some(template) = self.as_text() {
            if template.as_placeholder() != Some(Placeholder::Ignored) {
                fields.capture(template, as_utf8(value)?)?;
            }
            return Ok(Unmapped::default());
        }
        let document: Json =
            serde_json::from_slice(value).map_err(|error| format!("the mount expects JSON: {error}"))?;
        if self.is_object() && document.is_null() {
            return Err("the mount expects a JSON object".into());
        }
        let mut conditions = self.down_if.iter();
        Ok(Unmapped {
            is_down: conditions.any(|(pointer, value)| {
                let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
                document.pointer(pointer).is_some_and(|found| values.contains(found))
            }),
            members: self.shape.extract(document, fields)?,
        })
    }

    /// Adds to a record what its fields don't tell about `value`.
    pub(super) fn keep(&self, value: &[u8], unmapped: Unmapped, spec: &mut InstanceSpec) -> Result<(), String> {
        let names = &self.annotations;
        self.properties.read(unmapped.members.as_ref(), spec);
        if unmapped.is_down || url::is_disabled(spec) {
            spec.status = Status::Down;
            annotate(spec, &names.down, "");
        }
        let name = if unmapped.members.is_some() || self.is_always_kept {
            &names.rest
        } else {
            &names.text
        };
        let kept = if self.is_exact {
            let rendered = self.render_mapped(spec);
            if rendered.as_bytes() == value && !self.is_always_kept && self.defaults.is_none() {
                return Ok(());
            }
            annotate(spec, &names.checksum, &checksum(&rendered));
            as_utf8(value)?.to_owned()
        } else if let Some(members) = unmapped.members {
            members.to_string()
        } else {
            return Ok(());
        };
        if kept.len() > KEPT_MAX_BYTES {
            return Err(format!(
                "the mount would keep {} bytes of it; at most {KEPT_MAX_BYTES} are allowed",
                kept.len()
            ));
        }
        annotate(spec, name, &kept);
        Ok(())
    }
}

fn as_utf8(value: &[u8]) -> Result<&str, String> {
    str::from_utf8(value).map_err(|_| "it is not UTF-8".into())
}
