//! Derives invalid and extreme messages from a valid one, by walking its protobuf descriptor and setting each field to
//! boundary and out-of-range values.

use prost::Message as _;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor, ReflectMessage as _, Value};

/// The maximum nesting depth of messages.
const NESTING_DEPTH_MAX: usize = 6;
/// A placeholder that is replaced by invalid UTF-8 of the same length in the encoded message.
const PLACEHOLDER: &str = "QZXQZX";
const INVALID_UTF8: &[u8; PLACEHOLDER.len()] = b"\xff\xfe\x80\xc0\xed\xa0";

/// A copy of a valid message with one mutation applied.
#[derive(Debug)]
pub(crate) struct Variant {
    /// The path of the mutated field, in the format that error messages use.
    pub(crate) path: String,
    /// A description of the change.
    pub(crate) description: String,
    /// The encoded message.
    pub(crate) bytes: Vec<u8>,
    /// True if `bytes` is a well-formed protobuf message.
    pub(crate) is_well_formed: bool,
}

/// One segment of the path to a nested field.
#[derive(Clone)]
enum PathSegment {
    Field(FieldDescriptor),
    /// The first element of a list.
    FirstElement(FieldDescriptor),
}

/// A mutation of a field.
enum Mutation {
    Clear,
    Set(Value),
    InvalidUtf8,
}

/// Returns all variants of a message. Each variant either mutates one field or appends unknown or malformed data.
pub(crate) fn variants(base: &DynamicMessage) -> Vec<Variant> {
    let mut all_variants = Vec::new();
    collect_variants(base, &base.descriptor(), &mut Vec::new(), &mut all_variants);
    all_variants.extend(whole_message_variants(&base.encode_to_vec()));
    all_variants
}

fn collect_variants(
    base: &DynamicMessage,
    descriptor: &MessageDescriptor,
    segments: &mut Vec<PathSegment>,
    all_variants: &mut Vec<Variant>,
) {
    for field in descriptor.fields() {
        segments.push(PathSegment::Field(field.clone()));
        for (description, mutation) in mutations(&field) {
            let mut message = base.clone();
            all_variants.push(match mutation {
                Mutation::InvalidUtf8 => {
                    set_field_at_path(&mut message, segments, Some(placeholder(&field)));
                    Variant {
                        path: path(segments),
                        description,
                        bytes: replace_placeholder(message.encode_to_vec()),
                        is_well_formed: false,
                    }
                }
                Mutation::Clear => build_variant(message, segments, description, None),
                Mutation::Set(value) => build_variant(message, segments, description, Some(value)),
            });
        }
        if let Kind::Message(inner) = field.kind()
            && !field.is_map()
            && segments.len() < NESTING_DEPTH_MAX
        {
            if field.is_list() {
                segments.pop();
                segments.push(PathSegment::FirstElement(field.clone()));
            }
            collect_variants(base, &inner, segments, all_variants);
        }
        segments.pop();
    }
}

fn build_variant(
    mut message: DynamicMessage,
    segments: &[PathSegment],
    description: String,
    value: Option<Value>,
) -> Variant {
    set_field_at_path(&mut message, segments, value);
    Variant {
        path: path(segments),
        description,
        bytes: message.encode_to_vec(),
        is_well_formed: true,
    }
}

/// Sets or clears the field at the end of a path. Creates the messages on the path if necessary.
fn set_field_at_path(message: &mut DynamicMessage, segments: &[PathSegment], value: Option<Value>) {
    let (segment, rest) = segments.split_first().expect("the path isn't empty");
    match (segment, rest.is_empty()) {
        (PathSegment::Field(field), true) => match value {
            Some(value) => message.set_field(field, value),
            None => message.clear_field(field),
        },
        (PathSegment::Field(field), false) => {
            let inner = message
                .get_field_mut(field)
                .as_message_mut()
                .expect("the field is a message");
            set_field_at_path(inner, rest, value);
        }
        (PathSegment::FirstElement(field), _) => {
            let list = message.get_field_mut(field).as_list_mut().expect("the field is a list");
            if list.is_empty() {
                list.push(default_value(&field.kind()));
            }
            set_field_at_path(list[0].as_message_mut().expect("the field is a message"), rest, value);
        }
    }
}

