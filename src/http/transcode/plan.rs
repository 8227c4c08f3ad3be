//! The fields of each message type, looked up once instead of for each value.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::RwLock;
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

/// The fields of a message type, in the order of their numbers.
pub(super) struct Plan(pub(super) Vec<Field>);

pub(super) struct Field {
    pub(super) number: u32,
    /// The JSON text in front of the value, such as `,"zone":`.
    pub(super) prefix: String,
    pub(super) shape: Shape,
    pub(super) kind: ValueKind,
}

#[derive(Clone, Copy)]
pub(super) enum Shape {
    /// A field that has its default value if it is missing.
    Plain,
    /// A field that is `null` if it is missing.
    Optional,
    List,
    /// A map from strings to strings.
    Map,
}

pub(super) enum ValueKind {
    Bool,
    Int32,
    Uint32,
    Int64,
    Uint64,
    Enum(BTreeMap<i32, String>),
    String,
    Bytes,
    Duration,
    Timestamp,
    Message(Arc<Plan>),
}

impl Plan {
    /// Returns `None` if the message contains a type that the transcoder doesn't support. The type must not contain
    /// itself.
    pub(super) fn of(message: &MessageDescriptor) -> Option<Arc<Self>> {
        static PLANS: RwLock<BTreeMap<String, Option<Arc<Plan>>>> = RwLock::new(BTreeMap::new());
        if message.package_name() == "google.protobuf" {
            return None;
        }
        if let Some(plan) = PLANS.read().get(message.full_name()) {
            return plan.clone();
        }
        let fields = message.fields().enumerate();
        let fields: Option<_> = fields.map(|(index, field)| Field::new(&field, index == 0)).collect();
        let plan = fields.map(Self).map(Arc::new);
        PLANS.write().insert(message.full_name().into(), plan.clone());
        plan
    }
}

impl Field {
    fn new(field: &FieldDescriptor, is_first: bool) -> Option<Self> {
        let (shape, kind) = match field.kind() {
            Kind::Message(entry) if field.is_map() => {
                let has_strings = entry.fields().all(|part| part.kind() == Kind::String);
                (Shape::Map, has_strings.then_some(Kind::String)?)
            }
            kind if field.is_list() => (Shape::List, kind),
            kind if field.supports_presence() => (Shape::Optional, kind),
            kind => (Shape::Plain, kind),
        };
        Some(Self {
            number: field.number(),
            prefix: format!("{}\"{}\":", if is_first { "" } else { "," }, field.json_name()),
            shape,
            kind: ValueKind::new(kind)?,
        })
    }
}

impl ValueKind {
    fn new(kind: Kind) -> Option<Self> {
        Some(match kind {
            Kind::Bool => Self::Bool,
            Kind::Int32 => Self::Int32,
            Kind::Uint32 => Self::Uint32,
            Kind::Int64 => Self::Int64,
            Kind::Uint64 => Self::Uint64,
            Kind::String => Self::String,
            Kind::Bytes => Self::Bytes,
            Kind::Enum(kind) => Self::Enum(kind.values().map(|it| (it.number(), it.name().into())).collect()),
            Kind::Message(message) => match message.full_name() {
                "google.protobuf.Duration" => Self::Duration,
                "google.protobuf.Timestamp" => Self::Timestamp,
                _ => Self::Message(Plan::of(&message)?),
            },
            _ => return None,
        })
    }

    /// Returns true if a list of these values may be packed into one field.
    pub(super) fn is_varint(&self) -> bool {
        matches!(
            self,
            Self::Bool | Self::Int32 | Self::Uint32 | Self::Int64 | Self::Uint64 | Self::Enum(_)
        )
    }
}
