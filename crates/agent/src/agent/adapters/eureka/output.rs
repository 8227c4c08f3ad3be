//! Encodes responses. Lists are encoded one instance at a time, so that they fail as soon as they are too large.

use std::{cell::OnceCell, sync::Arc};

use serde_json::{Value as Json, json};

use super::{
    instance_info::{AMAZON, InstanceInfo, InstanceStatus, PortInfo, TEXT_FIELDS},
    record, xml,
};
use crate::{
    agent::{
        error::{Error, Result},
        limits::memory::RESPONSE_MAX_BYTES,
        policy::{OPEN, Policy},
    },
    model::Instance,
};

/// A larger instance is rendered for each response, which bounds the memory for texts.
const KEPT_TEXT_MAX_BYTES: usize = 4 << 10;

#[cfg(test)]
thread_local! {
    /// The number of instances that this thread has rendered.
    pub(super) static RENDERINGS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Format {
    Json,
    Xml,
}

impl Format {
    pub(super) fn content_type(self) -> &'static str {
        self.choose("application/json", "application/xml")
    }

    fn choose<T>(self, json: T, xml: T) -> T {
        match self {
            Self::Json => json,
            Self::Xml => xml,
        }
    }
}

/// An instance with its text for lists. Each format is rendered when a list first needs it.
pub(super) struct Element {
    pub(super) record: Arc<Instance>,
    is_deleted: bool,
    json: OnceCell<Box<str>>,
    xml: OnceCell<Box<str>>,
}

impl Element {
    pub(super) fn new(record: Arc<Instance>) -> Self {
        Self {
            record,
            is_deleted: false,
            json: OnceCell::new(),
            xml: OnceCell::new(),
        }
    }

    /// Returns the element that reports the instance's removal in a delta.
    pub(super) fn into_deleted(self) -> Self {
        Self {
            is_deleted: true,
            ..Self::new(self.record)
        }
    }

    /// Drops the texts. Call it when the policy has changed.
    pub(super) fn clear(&mut self) {
        self.json.take();
        self.xml.take();
    }

    fn write_to(&self, output: &mut String, format: Format, policy: &Policy) {
        let cell = format.choose(&self.json, &self.xml);
        if let Some(text) = cell.get() {
            return output.push_str(text);
        }
        let text = self.render(format, policy);
        output.push_str(&text);
        if text.len() <= KEPT_TEXT_MAX_BYTES {
            cell.get_or_init(|| text.into_boxed_str());
        }
    }

    fn render(&self, format: Format, policy: &Policy) -> String {
        let mut instance = describe(format, policy, &self.record);
        if self.is_deleted {
            instance["actionType"] = "DELETED".into();
        }
        let mut text = String::new();
        write_value(&mut text, format, "instance", &instance);
        text
    }
}

/// An instance in a list.
pub(super) struct Item<'a> {
    pub(super) app: &'a str,
    pub(super) element: &'a Element,
}

