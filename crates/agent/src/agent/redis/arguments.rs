//! Parses the arguments of commands.

use crate::{
    agent::error::{Error, Result},
    model::Ttl,
};

pub(super) fn is_one_of(word: &str, names: &[&str]) -> bool {
    names.iter().any(|name| word.eq_ignore_ascii_case(name))
}

pub(super) fn parse_integer(text: &str) -> Result<i64> {
    (text.parse()).map_err(|_| Error::Invalid("value is not an integer or out of range".into()))
}

/// Parses a TTL in seconds. Returns `None` if the TTL is zero or negative, which means that it has already expired.
pub(super) fn parse_ttl(seconds: &str) -> Result<Option<Ttl>> {
    let seconds = u64::try_from(parse_integer(seconds)?)
        .ok()
        .filter(|seconds| *seconds > 0);
    let ttl = seconds
        .map(|seconds| Ttl::from_ms(seconds.saturating_mul(1_000)))
        .transpose();
    ttl.map_err(|_| Error::Invalid("invalid expire time: expected at most 24 h".into()))
}

pub(super) fn unknown_command(name: &str) -> Error {
    let supported = "Roster supports only a subset of Redis commands, for service discovery";
    Error::Invalid(format!(
        "unknown command '{name}', or unsupported arguments: {supported}"
    ))
}
