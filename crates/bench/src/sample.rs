//! The sample instance that benchmarks register. Its size is typical of real instances.

use roster_api::v1;

/// Returns an instance with the given key and typical field values.
#[must_use]
pub fn sample_instance(key: v1::InstanceKey) -> v1::Instance {
    v1::Instance {
        key: Some(key),
        address: "10.1.2.3".into(),
        ports: vec![v1::Port {
            name: "http".into(),
            number: 8_080,
            ..Default::default()
        }],
        zone: "z1".into(),
        version: "1.2.3".into(),
        ..Default::default()
    }
}
