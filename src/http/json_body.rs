//! Parses the JSON of a request body. Unlike `serde_json`'s own parser, this one limits the memory for the result, and
//! rejects two values for one key instead of dropping the first.

use std::{cell::Cell, fmt};

use roster_api::input::text_file;
use serde::{
    Deserializer,
    de::{DeserializeSeed, Error, MapAccess, SeqAccess, Visitor},
};
use serde_json::{Map, Value};

use crate::wire::text::truncate;

/// The maximum number of objects and numbers, which is enough for a full batch of instances with 16 ports each. An
/// object takes about 600 bytes however short its text is, and a number that stands for a port becomes an object.
const OBJECTS_AND_NUMBERS_MAX: usize = 50_000;

pub(super) fn parse(bytes: &[u8]) -> serde_json::Result<Value> {
    let text = text_file::decode(bytes).map_err(serde_json::Error::custom)?;
    let mut parser = serde_json::Deserializer::from_str(&text);
    let value = ValueParser(&Cell::new(0)).deserialize(&mut parser)?;
    parser.end().map(|()| value)
}

/// Holds the number of objects and numbers so far.
#[derive(Clone, Copy)]
struct ValueParser<'a>(&'a Cell<usize>);

impl ValueParser<'_> {
    fn count<E: Error>(self, value: impl Into<Value>) -> Result<Value, E> {
        self.0.update(|count| count + 1);
        if self.0.get() > OBJECTS_AND_NUMBERS_MAX {
            return Err(E::custom(format!(
                "has more than {OBJECTS_AND_NUMBERS_MAX} objects and numbers"
            )));
        }
        Ok(value.into())
    }
}

impl<'de> DeserializeSeed<'de> for ValueParser<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueParser<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Value, E> {
        self.count(value)
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Value, E> {
        self.count(value)
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Value, E> {
        self.count(value)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = input.next_element_seed(self)? {
            items.push(item);
        }
        items.shrink_to_fit();
        Ok(Value::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<Value, A::Error> {
        let mut members = Map::new();
        while let Some(key) = input.next_key::<String>()? {
            let value = input.next_value_seed(self)?;
            if members.get(&key).is_some_and(|first| *first != value) {
                return Err(A::Error::custom(format!("{:?} has two values", truncate(&key))));
            }
            members.insert(key, value);
        }
        self.count(members)
    }
}
