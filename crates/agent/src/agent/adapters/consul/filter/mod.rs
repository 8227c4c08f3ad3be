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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(text: &str) -> Result<Filter> {
        Filter::parse(Some(text), Shape::HEALTH_ENTRY)
    }

    #[test]
    fn filters_select_like_consul() {
        let entry = json!({
            "Service": {"Service": "web", "Tags": ["v1.2", "canary"], "Port": 80, "Meta": {"a.b": "x"}},
            "Checks": [{"Status": "passing"}, {"Status": "critical"}],
        });
        for (text, expected) in [
            ("Service.Service == web", true),
            ("Service.Service != `web`", false),
            ("v1.2 in Service.Tags", true),
            ("v1 in Service.Tags", false),
            ("Service.Service contains e", true),
            (r#"Service.Meta["a.b"] == "\u0078""#, true),
            ("Service.Port == 80 or Service.Port == 1 and Service.Port == 2", true),
            ("(Service.Port == 80 or Service.Port == 1) and Service.Port == 2", false),
            // Any element of a list may match.
            ("Checks.Status != passing", true),
            ("not Checks.Status == passing", false),
            // An absent field has its zero value, but a missing key of a map has none.
            ("Service.Connect.Native == false and Service.Kind is empty", true),
            (r#"Service.Meta.missing == """#, false),
            ("Service.Meta.missing != x and Service.Meta.missing is empty", true),
            (
                "Service.Meta.missing matches x and Service.Meta.missing not matches x",
                true,
            ),
            ("Service.Service matches `^w.b$`", true),
            // A keyword at the start of a word is part of it.
            ("nothing in Service.Tags", false),
        ] {
            assert_eq!(parse(text).unwrap().accepts(&entry), expected, "{text}");
        }
    }

    #[test]
    fn errors_name_their_cause() {
        let nested = format!("{}Service.Port == 1", "not ".repeat(40));
        let regexes = ["Service.ID matches a"; 9].join(" or ");
        for (text, cause) in [
            ("Service.Prot == 80", "unknown or unsupported field"),
            ("Service.Port == http", "expected an integer"),
            ("Service.Tags == a", "doesn't apply to this type"),
            ("Service.Port = 80", "expected ==, !="),
            ("Service.Port == 80 && Service.Port == 81", "expected `and` or `or`"),
            ("(Service.Port == 80", "expected `)` at the end"),
            ("Service.ID == \"a", "closing quote"),
            ("Service.ID matches `(`", "invalid regular expression"),
            (&nested, "more than 32 levels"),
            (&regexes, "at most 8 regular expressions"),
        ] {
            let error = parse(text).err().expect(text).to_string();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