/// Encodes a list that is sorted by application.
pub(super) fn applications(
    format: Format,
    policy: &Policy,
    version: u64,
    hash_code: &str,
    items: &[Item<'_>],
) -> Result<String> {
    let mut output = format.choose(
        format!(r#"{{"applications":{{"versions__delta":"{version}","apps__hashcode":"{hash_code}","application":["#),
        format!(
            "<applications><versions__delta>{version}</versions__delta><apps__hashcode>{hash_code}</apps__hashcode>"
        ),
    );
    for (index, items) in items.chunk_by(|a, b| a.app == b.app).enumerate() {
        output.extend((index > 0).then(|| format.choose(",", "")));
        write_application(&mut output, format, policy, items[0].app, items)?;
    }
    Ok(output + format.choose("]}}", "</applications>"))
}

pub(super) fn application(format: Format, policy: &Policy, app: &str, items: &[Item<'_>]) -> Result<String> {
    let mut output = format.choose(r#"{"application":"#, "").to_owned();
    write_application(&mut output, format, policy, app, items)?;
    Ok(output + format.choose("}", ""))
}

pub(super) fn instance(format: Format, policy: &Policy, record: &Instance) -> String {
    let mut output = format.choose(r#"{"instance":"#, "").to_owned();
    write_value(&mut output, format, "instance", &describe(format, policy, record));
    output + format.choose("}", "")
}

/// Returns an element of the list of instances, for `roster import --copy-back`.
pub fn instance_to_eureka(record: &Instance) -> Json {
    describe(Format::Json, &OPEN, record)
}

fn write_application(
    output: &mut String,
    format: Format,
    policy: &Policy,
    app: &str,
    items: &[Item<'_>],
) -> Result<()> {
    output.push_str(format.choose(r#"{"name":"#, "<application>"));
    write_value(output, format, "name", &app.into());
    output.push_str(format.choose(r#","instance":["#, ""));
    for (index, item) in items.iter().enumerate() {
        output.extend((index > 0).then(|| format.choose(",", "")));
        item.element.write_to(output, format, policy);
        if output.len() >= RESPONSE_MAX_BYTES {
            let limit = RESPONSE_MAX_BYTES >> 20;
            return Err(Error::Invalid(format!(
                "the response would exceed {limit} MiB: select an application or a VIP"
            )));
        }
    }
    output.push_str(format.choose("]}", "</application>"));
    Ok(())
}

fn write_value(output: &mut String, format: Format, element: &str, value: &Json) {
    match format {
        Format::Json => output.push_str(&value.to_string()),
        Format::Xml => xml::write(output, element, value),
    }
}

/// Returns the fields of an instance. Some numbers and booleans are text, as in Eureka's responses.
fn describe(format: Format, policy: &Policy, record: &Instance) -> Json {
    #[cfg(test)]
    RENDERINGS.set(RENDERINGS.get() + 1);
    let InstanceInfo {
        name,
        host_name,
        ip_address,
        port,
        secure_port,
        status,
        overridden_status,
        country_id,
        data_center,
        data_center_metadata,
        renewal_interval_s,
        duration_s,
        is_discovery_server,
        last_dirty_ms,
        mut metadata,
        mut texts,
    } = record::served(record, policy);
    let describe_port = |port: PortInfo| json!({ "$": port.number, "@enabled": port.is_enabled.to_string() });
    let data_center = if data_center == AMAZON {
        json!({ "@class": "com.netflix.appinfo.AmazonInfo", "name": data_center, "metadata": data_center_metadata })
    } else {
        json!({ "@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", "name": data_center })
    };
    metadata.remove(xml::CLASS);
    if metadata.is_empty() {
        metadata.insert(xml::CLASS.into(), "java.util.Collections$EmptyMap".into());
    }
    let mut instance = json!({
        "instanceId": name.id, "app": name.app, "hostName": host_name, "ipAddr": ip_address, "status": status,
        "port": describe_port(port), "securePort": describe_port(secure_port),
        "countryId": country_id, "dataCenterInfo": data_center, "metadata": metadata,
        "isCoordinatingDiscoveryServer": is_discovery_server.to_string(),
        "lastUpdatedTimestamp": record.updated_at_ms.to_string(), "lastDirtyTimestamp": last_dirty_ms.to_string(),
        "actionType": if record.create_revision == record.mod_revision { "ADDED" } else { "MODIFIED" },
    });
    instance["leaseInfo"] = json!({
        "renewalIntervalInSecs": renewal_interval_s, "durationInSecs": duration_s, "evictionTimestamp": 0,
        "registrationTimestamp": record.registered_at_ms, "lastRenewalTimestamp": record.updated_at_ms,
        "serviceUpTimestamp": if status == InstanceStatus::Starting { 0 } else { record.registered_at_ms },
    });
    instance[format.choose("overriddenStatus", "overriddenstatus")] =
        json!(overridden_status.unwrap_or(InstanceStatus::Unknown));
    for (field, text) in TEXT_FIELDS.into_iter().filter_map(|field| texts.remove_entry(field)) {
        instance[field] = text.into();
    }
    instance
}
