//! Reads a JSON file. Definitions are added while it is parsed, so that their errors get the parser's position.

use std::fmt;

use serde::{
    Deserialize as _, Deserializer,
    de::{DeserializeSeed, Error as _, MapAccess, SeqAccess, Visitor, value::MapAccessDeserializer},
};
use serde_json::Value as Json;

use super::definitions::{Definitions, Kind};

pub(super) fn parse(text: &str, definitions: &mut Definitions<'_>) -> Result<(), String> {
    // Consul skips empty files.
    if text.trim().is_empty() {
        return Ok(());
    }
    let mut parser = serde_json::Deserializer::from_str(text);
    let result = parser.deserialize_map(File(definitions));
    result.and_then(|()| parser.end()).map_err(|error| error.to_string())
}

struct File<'a, 'c>(&'a mut Definitions<'c>);

impl<'de> Visitor<'de> for File<'_, '_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        while let Some(key) = members.next_key::<String>()? {
            match self.0.classify(&key) {
                Some(kind) => members.next_value_seed(OneOrMany(kind, self.0))?,
                None => self.0.security.note(&key, &members.next_value()?),
            }
        }
        Ok(())
    }
}

struct OneOrMany<'a, 'c>(Kind, &'a mut Definitions<'c>);

impl<'de> DeserializeSeed<'de> for OneOrMany<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for OneOrMany<'_, '_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object, or a list of them")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(OneOrMany(self.0, self.1))?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, members: A) -> Result<(), A::Error> {
        let definition = Json::deserialize(MapAccessDeserializer::new(members))?;
        let added = self.1.add(self.0, &definition);
        added.map_err(|reason| A::Error::custom(format!("{reason}, in the definition that ends")))
    }
}
