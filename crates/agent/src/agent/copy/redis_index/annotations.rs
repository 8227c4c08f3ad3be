//! The annotations with which Redis's adapter marks its records.

use crate::model::{
    Instance, Text,
    annotations::{EXPIRED, LINGER},
};

/// Holds the number of the database in which a record was written. All databases show the records without it.
pub(in crate::agent) const DATABASE_ANNOTATION: &str = "redis.db";

pub(in crate::agent) fn database_of(record: &Instance) -> Option<&str> {
    record.spec.annotations.get(DATABASE_ANNOTATION).map(Text::as_str)
}

pub(in crate::agent) fn has_expired(record: &Instance) -> bool {
    record.spec.annotations.get(EXPIRED).is_some()
}

/// Returns true if only the record's own host renews it.
pub(in crate::agent) fn is_tied(record: &Instance) -> bool {
    record.spec.annotations.get(LINGER).is_some() || has_expired(record)
}