fn path(segments: &[PathSegment]) -> String {
    let names: Vec<String> = segments
        .iter()
        .map(|segment| match segment {
            PathSegment::Field(field) => field.name().to_owned(),
            PathSegment::FirstElement(field) => format!("{}[0]", field.name()),
        })
        .collect();
    names.join(".")
}

fn default_value(kind: &Kind) -> Value {
    Value::default_value(kind)
}

fn mutations(field: &FieldDescriptor) -> Vec<(String, Mutation)> {
    let mut mutations = vec![("not set".to_owned(), Mutation::Clear)];
    let mut set = |description: &str, value: Value| mutations.push((description.to_owned(), Mutation::Set(value)));
    let kind = field.kind();
    let of_values = kind.as_message().filter(|_| field.is_map());
    let of_values = of_values.map(|entry| entry.map_entry_value_field().kind());
    if let Some(kind) = of_values.filter(|kind| *kind != Kind::String) {
        for (description, value) in boundary_values(&kind) {
            let entry = (MapKey::String("k".into()), value);
            set(&format!("with {description}"), Value::Map([entry].into()));
        }
    } else if field.is_map() {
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
        for (description, count) in [
            ("one default element", 1),
            ("two equal elements", 2),
            ("10,001 elements", 10_001),
        ] {
            set(description, Value::List(vec![default_value(&kind); count]));
        }
        for (description, value) in boundary_values(&kind) {
            set(&format!("with {description}"), Value::List(vec![value]));
        }
    } else {
        for (description, value) in boundary_values(&kind) {
            set(&description, value);
        }
        set("its default", default_value(&kind));
    }
    if matches!(kind, Kind::String) && !field.is_map() {
        mutations.push(("invalid UTF-8".to_owned(), Mutation::InvalidUtf8));
    }
    mutations
}

/// Returns extreme values of a type.
fn boundary_values(kind: &Kind) -> Vec<(String, Value)> {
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
        Kind::Bool => [false, true].map(|flag| named(Value::Bool(flag))).into(),
        Kind::Enum(_) => [0, 1, 2, 99, -1, i32::MIN, i32::MAX]
            .map(|n| named(Value::EnumNumber(n)))
            .into(),
        Kind::String => boundary_strings()
            .into_iter()
            .map(|(description, text)| (description.to_owned(), Value::String(text)))
            .collect(),
        Kind::Bytes => [0, 1, 10_000]
            .map(|length| (format!("{length} bytes"), Value::Bytes(vec![0xa5; length].into())))
            .into(),
        Kind::Message(_) | Kind::Float | Kind::Double => Vec::new(),
    }
}

fn boundary_strings() -> Vec<(&'static str, String)> {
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
    let marker = Value::String(PLACEHOLDER.to_owned());
    if field.is_list() {
        Value::List(vec![marker])
    } else {
        marker
    }
}

fn replace_placeholder(mut bytes: Vec<u8>) -> Vec<u8> {
    let offset = bytes
        .windows(PLACEHOLDER.len())
        .position(|part| part == PLACEHOLDER.as_bytes());
    let offset = offset.expect("the message contains the placeholder");
    bytes[offset..offset + PLACEHOLDER.len()].copy_from_slice(INVALID_UTF8);
    bytes
}

/// Returns variants with unknown fields or malformed bytes at the end.
fn whole_message_variants(base: &[u8]) -> Vec<Variant> {
    // Encode the unknown field number 19,999 as a varint, a string and nested groups. Groups are deprecated, but
    // decoders still parse them.
    let varint = [0xf8, 0xe1, 0x09, 0x07];
    let text = [0xfa, 0xe1, 0x09, 0x02, b'h', b'i'];
    let groups = |depth: usize| [[0xfb, 0xe1, 0x09].repeat(depth), [0xfc, 0xe1, 0x09].repeat(depth)].concat();
    let whole = |description: &str, tail: &[u8], is_well_formed| Variant {
        path: String::new(),
        description: description.to_owned(),
        bytes: [base, tail].concat(),
        is_well_formed,
    };
    vec![
        whole("an unknown varint field", &varint, true),
        whole("an unknown string field", &text, true),
        whole("100,000 unknown fields", &varint.repeat(100_000), true),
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
