//! Encodes a JSON array or object one element at a time, so that it can fail as soon as it is too large.

use serde::Serialize;

use crate::agent::{
    error::{Error, Result},
    limits::memory::RESPONSE_MAX_BYTES,
};

pub(super) struct JsonWriter {
    json: Vec<u8>,
    closing_bracket: u8,
}

impl JsonWriter {
    pub(super) fn array(capacity: usize) -> Self {
        let mut json = Vec::with_capacity(capacity);
        json.push(b'[');
        Self {
            json,
            closing_bracket: b']',
        }
    }

    pub(super) fn object() -> Self {
        Self {
            json: vec![b'{'],
            closing_bracket: b'}',
        }
    }

    /// Adds an element to an array.
    pub(super) fn push(&mut self, element: &impl Serialize) -> Result<()> {
        self.json.extend((self.json.len() > 1).then_some(b','));
        self.append(element)
    }

    /// Adds a member to an object.
    pub(super) fn insert(&mut self, key: &str, value: &impl Serialize) -> Result<()> {
        self.push(&key)?;
        self.json.push(b':');
        self.append(value)
    }

    pub(super) fn insert_nested(&mut self, key: &str, value: Self) -> Result<()> {
        self.push(&key)?;
        self.json.push(b':');
        self.json.extend(value.finish());
        Ok(())
    }

    pub(super) fn finish(mut self) -> Vec<u8> {
        self.json.push(self.closing_bracket);
        self.json.shrink_to_fit();
        self.json
    }

    fn append(&mut self, value: &impl Serialize) -> Result<()> {
        serde_json::to_writer(&mut self.json, value).expect("all keys are strings");
        if self.json.len() >= RESPONSE_MAX_BYTES {
            let limit = RESPONSE_MAX_BYTES >> 20;
            return Err(Error::Invalid(format!(
                "the response would exceed {limit} MiB: select a service or a tag"
            )));
        }
        Ok(())
    }
}
