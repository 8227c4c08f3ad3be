//! Converts between Eureka's XML and its JSON, in which `@name` is an attribute and `$` is the text beside attributes.

use std::error::Error;

use quick_xml::{
    Reader, XmlVersion,
    escape::{escape, unescape},
    events::{BytesStart, Event},
};
use serde_json::{Map, Value as Json};

/// The member that holds the name of a Java class.
pub(super) const CLASS: &str = "@class";
const DEPTH_MAX: usize = 16;
const ATTRIBUTES_MAX: usize = 16;

/// An element whose end hasn't been read yet.
#[derive(Default)]
struct Element {
    name: String,
    members: Map<String, Json>,
    text: String,
}

impl Element {
    fn open(tag: &BytesStart<'_>) -> Result<Self, Box<dyn Error>> {
        let mut members = Map::new();
        for (index, attribute) in tag.attributes().enumerate() {
            if index == ATTRIBUTES_MAX {
                return Err(format!("an element has more than {ATTRIBUTES_MAX} attributes").into());
            }
            let attribute = attribute?;
            let value = attribute.normalized_value(XmlVersion::Implicit1_0)?;
            if ["class", "enabled"].contains(&attribute.key.0) {
                members.insert(format!("@{}", attribute.key.0), value.into());
            }
        }
        Ok(Self {
            name: decode_name(tag.name().0),
            members,
            text: String::new(),
        })
    }

    fn add_child(&mut self, mut child: Self) {
        if child.members.is_empty() {
            self.members.insert(child.name, child.text.into());
            return;
        }
        if !child.text.trim().is_empty() {
            child.members.insert("$".into(), child.text.into());
        }
        self.members.insert(child.name, child.members.into());
    }
}

/// Parses a document. It must not have a DTD, so only XML's predefined entities exist.
pub(super) fn parse(bytes: &[u8]) -> Result<Json, Box<dyn Error>> {
    let mut reader = Reader::from_str(str::from_utf8(bytes)?);
    let mut ancestors = Vec::new();
    let mut current = Element::default();
    loop {
        match reader.read_event()? {
            Event::Start(_) if ancestors.len() == DEPTH_MAX => {
                return Err(format!("elements are nested more than {DEPTH_MAX} deep").into());
            }
            Event::Start(tag) => ancestors.push(std::mem::replace(&mut current, Element::open(&tag)?)),
            Event::Empty(tag) => current.add_child(Element::open(&tag)?),
            Event::End(_) => {
                let mut parent = ancestors.pop().ok_or("an end tag has no start")?;
                parent.add_child(current);
                current = parent;
            }
            Event::Text(text) => current.text.push_str(&text.xml10_content()),
            Event::CData(text) => current.text.push_str(&text.xml10_content()),
            Event::GeneralRef(name) => current.text.push_str(&unescape(&format!("&{};", &*name))?),
            Event::DocType(_) => return Err("a DOCTYPE is not allowed".into()),
            Event::Comment(_) | Event::Decl(_) | Event::PI(_) => {}
            Event::Eof if ancestors.is_empty() => return Ok(current.members.into()),
            Event::Eof => return Err("an element is not closed".into()),
        }
    }
}

/// Appends an element.
pub(super) fn write(output: &mut String, name: &str, value: &Json) {
    // The keys of metadata are arbitrary text, so they have no special meaning.
    let is_metadata = name == "metadata";
    let is_attribute = |key: &str| key == CLASS || (key.starts_with('@') && !is_metadata);
    let members = || value.as_object().into_iter().flatten();
    let tag = encode_name(name);
    output.extend(["<", &tag]);
    for (key, value) in members().filter(|(key, _)| is_attribute(key)) {
        output.extend([" ", &key[1..], "=\""]);
        write_text(output, value);
        output.push('"');
    }
    output.push('>');
    write_text(output, value);
    for (key, value) in members().filter(|(key, _)| !is_attribute(key)) {
        if key == "$" && !is_metadata {
            write_text(output, value);
        } else {
            write(output, key, value);
        }
    }
    output.extend(["</", &tag, ">"]);
}

fn write_text(output: &mut String, value: &Json) {
    match value {
        Json::String(text) => output.push_str(&escape(text.replace(|it| !is_allowed(it), "\u{fffd}"))),
        Json::Object(_) => {}
        _ => output.push_str(&value.to_string()),
    }
}

/// Returns true if an XML 1.0 document can contain the character.
pub(super) fn is_allowed(character: char) -> bool {
    matches!(character, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..)
}

/// Turns any text into an element's name, with the escapes of XStream, which is Eureka's XML library.
fn encode_name(text: &str) -> String {
    let mut name = String::with_capacity(text.len());
    for unit in text.encode_utf16() {
        match char::from_u32(unit.into()) {
            Some('_') => name.push_str("__"),
            Some('$') => name.push_str("_-"),
            Some(letter @ ('a'..='z' | 'A'..='Z')) => name.push(letter),
            Some(other @ ('0'..='9' | '-' | '.')) if !name.is_empty() => name.push(other),
            _ => name.push_str(&format!("_.{unit:04x}")),
        }
    }
    name
}

fn decode_name(mut name: &str) -> String {
    let mut units = Vec::new();
    while let Some((before, rest)) = name.split_once('_') {
        let code = rest.get(1..5).and_then(|hex| u16::from_str_radix(hex, 16).ok());
        let (unit, length) = match (rest.chars().next(), code) {
            (Some('_'), _) => (b'_'.into(), 1),
            (Some('-'), _) => (b'$'.into(), 1),
            (Some('.'), Some(code)) => (code, 5),
            _ => (b'_'.into(), 0),
        };
        units.extend(before.encode_utf16().chain([unit]));
        name = &rest[length..];
    }
    units.extend(name.encode_utf16());
    String::from_utf16_lossy(&units)
}
