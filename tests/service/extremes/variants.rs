//! Derives invalid and extreme messages from a valid one, by walking its protobuf descriptor and setting each field to
//! boundary and out-of-range values.

use prost::Message as _;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor, ReflectMessage as _, Value};

/// The maximum nesting depth of messages.
const DEPTH_MAX: usize = 6;
/// A placeholder that is replaced by invalid UTF-8 of the same length in the encoded message.
const PLACEHOLDER: &str = "QZXQZX";
const INVALID_UTF8: &[u8; PLACEHOLDER.len()] = b"\xff\xfe\x80\xc0\xed\xa0";

/// A message with one change.
#[derive(Debug)]
pub(crate) struct Variant {
    /// The path of the changed field, as an error would name it.
    pub(crate) path: String,
    /// A description of the change.
    pub(crate) what: String,
    /// The encoded message.
    pub(crate) bytes: Vec<u8>,
    /// True if `bytes` is a well-formed protobuf message.
    pub(crate) readable: bool,
}

/// A step on the path to a field.
#[derive(Clone)]
enum Step {
    Field(FieldDescriptor),
    /// The first element of a list.
    First(FieldDescriptor),
}

/// A mutation of a field.
enum Edit {
    Clear,
    Set(Value),
    InvalidUtf8,
}

/// Returns all variants of a message: those with one changed field, and those with unknown or malformed data at the
/// end.
pub(crate) fn variants(base: &DynamicMessage) -> Vec<Variant> {
    let mut found = Vec::new();
    walk(base, &base.descriptor(), &mut Vec::new(), &mut found);
    found.extend(whole_message_variants(&base.encode_to_vec()));
    found
}

fn walk(base: &DynamicMessage, at: &MessageDescriptor, steps: &mut Vec<Step>, found: &mut Vec<Variant>) {
    for field in at.fields() {
        steps.push(Step::Field(field.clone()));
        for (what, edit) in edits(&field) {
            let mut message = base.clone();
            found.push(match edit {
                Edit::InvalidUtf8 => {
                    change(&mut message, steps, Some(placeholder(&field)));
                    Variant {
                        path: path(steps),
                        what,
                        bytes: replace_placeholder(message.encode_to_vec()),
                        readable: false,
                    }
                }
                Edit::Clear => changed(message, steps, what, None),
                Edit::Set(value) => changed(message, steps, what, Some(value)),
            });
        }
        if let Kind::Message(inner) = field.kind()
            && !field.is_map()
            && steps.len() < DEPTH_MAX
        {
            if field.is_list() {
                steps.pop();
                steps.push(Step::First(field.clone()));
            }
            walk(base, &inner, steps, found);
        }
        steps.pop();
    }
}

fn changed(mut message: DynamicMessage, steps: &[Step], what: String, value: Option<Value>) -> Variant {
    change(&mut message, steps, value);
    Variant {
        path: path(steps),
        what,
        bytes: message.encode_to_vec(),
        readable: true,
    }
}

/// Sets or clears the field at the end of a path. Creates the messages on the path if necessary.
fn change(message: &mut DynamicMessage, steps: &[Step], value: Option<Value>) {
    let (step, rest) = steps.split_first().expect("the path isn't empty");
    match (step, rest.is_empty()) {
        (Step::Field(field), true) => match value {
            Some(value) => message.set_field(field, value),
            None => message.clear_field(field),
        },
        (Step::Field(field), false) => {
            let inner = message
                .get_field_mut(field)
                .as_message_mut()
                .expect("the field is a message");
            change(inner, rest, value);
        }
        (Step::First(field), _) => {
            let list = message.get_field_mut(field).as_list_mut().expect("the field is a list");
            if list.is_empty() {
                list.push(default_of(&field.kind()));
            }
            change(list[0].as_message_mut().expect("the field is a message"), rest, value);
        }
    }
}

fn path(steps: &[Step]) -> String {
    let names: Vec<String> = steps
        .iter()
        .map(|step| match step {
            Step::Field(field) => field.name().to_owned(),
            Step::First(field) => format!("{}[0]", field.name()),
        })
        .collect();
    names.join(".")
}

fn default_of(kind: &Kind) -> Value {
    Value::default_value(kind)
}

fn edits(field: &FieldDescriptor) -> Vec<(String, Edit)> {
    let mut edits = vec![("not set".to_owned(), Edit::Clear)];
    let mut set = |what: &str, value: Value| edits.push((what.to_owned(), Edit::Set(value)));
    let kind = field.kind();
    if field.is_map() {
        let entries = |entries: Vec<(String, String)>| {
            let pairs = entries
                .into_iter()
                .map(|(key, value)| (MapKey::String(key), Value::String(value)));
            Value::Map(pairs.collect())
        };
        set("one entry", entries(vec![("k".into(), "v".into())]));
        set("an empty key", entries(vec![(String::new(), "v".into())]));
        set("a key with a line break", entries(vec![("a\nb".into(), "v".into())]));
        set("a long key", entries(vec![("k".repeat(10_000), "v".into())]));
        set("a long value", entries(vec![("k".into(), "v".repeat(10_000))]));
        set(
            "many entries",
            entries((0..1_000).map(|n| (format!("k{n}"), "v".into())).collect()),
        );
        set(
            "too many bytes",
            entries((0..64).map(|n| (format!("k{n}"), "v".repeat(4_096))).collect()),
        );
    } else if field.is_list() {
        set("empty", Value::List(Vec::new()));
        for (what, count) in [
            ("one default element", 1),
            ("two equal elements", 2),
            ("10,001 elements", 10_001),
        ] {
            set(what, Value::List(vec![default_of(&kind); count]));
        }
        for (what, value) in values(&kind) {
            set(&format!("with {what}"), Value::List(vec![value]));
        }
    } else {
        for (what, value) in values(&kind) {
            set(&what, value);
        }
        set("its default", default_of(&kind));
    }
    if matches!(kind, Kind::String) && !field.is_map() {
        edits.push(("invalid UTF-8".to_owned(), Edit::InvalidUtf8));
    }
    edits
}

