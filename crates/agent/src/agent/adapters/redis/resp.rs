//! The Redis protocol: commands, which are arrays of strings, and replies in RESP2 and RESP3.

use std::{fmt::Write as _, io};

use bytes::{Buf as _, BytesMut};

use crate::{
    agent::{
        error::Error,
        limits::connection::{REQUEST_MAX_BYTES, malformed},
    },
    wire::text::parse_digits,
};

const ARGUMENTS_MAX: usize = 1_024;
const COMBINED_REPLY_MAX_BYTES: usize = 16 << 20;
const LENGTH_LINE_MAX_BYTES: usize = 16;

/// Decodes the next command and removes it from the buffer. Returns `None` if the command is incomplete.
///
/// Anything but an array of strings is an error. Redis also accepts inline commands (lines of text), but supporting
/// them would let a web page embed commands in the body of an HTTP request.
pub fn decode(buffer: &mut BytesMut) -> io::Result<Option<Vec<Vec<u8>>>> {
    let mut rest = &buffer[..];
    let Some(count) = read_length(&mut rest, b'*', ARGUMENTS_MAX)? else {
        return Ok(None);
    };
    let mut arguments = Vec::new();
    for _ in 0..count {
        let Some(length) = read_length(&mut rest, b'$', REQUEST_MAX_BYTES)? else {
            return Ok(None);
        };
        let Some(bytes) = rest.split_off(..length + 2) else {
            return Ok(None);
        };
        arguments.push(
            bytes
                .strip_suffix(b"\r\n")
                .ok_or_else(|| malformed("expected CRLF after a bulk string"))?,
        );
    }
    let arguments = arguments.into_iter().map(Vec::from).collect();
    let length = buffer.len() - rest.len();
    buffer.advance(length);
    Ok(Some(arguments))
}

