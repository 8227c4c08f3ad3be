//! Encodes Protobuf fields directly into a buffer. Records and events are sent so often that building an intermediate
//! message for each would be too expensive.

use bytes::BufMut as _;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

/// Appends fields to a buffer. Callers must write the fields in field number order.
pub struct FieldWriter<'a>(pub &'a mut Vec<u8>);

impl FieldWriter<'_> {
    /// Writes a varint field, unless its value is 0.
    pub fn write_varint(&mut self, tag: u32, value: u64) {
        if value != 0 {
            self.write_optional_varint(tag, value);
        }
    }

    /// Writes a varint field even if its value is 0, as `optional` fields require.
    pub fn write_optional_varint(&mut self, tag: u32, value: u64) {
        encode_key(tag, WireType::Varint, self.0);
        encode_varint(value, self.0);
    }

    /// Writes a string, unless it is empty.
    pub fn write_text(&mut self, tag: u32, text: &str) {
        if !text.is_empty() {
            self.write_bytes(tag, text.as_bytes());
        }
    }

    /// Writes a length-delimited field, even if it is empty.
    pub fn write_bytes(&mut self, tag: u32, bytes: &[u8]) {
        encode_key(tag, WireType::LengthDelimited, self.0);
        encode_varint(bytes.len() as u64, self.0);
        self.0.put_slice(bytes);
    }

    pub fn write_message(&mut self, tag: u32, write: impl FnOnce(&mut Self)) {
        encode_key(tag, WireType::LengthDelimited, self.0);
        // Reserve one byte for the length, which is usually enough. A longer prefix is spliced in afterwards.
        let start = self.0.len();
        self.0.push(0);
        write(self);
        let length = self.0.len() - start - 1;
        match u8::try_from(length) {
            Ok(byte @ 0..0x80) => self.0[start] = byte,
            _ => {
                let prefix_len = encoded_len_varint(length as u64);
                self.0.resize(start + prefix_len + length, 0);
                self.0.copy_within(start + 1..start + 1 + length, start + prefix_len);
                encode_varint(length as u64, &mut &mut self.0[start..]);
            }
        }
    }

    pub fn write_enum_value(&mut self, tag: u32, value: i32) {
        self.write_varint(tag, i64::from(value).cast_unsigned());
    }
}