/// Returns extreme values of a type.
fn values(kind: &Kind) -> Vec<(String, Value)> {
    let named = |value: Value| (format!("{value:?}"), value);
    match kind {
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => {
            [0, 1, -1, i32::MIN, i32::MAX].map(|n| named(Value::I32(n))).into()
        }
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => [0, 1, -1, 1 << 62, i64::MIN, i64::MAX]
            .map(|n| named(Value::I64(n)))
            .into(),
        Kind::Uint32 | Kind::Fixed32 => [0, 1, 65_536, u32::MAX].map(|n| named(Value::U32(n))).into(),
        Kind::Uint64 | Kind::Fixed64 => [0, 1, 1 << 62, u64::MAX].map(|n| named(Value::U64(n))).into(),
        Kind::Bool => [false, true].map(|yes| named(Value::Bool(yes))).into(),
        Kind::Enum(_) => [0, 1, 2, 99, -1, i32::MIN, i32::MAX]
            .map(|n| named(Value::EnumNumber(n)))
            .into(),
        Kind::String => strings()
            .into_iter()
            .map(|(what, text)| (what.to_owned(), Value::String(text)))
            .collect(),
        Kind::Bytes => [0, 1, 10_000]
            .map(|length| (format!("{length} bytes"), Value::Bytes(vec![0xa5; length].into())))
            .into(),
        Kind::Message(_) | Kind::Float | Kind::Double => Vec::new(),
    }
}

fn strings() -> Vec<(&'static str, String)> {
    vec![
        ("one letter", "a".into()),
        ("300 letters", "y".repeat(300)),
        ("10,000 letters", "x".repeat(10_000)),
        ("1,000,000 letters", "x".repeat(1_000_000)),
        ("a NUL", "a\0b".into()),
        ("a line break", "a\r\nb".into()),
        ("a terminal escape sequence", "\u{1b}[2J".into()),
        ("a path", "../../etc/passwd".into()),
        ("a full-width letter", "ａ".into()),
        ("a zero-width joiner", "a\u{200d}b".into()),
        ("a right-to-left override", "a\u{202e}b".into()),
        ("a space", " ".into()),
    ]
}

fn placeholder(field: &FieldDescriptor) -> Value {
    let mark = Value::String(PLACEHOLDER.to_owned());
    if field.is_list() { Value::List(vec![mark]) } else { mark }
}

fn replace_placeholder(mut bytes: Vec<u8>) -> Vec<u8> {
    let at = bytes
        .windows(PLACEHOLDER.len())
        .position(|part| part == PLACEHOLDER.as_bytes());
    let at = at.expect("the message contains the placeholder");
    bytes[at..at + PLACEHOLDER.len()].copy_from_slice(INVALID_UTF8);
    bytes
}

/// Returns variants with unknown fields or malformed bytes at the end.
fn whole_message_variants(base: &[u8]) -> Vec<Variant> {
    // Field 19,999 as a number, as a string, and as nested groups, which protobuf still supports.
    let number = [0xf8, 0xe1, 0x09, 0x07];
    let text = [0xfa, 0xe1, 0x09, 0x02, b'h', b'i'];
    let groups = |depth: usize| [[0xfb, 0xe1, 0x09].repeat(depth), [0xfc, 0xe1, 0x09].repeat(depth)].concat();
    let whole = |what: &str, tail: &[u8], readable| Variant {
        path: String::new(),
        what: what.to_owned(),
        bytes: [base, tail].concat(),
        readable,
    };
    vec![
        whole("an unknown varint field", &number, true),
        whole("an unknown string field", &text, true),
        whole("100,000 unknown fields", &number.repeat(100_000), true),
        whole("unknown groups, 20 deep", &groups(20), true),
        whole("unknown groups, 10,000 deep", &groups(10_000), false),
        whole("a group that never ends", &groups(1)[..3], false),
        whole("a length beyond the end", &[0xfa, 0xe1, 0x09, 0x7f], false),
        whole(
            "the largest length prefix",
            &[
                0xfa, 0xe1, 0x09, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01,
            ],
            false,
        ),
        whole(
            "an unterminated varint",
            &[
                0xf8, 0xe1, 0x09, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff,
            ],
            false,
        ),
        whole("field 0", &[0x00, 0x00], false),
        whole("more bytes than allowed", &vec![0; 3 << 20], false),
    ]
}