fn read_length(rest: &mut &[u8], marker: u8, limit: usize) -> io::Result<Option<usize>> {
    if rest.first().is_some_and(|first| *first != marker) {
        return Err(malformed("expected an array of strings"));
    }
    let end = rest.iter().take(LENGTH_LINE_MAX_BYTES).position(|byte| *byte == b'\n');
    if end.is_none() && rest.len() < LENGTH_LINE_MAX_BYTES {
        return Ok(None);
    }
    let line = end.and_then(|end| rest.split_off(..=end)?[1..].strip_suffix(b"\r\n"));
    let length = line.and_then(|digits| parse_digits(str::from_utf8(digits).ok()?));
    let length = length.filter(|length| *length <= limit);
    length
        .map(Some)
        .ok_or_else(|| malformed("a length is invalid or too large"))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Version {
    Resp2,
    Resp3,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Reply {
    Status(&'static str),
    /// An error message. Its first word is the error code, such as `ERR`.
    Error(String),
    Integer(i64),
    Double(f64),
    Text(String),
    Null,
    Array(Vec<Self>),
    Set(Vec<Self>),
    Map(Vec<(Self, Self)>),
    /// Members with their scores.
    Pairs(Vec<(Self, Self)>),
    /// Pub/sub messages, each of which is encoded as a separate push frame.
    Pushes(Vec<Vec<Self>>),
}

impl Reply {
    pub(super) const OK: Self = Self::Status("OK");

    pub(super) fn count(count: usize) -> Self {
        Self::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    fn size_bytes(&self) -> usize {
        let contents = match self {
            Self::Text(text) => text.len(),
            Self::Array(items) | Self::Set(items) => items.iter().map(Self::size_bytes).sum(),
            Self::Map(pairs) | Self::Pairs(pairs) => pairs.iter().map(|(a, b)| a.size_bytes() + b.size_bytes()).sum(),
            _ => 0,
        };
        size_of::<Self>() + contents
    }

    pub(super) fn encode(self, version: Version, out: &mut String) {
        let is_resp3 = version == Version::Resp3;
        let mut aggregate = |marker, length: usize, items: Vec<Self>| {
            write_line(
                out,
                if is_resp3 { marker } else { '*' },
                if is_resp3 { length } else { items.len() },
            );
            items.into_iter().for_each(|item| item.encode(version, out));
        };
        let flatten = |pairs: Vec<(Self, Self)>| pairs.into_iter().flat_map(<[_; 2]>::from).collect();
        match self {
            Self::Array(items) => aggregate('*', items.len(), items),
            Self::Set(items) => aggregate('~', items.len(), items),
            Self::Pairs(pairs) if is_resp3 => {
                aggregate(
                    '*',
                    pairs.len(),
                    pairs.into_iter().map(|(a, b)| Self::Array(vec![a, b])).collect(),
                );
            }
            Self::Map(pairs) | Self::Pairs(pairs) => aggregate('%', pairs.len(), flatten(pairs)),
            Self::Pushes(messages) => messages
                .into_iter()
                .for_each(|items| aggregate('>', items.len(), items)),
            Self::Status(text) => write_line(out, '+', text),
            Self::Error(text) => write_line(out, '-', text.replace(char::is_control, " ")),
            Self::Integer(number) => write_line(out, ':', number),
            Self::Double(number) if is_resp3 => write_line(out, ',', number),
            Self::Double(number) => Self::Text(number.to_string()).encode(version, out),
            Self::Text(text) => write_line(out, '$', format_args!("{}\r\n{text}", text.len())),
            Self::Null => out.push_str(if is_resp3 { "_\r\n" } else { "$-1\r\n" }),
        }
    }
}

fn write_line(out: &mut String, marker: char, contents: impl std::fmt::Display) {
    write!(out, "{marker}{contents}\r\n").expect("writing to a string can't fail");
}

/// Limits a reply that combines others, because a short request can repeat a large key.
#[derive(Default)]
pub(super) struct SizeLimit(usize);

impl SizeLimit {
    pub(super) fn admit(&mut self, part: Reply) -> Result<Reply, Error> {
        self.0 += part.size_bytes();
        if self.0 > COMBINED_REPLY_MAX_BYTES {
            return Err(Error::Invalid("the reply is too large: ask for fewer keys".into()));
        }
        Ok(part)
    }
}

impl From<Error> for Reply {
    fn from(error: Error) -> Self {
        Self::Error(match error {
            Error::Invalid(text) if text.starts_with("WRONGTYPE ") || text.starts_with("NOSCRIPT ") => text,
            // Clients match on the starts of these texts.
            Error::NoToken => format!("NOAUTH Authentication required. Send a token as the password: {error}"),
            Error::UnknownToken => format!("WRONGPASS invalid username-password pair: {error}"),
            error if error.is_full() => format!("OOM {error}"),
            error if error.is_temporary() => format!("TRYAGAIN {error}"),
            error if error.is_not_allowed() => format!("NOPERM {error}"),
            error => format!("ERR {error}"),
        })
    }
}

impl From<&str> for Reply {
    fn from(text: &str) -> Self {
        Self::Text(text.into())
    }
}

impl From<String> for Reply {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl<T: Into<Self>> From<Option<T>> for Reply {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, T::into)
    }
}

impl<T: Into<Self>> FromIterator<T> for Reply {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        Self::Array(items.into_iter().map(T::into).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_is_decoded_once_it_is_complete() {
        let command = b"*2\r\n$4\r\nECHO\r\n$2\r\n\r\n\r\n";
        for length in 0..command.len() {
            assert_eq!(decode(&mut command[..length].into()).unwrap(), None);
        }
        let mut buffer = BytesMut::from(&[command, &b"*"[..]].concat()[..]);
        assert_eq!(decode(&mut buffer).unwrap().unwrap(), [&b"ECHO"[..], b"\r\n"]);
        assert_eq!(buffer, "*");
    }

    #[test]
    fn other_input_is_rejected_early() {
        for input in [
            "P",
            "*1\r\n*",
            "*-1\r\n",
            "*\n",
            "*99999\r\n",
            "*1\r\n$999999999\r\n",
            "*1\r\n$1\r\nabc",
        ] {
            assert!(decode(&mut input.into()).is_err(), "{input:?}");
        }
    }
}
