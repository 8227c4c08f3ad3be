//! Evaluates a parsed filter. An absent field counts as its type's zero value.

use regex_lite::Regex;
use serde_json::Value as Json;

use super::shape::Shape;

pub(super) enum Expression {
    Or(Vec<Expression>),
    And(Vec<Expression>),
    Not(Box<Expression>),
    Match {
        selector: Vec<String>,
        condition: Condition,
    },
}

/// An operator with its operand. On a list, `a != b` differs from `not a == b`, because any element may match.
pub(super) struct Condition {
    pub(super) test: Test,
    pub(super) is_negated: bool,
}

pub(super) enum Test {
    EqualsText(String),
    EqualsNumber(i64),
    EqualsBool(bool),
    Contains(String),
    Matches(Regex),
    IsEmpty,
}

impl Expression {
    pub(super) fn holds(&self, value: &Json, shape: Shape) -> bool {
        match self {
            Self::Or(operands) => operands.iter().any(|operand| operand.holds(value, shape)),
            Self::And(operands) => operands.iter().all(|operand| operand.holds(value, shape)),
            Self::Not(operand) => !operand.holds(value, shape),
            Self::Match { selector, condition } => condition.holds(selector, value, shape),
        }
    }
}

impl Condition {
    fn holds(&self, selector: &[String], value: &Json, shape: Shape) -> bool {
        let Some((name, rest)) = selector.split_first() else {
            return self.test.holds(value) != self.is_negated;
        };
        match shape {
            Shape::List(element) => value
                .as_array()
                .into_iter()
                .flatten()
                .any(|it| self.holds(selector, it, *element)),
            Shape::Map(_) if value.get(name).is_none() => match self.test {
                // In Consul, a missing key satisfies both `matches` and `not matches`.
                Test::Matches(_) => true,
                Test::IsEmpty => !self.is_negated,
                _ => self.is_negated,
            },
            _ => shape
                .child(name)
                .is_some_and(|child| self.holds(rest, &value[name], child)),
        }
    }
}

impl Test {
    fn holds(&self, value: &Json) -> bool {
        let text = value.as_str().unwrap_or_default();
        match (self, value) {
            (Self::EqualsText(expected), _) => text == expected,
            (Self::EqualsNumber(expected), _) => value.as_i64().unwrap_or_default() == *expected,
            (Self::EqualsBool(expected), _) => value.as_bool().unwrap_or_default() == *expected,
            (Self::Matches(regex), _) => regex.is_match(text),
            (Self::Contains(part), Json::Array(items)) => items.iter().any(|item| item == part),
            (Self::Contains(part), Json::Object(entries)) => entries.contains_key(part),
            (Self::Contains(part), _) => text.contains(part),
            (Self::IsEmpty, Json::Array(items)) => items.is_empty(),
            (Self::IsEmpty, Json::Object(entries)) => entries.is_empty(),
            (Self::IsEmpty, _) => text.is_empty(),
        }
    }
}
