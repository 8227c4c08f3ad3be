//! Translates the properties that frameworks spell in their own way: TLS, the zone, the version and the scheme of a port.

use std::borrow::Cow;

use serde_json::Value as Json;

use super::config::MountConfig;
use crate::model::{HTTPS, InstanceSpec, Port, VERSION_KEY, ZONE_KEY, limits::LABEL_MAX_BYTES};

/// Kratos only calls the endpoints that have its client's scheme.
const KRATOS_SCHEMES: [&str; 2] = ["grpc", "http"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Properties {
    secure_port: Option<String>,
    has_labels_in_metadata: bool,
    needs_schemes: bool,
}

impl Properties {
    pub(super) fn new(config: &MountConfig) -> Self {
        Self {
            secure_port: config.secure_port.clone(),
            has_labels_in_metadata: config.framework.is_some(),
            needs_schemes: config.framework.as_deref() == Some("kratos"),
        }
    }

    /// Completes a record that a client has written. `members` are the parts of its value that no placeholder maps.
    pub(super) fn read(&self, members: Option<&Json>, spec: &mut InstanceSpec) {
        for (key, field) in [(ZONE_KEY, &mut spec.zone), (VERSION_KEY, &mut spec.version)] {
            let label = spec.metadata.get(key).filter(|it| it.len() <= LABEL_MAX_BYTES);
            if let Some(label) = label.filter(|_| self.has_labels_in_metadata && field.is_empty()) {
                *field = label.clone();
            }
        }
        let Some(number) = members.and_then(|members| self.secure_port_in(members)) else {
            return;
        };
        let mut ports = spec.ports.to_vec();
        match ports.iter_mut().find(|port| port.number == number) {
            Some(port) => port.protocol = HTTPS.into(),
            None => ports.push(Port {
                name: HTTPS.into(),
                number,
                protocol: "".into(),
                address: "".into(),
            }),
        }
        spec.ports = ports.into();
    }

    fn secure_port_in(&self, members: &Json) -> Option<u16> {
        let number = members.pointer(self.secure_port.as_ref()?)?.as_u64()?;
        u16::try_from(number).ok().filter(|number| *number > 0)
    }

    /// Returns the record of another protocol as this mount's framework would have written it.
    pub(super) fn adapt<'a>(&self, spec: &'a InstanceSpec) -> Cow<'a, InstanceSpec> {
        let mut adapted = Cow::Borrowed(spec);
        if self.has_labels_in_metadata && !spec.zone.is_empty() && spec.metadata.get(ZONE_KEY).is_none() {
            let zone = (ZONE_KEY.into(), spec.zone.clone());
            adapted.to_mut().metadata = spec.metadata.iter().cloned().chain([zone]).collect();
        }
        if let [port] = &*spec.ports
            && self.needs_schemes
            && port.name.is_empty()
        {
            let named = KRATOS_SCHEMES.map(|scheme| Port {
                name: scheme.into(),
                ..port.clone()
            });
            adapted.to_mut().ports = named.into();
        }
        adapted
    }

    /// Puts the port on which a record speaks TLS into the defaults of its value.
    pub(super) fn write_secure_port(&self, spec: &InstanceSpec, defaults: &mut Json) {
        if let Some(port) = spec.ports.iter().find(|port| port.speaks(HTTPS))
            && let Some(member) = self.secure_port.as_ref().and_then(|it| defaults.pointer_mut(it))
        {
            *member = port.number.into();
        }
    }
}
