//! Determines the log format that a command needs. A node proposes no command before that format is active (ADR 16).

use super::{AccessChange, Command, CompareTarget, Format, KeyWrite, Txn};
use crate::model::{Grant, limits::TTL_MAX_MS};

/// The largest value in format 1. Its nodes can't read a snapshot item of more than 1 MiB.
const FIRST_VALUE_MAX_BYTES: usize = 512 << 10;

impl Command {
    /// Returns the format that the command needs and the feature that needs it, or `None` if any format will do.
    pub fn required_format(&self) -> Option<(u32, &'static str)> {
        let feature = match self {
            Self::Register(register) => (!register.instance.annotations.is_empty()).then_some("an annotation"),
            Self::BatchRegister(batch) => {
                let mut instances = batch.instances.iter();
                instances
                    .any(|spec| !spec.annotations.is_empty())
                    .then_some("an annotation")
            }
            Self::GrantLease { lease_id, ttl } | Self::GrantOwnedLease { lease_id, ttl, .. } => {
                let id = lease_id.filter(|id| !id.is_caller_chosen()).map(|_| "this lease id");
                id.or((ttl.as_ms() > TTL_MAX_MS).then_some("a TTL of more than 24 h"))
            }
            Self::Txn(txn) if txn.all_writes().any(KeyWrite::ends_step) => {
                return Some((Format::FOURTH, "a transaction with steps"));
            }
            Self::Txn(txn) => second_format_feature(txn),
            Self::Compact(_) => Some("compaction on all nodes"),
            Self::ChangeAccess(AccessChange::CreateToken(token)) if token.grants.contains(&Grant::Backups) => {
                return Some((Format::FOURTH, "a token for backups"));
            }
            Self::ChangeAccess(change) => return third_format_feature(change).map(|feature| (Format::THIRD, feature)),
            Self::Dismiss(_) => return Some((Format::THIRD, "dismissing a lost service")),
            Self::AnnounceMemberChange(_) => return Some((Format::FOURTH, "the author of a change of members")),
            Self::Deregister(deregister) => {
                let failure = deregister.failure.as_ref();
                return failure.map(|_| (Format::FOURTH, "the failure of an instance"));
            }
            Self::BatchDeregister(batch) if batch.iter().any(|it| it.failure.is_some()) => {
                return Some((Format::FOURTH, "the failure of an instance"));
            }
            Self::ChangeSettings(change) => {
                return change
                    .versioned_keys
                    .as_ref()
                    .map(|_| (Format::THIRD, "the setting versioned-keys"));
            }
            Self::Update(_)
            | Self::BatchDeregister(_)
            | Self::RevokeLease { .. }
            | Self::SetFormat(_)
            | Self::Drain(_)
            | Self::Undrain(_) => None,
        };
        feature.map(|feature| (Format::SECOND, feature))
    }
}

fn second_format_feature(txn: &Txn) -> Option<&'static str> {
    if txn.min_revision.0 > 0 {
        return Some("an import");
    }
    let mut targets = txn.compares.iter().map(|compare| &compare.target);
    if targets.any(|target| matches!(target, CompareTarget::LockDelayed(_))) {
        return Some("Consul's KV store");
    }
    txn.success.iter().chain(&txn.failure).find_map(|write| match write {
        KeyWrite::Nested(_) => Some("a nested comparison"),
        KeyWrite::Put(put) if put.attributes.is_some() => Some("Consul's KV store"),
        KeyWrite::Put(put) if put.origin.is_some() => Some("an import"),
        KeyWrite::Put(put) => {
            (put.value.as_ref()?.len() > FIRST_VALUE_MAX_BYTES).then_some("a value of more than 512 KiB")
        }
        KeyWrite::Delete(_) | KeyWrite::NextRevision => None,
    })
}

fn third_format_feature(change: &AccessChange) -> Option<&'static str> {
    match change {
        AccessChange::CreateToken(token) => token.valid_for_ms.map(|_| "a token that expires"),
        AccessChange::ExpireToken(_) => Some("a token that expires"),
        AccessChange::CutOffToken(_) => Some("deregistering a token's services"),
        AccessChange::RevokeToken(_) | AccessChange::SetAnonymous(_) => None,
    }
}
