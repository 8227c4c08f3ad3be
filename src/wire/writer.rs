//! Writes Protobuf fields directly. Records are encoded this way, because the generated types would first need a copy
//! of each string. A property test compares the two encodings.

use bytes::BufMut as _;
use prost::encoding::{WireType, encode_key, encode_varint};

/// Appends fields to a buffer. Callers must write the fields in field number order.
#[derive(Debug)]
pub(super) struct Writer<'a>(pub(super) &'a mut Vec<u8>);

impl Writer<'_> {
    /// Writes a number, unless it is 0.
    pub(super) fn number(&mut self, tag: u32, value: u64) {
        if value != 0 {
            self.optional_number(tag, value);
        }
    }

    /// Writes a number, even if it is 0. Optional fields need this.
    pub(super) fn optional_number(&mut self, tag: u32, value: u64) {
        encode_key(tag, WireType::Varint, self.0);
        encode_varint(value, self.0);
    }

    /// Writes a string, unless it is empty.
    pub(super) fn text(&mut self, tag: u32, text: &str) {
        if !text.is_empty() {
            self.bytes(tag, text.as_bytes());
        }
    }

    /// Writes an encoded message, a string or bytes, even if they are empty.
    pub(super) fn bytes(&mut self, tag: u32, bytes: &[u8]) {
        encode_key(tag, WireType::LengthDelimited, self.0);
        encode_varint(bytes.len() as u64, self.0);
        self.0.put_slice(bytes);
    }

    /// Writes a nested message.
    pub(super) fn message(&mut self, tag: u32, write: impl FnOnce(&mut Self)) {
        encode_key(tag, WireType::LengthDelimited, self.0);
        self.length_prefixed(write);
    }

    /// Writes a length-prefixed message.
    pub(super) fn length_prefixed(&mut self, write: impl FnOnce(&mut Self)) {
        // Reserve one byte for the length, which is usually enough. A longer prefix is spliced in afterwards.
        let start = self.0.len();
        self.0.push(0);
        write(self);
        let length = self.0.len() - start - 1;
        match u8::try_from(length) {
            Ok(byte @ 0..0x80) => self.0[start] = byte,
            _ => {
                let mut prefix = Vec::with_capacity(10);
                encode_varint(length as u64, &mut prefix);
                self.0.splice(start..=start, prefix);
            }
        }
    }

    pub(super) fn enumeration(&mut self, tag: u32, value: i32) {
        self.number(tag, i64::from(value).cast_unsigned());
    }
}
