//! Compares the transcoder with the conversion through dynamic messages.

use prost::Name as _;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MapKey, Value as Dynamic};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use super::*;
use crate::{
    http::call::DESCRIPTORS,
    wire::{json::Json, v1},
};

const TEXTS: [&str; 7] = [
    "",
    "web",
    "a\"b",
    "back\\slash",
    "line\nbreak\u{1}",
    "größe 🚀",
    "<\u{7f}>",
];

fn random_number(rng: &mut StdRng) -> i64 {
    rng.random::<i64>() >> rng.random_range(0..64)
}

fn random_text(rng: &mut StdRng) -> String {
    (*TEXTS.choose(rng).unwrap()).to_owned()
}

fn random_time(descriptor: MessageDescriptor, rng: &mut StdRng) -> DynamicMessage {
    let step = *[1, 1_000, 1_000_000, 1_000_000_000].choose(rng).unwrap();
    let nanos = rng.random_range(0..1_000_000_000) / step * step;
    let seconds = random_number(rng) % 10_000_000_000;
    let is_negative = seconds < 0 && descriptor.name() == "Duration";
    let mut message = DynamicMessage::new(descriptor);
    message.set_field_by_name("seconds", Dynamic::I64(seconds));
    message.set_field_by_name("nanos", Dynamic::I32(if is_negative { -nanos } else { nanos }));
    message
}

fn random_value(kind: Kind, rng: &mut StdRng) -> Dynamic {
    match kind {
        Kind::Bool => Dynamic::Bool(rng.random()),
        Kind::Int32 => Dynamic::I32(rng.random::<i32>() >> rng.random_range(0..32)),
        Kind::Uint32 => Dynamic::U32(rng.random::<u32>() >> rng.random_range(0..32)),
        Kind::Int64 => Dynamic::I64(random_number(rng)),
        Kind::Uint64 => Dynamic::U64(random_number(rng).cast_unsigned()),
        Kind::Enum(_) => Dynamic::EnumNumber(rng.random_range(-1..8)),
        Kind::String => Dynamic::String(random_text(rng)),
        Kind::Bytes => Dynamic::Bytes(random_text(rng).into()),
        Kind::Message(time) if time.package_name() == "google.protobuf" => Dynamic::Message(random_time(time, rng)),
        Kind::Message(message) => Dynamic::Message(random_message(&message, rng)),
        kind => panic!("{kind:?} has no plan"),
    }
}

fn random_field(field: &FieldDescriptor, rng: &mut StdRng) -> Dynamic {
    let elements = 0..rng.random_range(0..4);
    if field.is_map() {
        let entry = |_| (MapKey::String(random_text(rng)), Dynamic::String(random_text(rng)));
        Dynamic::Map(elements.map(entry).collect())
    } else if field.is_list() {
        Dynamic::List(elements.map(|_| random_value(field.kind(), rng)).collect())
    } else {
        random_value(field.kind(), rng)
    }
}

fn random_message(descriptor: &MessageDescriptor, rng: &mut StdRng) -> DynamicMessage {
    let mut message = DynamicMessage::new(descriptor.clone());
    for field in descriptor.fields() {
        if rng.random_bool(0.7) {
            message.set_field(&field, random_field(&field, rng));
        }
    }
    message
}

fn transcode(descriptor: &MessageDescriptor, encoded: &[u8]) -> Option<String> {
    to_json(descriptor, encoded).map(|json| String::from_utf8(json).unwrap())
}

#[test]
fn text_is_that_of_dynamic_messages() {
    let (mut rng, mut supported) = (StdRng::seed_from_u64(1), Vec::new());
    let types = DESCRIPTORS.all_messages();
    for descriptor in types.filter(|it| it.package_name().starts_with("roster.") && Plan::of(it).is_some()) {
        for _ in 0..30 {
            let encoded = random_message(&descriptor, &mut rng).encode_to_vec();
            let decoded = DynamicMessage::decode(descriptor.clone(), encoded.as_slice()).unwrap();
            let expected = serde_json::to_string(&Json::from(decoded)).unwrap();
            assert_eq!(transcode(&descriptor, &encoded), Some(expected));
        }
        supported.push(descriptor.full_name().to_owned());
    }
    for name in [v1::ListResponse::full_name(), v1::RenewResponse::full_name()] {
        assert!(supported.contains(&name), "{name}");
    }
}

#[test]
fn unusual_encodings_are_converted_or_refused() {
    let descriptor = DESCRIPTORS.get_message_by_name(&v1::Position::full_name()).unwrap();
    let reversed = transcode(&descriptor, b"\x10\x07\x0a\x01c");
    assert_eq!(reversed.as_deref(), Some(r#"{"clusterId":"c","revision":"7"}"#));
    for (case, encoded) in [
        ("truncated", &b"\x0a\x05c"[..]),
        ("repeated", b"\x10\x07\x10\x08"),
        ("unknown field", b"\x18\x01"),
        ("not UTF-8", b"\x0a\x01\xff"),
    ] {
        assert_eq!(transcode(&descriptor, encoded), None, "{case}");
    }
}
