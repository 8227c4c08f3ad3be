//! Parses a filter, and checks its selectors and operands against a [`Shape`].
//!
//! ```text
//! or    = and { "or" and }
//! and   = unary { "and" unary }
//! unary = "not" unary | "(" or ")" | match
//! match = SELECTOR ( "==" | "!=" | ["not"] "contains" | ["not"] "matches" ) VALUE
//!       | SELECTOR "is" ["not"] "empty" | VALUE ["not"] "in" SELECTOR
//! ```

use regex_lite::RegexBuilder;
use roster_api::input::boolean::parse_bool;

use super::{
    expression::{Condition, Expression, Test},
    shape::Shape,
};
use crate::wire::text::truncate;

const TEXT_MAX_BYTES: usize = 8 << 10;
const DEPTH_MAX: usize = 32;
const REGEXES_MAX: usize = 8;
const COMPILED_REGEX_MAX_BYTES: usize = 16 << 10;

type Result<T> = std::result::Result<T, String>;

/// Returns the expression, and whether it has a regular expression.
pub(super) fn parse(text: &str, shape: Shape) -> Result<(Expression, bool)> {
    if text.len() > TEXT_MAX_BYTES {
        return Err(format!("it exceeds {TEXT_MAX_BYTES} bytes"));
    }
    let mut parser = Parser {
        rest: text.trim(),
        shape,
        regexes: 0,
    };
    let expression = parser.or(0)?;
    if !parser.rest.is_empty() {
        return Err(parser.expected("`and` or `or`"));
    }
    Ok((expression, parser.regexes > 0))
}

#[derive(Clone, Copy)]
enum Operator {
    Equals,
    Contains,
    Matches,
    IsEmpty,
}

struct Parser<'a> {
    /// The remaining text, without leading white space.
    rest: &'a str,
    shape: Shape,
    regexes: usize,
}

impl<'a> Parser<'a> {
    fn or(&mut self, depth: usize) -> Result<Expression> {
        let mut operands = vec![self.and(depth)?];
        while self.accept("or") {
            operands.push(self.and(depth)?);
        }
        Ok(Expression::Or(operands))
    }

    fn and(&mut self, depth: usize) -> Result<Expression> {
        let mut operands = vec![self.unary(depth)?];
        while self.accept("and") {
            operands.push(self.unary(depth)?);
        }
        Ok(Expression::And(operands))
    }

    fn unary(&mut self, depth: usize) -> Result<Expression> {
        if depth > DEPTH_MAX {
            Err(format!("it is nested more than {DEPTH_MAX} levels deep"))
        } else if self.accept("not") {
            Ok(Expression::Not(Box::new(self.unary(depth + 1)?)))
        } else if self.accept("(") {
            let inner = self.or(depth + 1)?;
            self.require(")").map(|()| inner)
        } else {
            self.comparison()
        }
    }

    fn comparison(&mut self) -> Result<Expression> {
        let left = self.operand()?;
        let is_test_for_empty = self.accept("is");
        let mut is_negated = self.accept("not");
        let (selector, operator, value) = if is_test_for_empty {
            self.require("empty")?;
            (left, Operator::IsEmpty, Vec::new())
        } else if self.accept("in") {
            (self.operand()?, Operator::Contains, left)
        } else if self.accept("contains") {
            (left, Operator::Contains, self.operand()?)
        } else if self.accept("matches") {
            (left, Operator::Matches, self.operand()?)
        } else if !is_negated && self.accept("==") {
            (left, Operator::Equals, self.operand()?)
        } else if !is_negated && self.accept("!=") {
            is_negated = true;
            (left, Operator::Equals, self.operand()?)
        } else {
            return Err(self.expected("==, !=, in, contains, matches or `is empty`"));
        };
        let test = self.test(&selector, operator, value.join("."));
        let test = test.map_err(|reason| format!("selector {:?}: {reason}", truncate(&selector.join("."))))?;
        Ok(Expression::Match {
            selector,
            condition: Condition { test, is_negated },
        })
    }

