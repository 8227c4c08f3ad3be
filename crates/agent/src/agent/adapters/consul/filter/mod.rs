//! The `filter` parameter, in the language of go-bexpr 0.1.2, which Consul uses.

mod expression;
mod parser;
mod shape;

use serde::Serialize;

use self::expression::Expression;
pub(super) use self::shape::Shape;
use crate::agent::error::{Error, Result};

pub(super) struct Filter {
    expression: Option<Expression>,
    shape: Shape,
    /// True if the filter has a regular expression, which can be slow even on few results.
    pub(super) is_slow: bool,
}

impl Filter {
    /// Parses a filter for results of the given shape. Without a text, it accepts everything.
    pub(super) fn parse(text: Option<&str>, shape: Shape) -> Result<Self> {
        let parsed = text.map(|text| parser::parse(text, shape)).transpose();
        let parsed = parsed.map_err(|reason| Error::Invalid(format!("invalid filter: {reason}")))?;
        let (expression, has_regex) = parsed.unzip();
        Ok(Self {
            expression,
            shape,
            is_slow: has_regex == Some(true),
        })
    }

    pub(super) fn is_set(&self) -> bool {
        self.expression.is_some()
    }

    pub(super) fn accepts(&self, result: &impl Serialize) -> bool {
        let Some(expression) = &self.expression else {
            return true;
        };
        expression.holds(&serde_json::to_value(result).expect("all keys are strings"), self.shape)
    }
}
