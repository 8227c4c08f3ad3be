//! A digest of the fields that a write sets.
//!
//! The digest is computed once from the client's request and once from the command in the log. The two paths extract
//! the fields independently, so a field that is dropped or altered in between causes a mismatch.

use roster::{
    model::InstanceSpec,
    registry::{Command, Update},
};
use sha2::{Digest as _, Sha256};

use super::digest::{hash_text, number};

/// A field of a request: its name and its value.
pub type RequestField = (&'static str, String);

/// Returns the first eight bytes (big-endian) of the SHA-256 of each instance's fields, sorted by name. Never returns
/// 0, which is reserved for "not recorded".
#[must_use]
pub fn request_digest(instances: impl IntoIterator<Item = Vec<RequestField>>) -> u64 {
    let mut hash = Sha256::new();
    for mut parts in instances {
        parts.sort_unstable();
        hash.update((parts.len() as u64).to_be_bytes());
        for text in parts.iter().flat_map(|(name, value)| [*name, value.as_str()]) {
            hash_text(&mut hash, text);
        }
    }
    number(hash)
}

/// Returns the [`request_digest`] of a command in the log, or 0 if the command doesn't set any instance fields.
#[must_use]
pub fn command_digest(command: &Command) -> u64 {
    match command {
        Command::Register(register) => request_digest([of_instance(&register.instance)]),
        Command::BatchRegister(batch) => request_digest(batch.instances.iter().map(of_instance)),
        Command::Update(update) => request_digest([of_update(update)]),
        Command::Deregister(_)
        | Command::GrantLease { .. }
        | Command::RevokeLease { .. }
        | Command::SetFormat(_)
        | Command::ChangeSettings(_) => 0,
    }
}

fn of_instance(spec: &InstanceSpec) -> Vec<RequestField> {
    let mut parts = vec![
        ("key", spec.key.to_string()),
        ("address", spec.address.to_string()),
        ("weight", spec.weight.to_string()),
        ("region", spec.region.to_string()),
        ("zone", spec.zone.to_string()),
        ("version", spec.version.to_string()),
        ("status", spec.status.name().to_owned()),
        ("incarnation", spec.incarnation.0.to_string()),
    ];
    parts.extend(spec.ports.iter().map(|port| ("port", format!("{port:?}"))));
    parts.extend(spec.tags.iter().map(|tag| ("tag", tag.to_string())));
    parts.extend(
        spec.metadata
            .iter()
            .map(|(name, value)| ("metadata", format!("{name}={value}"))),
    );
    parts
}

fn of_update(update: &Update) -> Vec<RequestField> {
    let mut parts = vec![
        ("key", update.key.to_string()),
        ("incarnation", update.incarnation.0.to_string()),
    ];
    parts.extend(update.status.map(|it| ("status", it.name().to_owned())));
    parts.extend(update.weight.map(|weight| ("weight", weight.to_string())));
    parts.extend(update.version.clone().map(|version| ("version", version)));
    parts.extend(update.add_tags.iter().map(|tag| ("add tag", tag.clone())));
    parts.extend(update.remove_tags.iter().map(|tag| ("remove tag", tag.clone())));
    parts.extend(
        update
            .set_metadata
            .iter()
            .map(|(name, value)| ("metadata", format!("{name}={value}"))),
    );
    parts.extend(
        update
            .remove_metadata
            .iter()
            .map(|name| ("remove metadata", name.clone())),
    );
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_ignores_order_of_fields() {
        let part = |name, value: &str| (name, value.to_owned());
        let one = request_digest([vec![part("zone", "a"), part("weight", "1")]]);
        assert_eq!(request_digest([vec![part("weight", "1"), part("zone", "a")]]), one);
        assert_ne!(request_digest([vec![part("weight", "1")]]), one);
        assert_ne!(request_digest([vec![part("weight", "1"), part("zone", "b")]]), one);
        assert_ne!(
            request_digest([vec![part("zone", "a")], vec![part("weight", "1")]]),
            one
        );
    }
}