    fn test(&mut self, selector: &[String], operator: Operator, value: String) -> Result<Test> {
        let shape = selector.iter().try_fold(self.shape, |shape, name| shape.child(name));
        Ok(match (operator, shape.ok_or("unknown or unsupported field")?) {
            (Operator::Equals, Shape::Text) => Test::EqualsText(value),
            (Operator::Equals, Shape::Number) => Test::EqualsNumber(value.parse().map_err(|_| "expected an integer")?),
            (Operator::Equals, Shape::Bool) => {
                Test::EqualsBool(parse_bool(&value).map_err(|_| "expected true or false")?)
            }
            (Operator::Contains, Shape::Text | Shape::List(Shape::Text) | Shape::Map(_)) => Test::Contains(value),
            (Operator::IsEmpty, Shape::Text | Shape::List(_) | Shape::Map(_)) => Test::IsEmpty,
            (Operator::Matches, Shape::Text) if self.regexes == REGEXES_MAX => {
                return Err(format!("at most {REGEXES_MAX} regular expressions are allowed"));
            }
            (Operator::Matches, Shape::Text) => {
                self.regexes += 1;
                let regex = RegexBuilder::new(&value).size_limit(COMPILED_REGEX_MAX_BYTES).build();
                Test::Matches(regex.map_err(|error| format!("invalid regular expression: {error}"))?)
            }
            _ => return Err("the operator doesn't apply to this type".into()),
        })
    }

    /// Parses a selector or a value into its segments. An unquoted value such as `v1.2` looks like a selector.
    fn operand(&mut self) -> Result<Vec<String>> {
        let mut segments = vec![self.segment()?];
        loop {
            if self.accept(".") {
                segments.push(self.segment()?);
            } else if self.accept("[") {
                segments.push(self.segment()?);
                self.require("]")?;
            } else {
                return Ok(segments);
            }
        }
    }

    /// Parses a word or a quoted string.
    fn segment(&mut self) -> Result<String> {
        if self.rest.starts_with('"') {
            let mut strings = serde_json::Deserializer::from_str(self.rest).into_iter::<String>();
            let text = strings.next().and_then(serde_json::Result::ok);
            let text = text.ok_or_else(|| self.expected("a string with valid escapes and a closing quote"))?;
            self.advance(strings.byte_offset());
            return Ok(text);
        }
        if let Some(rest) = self.rest.strip_prefix('`') {
            let (text, _) = rest
                .split_once('`')
                .ok_or_else(|| self.expected("a string with a closing backtick"))?;
            self.advance(text.len() + 2);
            return Ok(text.into());
        }
        let word = self.next_word();
        if word.is_empty() {
            return Err(self.expected("a selector or a value"));
        }
        self.advance(word.len());
        Ok(word.into())
    }

    fn next_word(&self) -> &'a str {
        let end = self
            .rest
            .find(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '_' | '-' | '/'));
        &self.rest[..end.unwrap_or(self.rest.len())]
    }

    /// Skips a keyword or a symbol, and returns true, if it comes next.
    fn accept(&mut self, token: &str) -> bool {
        let is_next = self.rest.starts_with(token) && self.next_word().len() <= token.len();
        if is_next {
            self.advance(token.len());
        }
        is_next
    }

    fn require(&mut self, token: &str) -> Result<()> {
        if self.accept(token) {
            Ok(())
        } else {
            Err(self.expected(&format!("`{token}`")))
        }
    }

    fn advance(&mut self, bytes: usize) {
        self.rest = self.rest[bytes..].trim_start();
    }

    fn expected(&self, what: &str) -> String {
        match self.rest {
            "" => format!("expected {what} at the end"),
            rest => format!("expected {what} at {:?}", truncate(rest)),
        }
    }
}
