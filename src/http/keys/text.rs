//! Converts keys and values, which may be any bytes, to forms that people can read in JSON and type in URLs.

use super::{
    messages::{StoredKey, StoredValue, stored_value::Content},
    to_i32,
};
use crate::{
    model::{LeaseId, limits::KEY_MAX_BYTES},
    mount::etcd::lease_from_etcd,
    wire::etcd::KeyValue,
};

/// The maximum number of leading bytes of each value to include in a list response.
pub(super) const PREVIEW_BYTES: usize = 128;

/// Formats a key as text. Control characters, invalid UTF-8, and any backslash that is followed by `x` are escaped as
/// `\xHH`.
pub(super) fn format_key(key: &[u8]) -> String {
    let escape = |text: &mut String, bytes: &[u8]| {
        let digit = |nibble: u8| char::from(b"0123456789abcdef"[usize::from(nibble)]);
        text.extend(
            bytes
                .iter()
                .flat_map(|byte| ['\\', 'x', digit(byte >> 4), digit(byte & 15)]),
        );
    };
    let mut text = String::with_capacity(key.len());
    for chunk in key.utf8_chunks() {
        for (index, character) in chunk.valid().char_indices() {
            let rest = &chunk.valid().as_bytes()[index..];
            if character.is_control() || rest.starts_with(b"\\x") {
                escape(&mut text, &rest[..character.len_utf8()]);
            } else {
                text.push(character);
            }
        }
        escape(&mut text, chunk.invalid());
    }
    text
}

/// Parses the result of [`format_key`]. A backslash that doesn't start a complete `\xHH` stands for itself.
pub(in crate::http) fn parse_key(text: &str) -> Result<Vec<u8>, String> {
    if text.contains(char::is_control) {
        return Err("must not contain control characters; write them as \\xHH".into());
    }
    let (mut key, mut rest) = (Vec::new(), text.as_bytes());
    while let Some(&first) = rest.first() {
        let (byte, length) = escaped_byte(rest).map_or((first, 1), |byte| (byte, 4));
        key.push(byte);
        rest = &rest[length..];
    }
    if key.len() > KEY_MAX_BYTES {
        return Err(format!("must be at most {KEY_MAX_BYTES} bytes"));
    }
    Ok(key)
}

fn escaped_byte(text: &[u8]) -> Option<u8> {
    let &[b'\\', b'x', high, low] = text.first_chunk::<4>()? else {
        return None;
    };
    let digit = |byte: u8| char::from(byte).to_digit(16);
    u8::try_from(digit(high)? << 4 | digit(low)?).ok()
}

/// Converts `kv` to a `StoredKey`, truncating the value to `max_bytes`. The value is unset if `kv` represents a
/// deletion.
pub(super) fn with_value(kv: &KeyValue, max_bytes: usize) -> StoredKey {
    StoredKey {
        value: (kv.version > 0).then(|| stored_value(&kv.value, max_bytes)),
        ..without_value(kv)
    }
}

pub(super) fn without_value(kv: &KeyValue) -> StoredKey {
    StoredKey {
        key: format_key(&kv.key),
        value: None,
        version: kv.version,
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        lease_id: lease_from_etcd(kv.lease).map_or(0, LeaseId::as_i64),
    }
}

fn stored_value(value: &[u8], max_bytes: usize) -> StoredValue {
    let is_unprintable = |character: char| character.is_control() && !matches!(character, '\t' | '\n' | '\r');
    let content = match str::from_utf8(value) {
        Ok(text) if !text.contains(is_unprintable) => Content::Text(text[..text.floor_char_boundary(max_bytes)].into()),
        _ => Content::Binary(value[..value.len().min(max_bytes)].into()),
    };
    StoredValue {
        size: to_i32(value.len()),
        content: Some(content),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_unreadable_bytes_are_escaped() {
        assert_eq!(format_key("a/ä b\\c%".as_bytes()), "a/ä b\\c%");
        assert_eq!(format_key(b"\0\n\xff\\x41"), r"\x00\x0a\xff\x5cx41");
    }

    #[test]
    fn preview_ends_between_characters() {
        let value = stored_value("aä".as_bytes(), 2);
        assert_eq!((value.size, value.content), (3, Some(Content::Text("a".into()))));
    }

    proptest! {
        #[test]
        fn keys_round_trip(key in prop::collection::vec(prop::sample::select(&b"\\x5c\0\xc2\x85\xa4\xff"[..]), 0..9)) {
            prop_assert_eq!(parse_key(&format_key(&key)), Ok(key));
        }
    }
}
