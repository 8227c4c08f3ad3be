//! The etcd key layout and value encoding. The values have the same fields as the instances that `roster bench`
//! registers.

pub(crate) const PREFIX: &str = "/registry/default/";

/// Returns the prefix of a service's keys. The trailing `/` keeps it from matching another service's keys.
pub(crate) fn service_prefix(name: &str) -> String {
    format!("{PREFIX}{name}/")
}

/// Returns the first key of a service, and the key after its last one.
pub(crate) fn service_range(name: &str) -> (String, String) {
    (service_prefix(name), format!("{PREFIX}{name}0"))
}

/// Returns the key of an instance.
pub(crate) fn instance_key(service: &str, id: impl std::fmt::Display) -> String {
    format!("{PREFIX}{service}/{id}")
}

/// Encodes an instance as JSON, as etcd-based registries typically do.
pub(crate) fn encode_value(version: &str) -> String {
    format!(r#"{{"address":"10.1.2.3","ports":[{{"name":"http","number":8080}}],"zone":"z1","version":"{version}"}}"#)
}

/// Extracts the `version` field from a JSON-encoded instance.
pub(crate) fn parse_version(value: &str) -> Option<&str> {
    let (_, rest) = value.split_once(r#""version":""#)?;
    rest.split('"').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_parsed_from_value() {
        assert_eq!(parse_version(&encode_value("3-17-204")), Some("3-17-204"));
        assert_eq!(parse_version("{}"), None);
        let object: serde_json::Value = serde_json::from_str(&encode_value("1.2.3")).expect("JSON");
        assert_eq!(object["version"], "1.2.3");
    }
}
