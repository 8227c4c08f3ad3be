//! A digest of the fields that a write sets.
//!
//! The digest is computed once from the client's request and once from the command in the log. The two paths extract
//! the fields independently, so a field that is dropped or altered in between causes a mismatch.

use roster_core::{
    model::InstanceSpec,
    registry::{Command, Update},
};
use sha2::{Digest as _, Sha256};

use super::digest::{hash_text, truncated_hash};

/// A field of a request: its name and its value.
pub type RequestField = (&'static str, String);

/// Computes a single SHA-256 over the fields of all instances and returns its first eight bytes as a big-endian number.
/// Each instance's fields are sorted by name before hashing. Never returns 0, which is reserved for "not recorded".
#[must_use]
pub fn request_digest(instances: impl IntoIterator<Item = Vec<RequestField>>) -> u64 {
    let mut hash = Sha256::new();
    for mut fields in instances {
        fields.sort_unstable();
        hash.update((fields.len() as u64).to_be_bytes());
        for text in fields.iter().flat_map(|(name, value)| [*name, value.as_str()]) {
            hash_text(&mut hash, text);
        }
    }
    truncated_hash(hash)
}

/// Returns the request digest of a command in the log, or 0 if the command doesn't set any instance fields.
#[must_use]
pub fn command_digest(command: &Command) -> u64 {
    match command {
        Command::Register(register) => request_digest([instance_fields(&register.instance)]),
        Command::BatchRegister(batch) => request_digest(batch.instances.iter().map(instance_fields)),
        Command::Update(update) => request_digest([update_fields(update)]),
        Command::Deregister(_)
        | Command::GrantLease { .. }
        | Command::RevokeLease { .. }
        | Command::GrantOwnedLease { .. }
        | Command::ChangeAccess(_)
        | Command::SetFormat(_)
        | Command::BatchDeregister(_)
        | Command::Txn(_)
        | Command::Zookeeper(_)
        | Command::Compact(_)
        | Command::EraseKeyVersions(_)
        | Command::Drain(_)
        | Command::Undrain(_)
        | Command::SetRule { .. }
        | Command::ClearRule { .. }
        | Command::Dismiss(_)
        | Command::AnnounceMemberChange(_)
        | Command::ChangeSettings(_) => 0,
    }
}

fn instance_fields(spec: &InstanceSpec) -> Vec<RequestField> {
    let mut fields = vec![
        ("key", spec.key.to_string()),
        ("address", spec.address.to_string()),
        ("weight", spec.weight.to_string()),
        ("region", spec.region.to_string()),
        ("zone", spec.zone.to_string()),
        ("version", spec.version.to_string()),
        ("status", spec.status.name().to_owned()),
        ("incarnation", spec.incarnation.0.to_string()),
    ];
    fields.extend(spec.ports.iter().map(|port| ("port", format!("{port:?}"))));
    fields.extend(spec.tags.iter().map(|tag| ("tag", tag.to_string())));
    fields.extend(
        spec.metadata
            .iter()
            .map(|(name, value)| ("metadata", format!("{name}={value}"))),
    );
    fields
}

fn update_fields(update: &Update) -> Vec<RequestField> {
    let mut fields = vec![
        ("key", update.key.to_string()),
        ("incarnation", update.incarnation.0.to_string()),
    ];
    fields.extend(update.status.map(|it| ("status", it.name().to_owned())));
    fields.extend(update.weight.map(|weight| ("weight", weight.to_string())));
    fields.extend(update.version.clone().map(|version| ("version", version)));
    fields.extend(update.add_tags.iter().map(|tag| ("add tag", tag.clone())));
    fields.extend(update.remove_tags.iter().map(|tag| ("remove tag", tag.clone())));
    fields.extend(
        update
            .set_metadata
            .iter()
            .map(|(name, value)| ("metadata", format!("{name}={value}"))),
    );
    fields.extend(
        update
            .remove_metadata
            .iter()
            .map(|name| ("remove metadata", name.clone())),
    );
    fields
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_ignores_field_order() {
        let field = |name, value: &str| (name, value.to_owned());
        let baseline = request_digest([vec![field("zone", "a"), field("weight", "1")]]);
        assert_eq!(
            request_digest([vec![field("weight", "1"), field("zone", "a")]]),
            baseline
        );
        assert_ne!(request_digest([vec![field("weight", "1")]]), baseline);
        assert_ne!(
            request_digest([vec![field("weight", "1"), field("zone", "b")]]),
            baseline
        );
        assert_ne!(
            request_digest([vec![field("zone", "a")], vec![field("weight", "1")]]),
            baseline
        );
    }
}
