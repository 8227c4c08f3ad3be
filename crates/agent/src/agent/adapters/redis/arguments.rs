//! Parses the arguments of commands.

use std::time::{Duration, UNIX_EPOCH};

use super::{
    glob::{check_length, matches_glob},
    resp::Reply,
};
use crate::{
    agent::error::{Error, Result},
    model::Ttl,
    wire::text::truncate,
};

pub(super) const SECONDS: Duration = Duration::from_secs(1);
pub(super) const MILLISECONDS: Duration = Duration::from_millis(1);
const WRITES: [&str; 18] = [
    "del",
    "eval",
    "evalsha",
    "expire",
    "hdel",
    "hmset",
    "hset",
    "pexpire",
    "psetex",
    "sadd",
    "set",
    "setex",
    "setnx",
    "srem",
    "unlink",
    "zadd",
    "zrem",
    "zremrangebyscore",
];

pub(super) struct Command {
    /// The name in lower case.
    pub(super) name: String,
    arguments: Vec<String>,
}

impl Command {
    pub(super) fn parse(request: Vec<Vec<u8>>) -> Result<Self> {
        let words: Result<Vec<_>, _> = request.into_iter().map(String::from_utf8).collect();
        let words = words.ok().filter(|words| !words.is_empty());
        let mut arguments = words.ok_or_else(|| Error::Invalid("expected a command with arguments in UTF-8".into()))?;
        let name = truncate(&arguments.remove(0)).to_ascii_lowercase();
        Ok(Self { name, arguments })
    }

    pub(super) fn arguments(&self) -> Vec<&str> {
        self.arguments.iter().map(String::as_str).collect()
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.arguments.iter().map(|text| size_of::<String>() + text.len()).sum()
    }
}

/// The options of SCAN and its variants. The first reply has all results, which the hint COUNT allows.
pub(super) struct ScanOptions {
    pub(super) pattern: String,
    /// The type of the keys.
    pub(super) kind: Option<String>,
}

impl ScanOptions {
    pub(super) fn parse(command: &str, arguments: &[&str]) -> Result<Self> {
        let Some((pairs, [])) = arguments.get(1..).map(<[_]>::as_chunks::<2>) else {
            return Err(unknown_command(command));
        };
        let mut options = Self {
            pattern: "*".into(),
            kind: None,
        };
        for [option, value] in pairs {
            match option.to_ascii_lowercase().as_str() {
                "match" => options.pattern = (*value).into(),
                "type" if command == "scan" => options.kind = Some(value.to_ascii_lowercase()),
                "count" => {}
                _ => return Err(unknown_command(command)),
            }
        }
        check_length(&options.pattern).map(|()| options)
    }

    /// Returns the reply for the fields or members of a key, each with its value if it has one.
    pub(super) fn reply(&self, items: impl Iterator<Item = (String, Option<String>)>) -> Reply {
        let matching = items.filter(|(name, _)| matches_glob(&self.pattern, name));
        Reply::Array(vec![
            "0".into(),
            matching
                .flat_map(|(name, value)| [Some(name), value])
                .flatten()
                .collect(),
        ])
    }
}

/// Returns the Unix time, to which scores refer.
pub(super) fn now() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

pub(super) fn syntax_error() -> Error {
    Error::Invalid("syntax error".into())
}

/// Returns true if the command may change a key.
pub(super) fn is_write(command: &str) -> bool {
    WRITES.contains(&command)
}

pub(super) fn is_one_of(word: &str, names: &[&str]) -> bool {
    names.iter().any(|name| word.eq_ignore_ascii_case(name))
}

pub(super) fn parse_integer(text: &str) -> Result<i64> {
    (text.parse()).map_err(|_| Error::Invalid("value is not an integer or out of range".into()))
}

/// Parses a TTL. Returns `None` if the TTL is zero or negative, which means that it has already expired.
pub(super) fn parse_ttl(text: &str, unit: Duration) -> Result<Option<Ttl>> {
    let count = u128::try_from(parse_integer(text)?).ok().filter(|count| *count > 0);
    let ttl = count.map(|count| Ttl::from_ms((count * unit.as_millis()).try_into().unwrap_or(u64::MAX)));
    ttl.transpose()
        .map_err(|_| Error::Invalid("invalid expire time: expected at least 1 s and at most 24 h".into()))
}

pub(super) fn unknown_command(name: &str) -> Error {
    let supported = "Roster supports only a subset of Redis commands, for service discovery";
    Error::Invalid(format!(
        "unknown command '{name}', or unsupported arguments: {supported}"
    ))
}
