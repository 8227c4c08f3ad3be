//! Parses version 1 of HCL, which Consul reads (docs/design/agent.md). It also takes `null`, colons, `$${`
//! and `%%{` from version 2.
//!
//! No error quotes the text, which may hold a secret.

use serde_json::Value as Json;

const DEPTH_MAX: usize = 32;

/// `name = value`, or `name "label" { … }`, which stands for `name = { label = { … } }`.
pub(super) struct Item {
    pub(super) name: String,
    pub(super) value: Value,
}

pub(super) struct Value {
    /// The position at which the value starts.
    pub(super) offset: usize,
    pub(super) content: Content,
}

pub(super) enum Content {
    Scalar(Json),
    /// A word without quotes that is neither a number nor a keyword.
    Word,
    List(Vec<Value>),
    /// A name may occur more than once.
    Object(Vec<Item>),
}

pub(super) fn parse(text: &str) -> Result<Vec<Item>, String> {
    let mut parser = Parser { text, rest: text };
    let items = parser.items(0).and_then(|items| {
        let is_complete = parser.rest.is_empty();
        is_complete.then_some(items).ok_or("unexpected }")
    });
    items.map_err(|reason| format!("{reason}, at line {}", line_at(text, parser.offset())))
}

pub(super) fn line_at(text: &str, offset: usize) -> usize {
    text[..offset].matches('\n').count() + 1
}

struct Parser<'a> {
    text: &'a str,
    rest: &'a str,
}

type Parsed<T> = Result<T, &'static str>;

impl<'a> Parser<'a> {
    fn offset(&self) -> usize {
        self.text.len() - self.rest.len()
    }

    fn take(&mut self, bytes: usize) -> &'a str {
        let taken;
        (taken, self.rest) = self.rest.split_at(bytes);
        taken
    }

    fn take_while(&mut self, is_wanted: impl Fn(char) -> bool) -> &'a str {
        self.take(self.rest.find(|it| !is_wanted(it)).unwrap_or(self.rest.len()))
    }

    fn take_prefix(&mut self, prefix: &str) -> bool {
        self.rest.strip_prefix(prefix).map(|rest| self.rest = rest).is_some()
    }

    /// Skips spaces and comments, and returns the next character.
    fn peek(&mut self) -> Parsed<Option<char>> {
        loop {
            self.take_while(char::is_whitespace);
            if self.take_prefix("#") || self.take_prefix("//") {
                self.take_while(|it| it != '\n');
            } else if self.take_prefix("/*") {
                self.take(self.rest.find("*/").ok_or("the comment has no end")? + 2);
            } else {
                return Ok(self.rest.chars().next());
            }
        }
    }

    fn skip(&mut self, symbol: &str) -> Parsed<bool> {
        self.peek()?;
        Ok(self.take_prefix(symbol))
    }

    fn items(&mut self, depth: usize) -> Parsed<Vec<Item>> {
        let mut items = Vec::new();
        while !matches!(self.peek()?, None | Some('}')) {
            items.push(self.item(depth)?);
            self.skip(",")?;
        }
        Ok(items)
    }

    fn item(&mut self, depth: usize) -> Parsed<Item> {
        let name = self.name()?.ok_or("expected a name")?;
        let is_assigned = self.skip("=")? || self.skip(":")?;
        let value = if is_assigned {
            self.value(depth)?
        } else {
            self.block(depth)?
        };
        Ok(Item { name, value })
    }

    /// Parses the labels and the body of a block.
    fn block(&mut self, depth: usize) -> Parsed<Value> {
        let start = self.rest;
        if self.peek()? == Some('{') || depth > DEPTH_MAX {
            return self.value(depth);
        }
        let offset = self.offset();
        let Some(name) = self.name()? else {
            self.rest = start;
            return Err("expected = or {");
        };
        let value = self.block(depth + 1)?;
        let content = Content::Object(vec![Item { name, value }]);
        Ok(Value { offset, content })
    }

    fn name(&mut self) -> Parsed<Option<String>> {
        if self.skip("\"")? {
            return self.string().map(Some);
        }
        let has_name = self.rest.starts_with(|it: char| it.is_alphabetic() || it == '_');
        Ok(has_name.then(|| self.word().into()))
    }

    fn word(&mut self) -> &'a str {
        self.take_while(|it| it.is_alphanumeric() || "_-+.".contains(it))
    }

    fn value(&mut self, depth: usize) -> Parsed<Value> {
        if depth > DEPTH_MAX {
            return Err("more than 32 levels are nested");
        }
        self.peek()?;
        let offset = self.offset();
        let content = if self.take_prefix("{") {
            let items = self.items(depth + 1)?;
            self.skip("}")?.then_some(Content::Object(items)).ok_or("expected }")?
        } else if self.take_prefix("[") {
            Content::List(self.elements(depth + 1)?)
        } else if self.take_prefix("\"") {
            Content::Scalar(self.string()?.into())
        } else if self.take_prefix("<<") {
            Content::Scalar(self.heredoc()?.into())
        } else {
            match self.word() {
                "" => return Err("expected a value"),
                word => scalar(word).map_or(Content::Word, Content::Scalar),
            }
        };
        Ok(Value { offset, content })
    }

    fn elements(&mut self, depth: usize) -> Parsed<Vec<Value>> {
        let mut elements = Vec::new();
        while !self.skip("]")? {
            elements.push(self.value(depth)?);
            if !self.skip(",")? && self.peek()? != Some(']') {
                return Err("expected a comma or ]");
            }
        }
        Ok(elements)
    }

    /// Parses what follows the opening quote. Consul has no variables, and passes `${NAME}` on as it is.
    fn string(&mut self) -> Parsed<String> {
        let mut bytes = Vec::new();
        loop {
            if self.take_prefix("$${") {
                bytes.extend(b"${");
            } else if self.take_prefix("%%{") {
                bytes.extend(b"%{");
            } else if self.rest.starts_with("${") {
                bytes.extend(self.interpolation()?.bytes());
            } else {
                match self.next_char() {
                    Some('"') => return Ok(String::from_utf8_lossy(&bytes).into()),
                    Some('\\') => bytes.extend(self.escape().ok_or("invalid escape sequence")?),
                    Some(letter) => bytes.extend(letter.encode_utf8(&mut [0; 4]).bytes()),
                    None => return Err("the string has no end"),
                }
            }
        }
    }

    /// Takes the next character of the current line.
    fn next_char(&mut self) -> Option<char> {
        let letter = self.rest.chars().next().filter(|it| *it != '\n')?;
        self.take(letter.len_utf8());
        Some(letter)
    }

    /// Takes `${…}`, which may contain quotes and further braces.
    fn interpolation(&mut self) -> Parsed<&'a str> {
        let mut open = 0;
        let end = self.rest.find(|letter| {
            open += i32::from(letter == '{') - i32::from(letter == '}');
            letter == '}' && open == 0
        });
        Ok(self.take(end.ok_or("${ has no end")? + 1))
    }

    fn escape(&mut self) -> Option<Vec<u8>> {
        let (digits, radix) = match self.rest.chars().next()? {
            '0'..='7' => (3, 8),
            _ => match self.next_char()? {
                'x' => (2, 16),
                'u' => (4, 16),
                'U' => (8, 16),
                letter => return Some(vec![b"\x07\x08\x0c\n\r\t\x0b\\\"/"["abfnrtv\\\"/".find(letter)?]]),
            },
        };
        let code = u32::from_str_radix(self.rest.get(..digits)?, radix).ok()?;
        self.take(digits);
        // The short forms stand for a byte, and the long ones for a character.
        if digits < 4 {
            return Some(vec![code.try_into().ok()?]);
        }
        Some(char::from_u32(code)?.to_string().into())
    }

    /// Parses what follows `<<`. After `<<-`, the lines lose their common indentation.
    fn heredoc(&mut self) -> Parsed<String> {
        let is_indented = self.take_prefix("-");
        let marker = self.word();
        if marker.is_empty() || !(self.take_prefix("\n") || self.take_prefix("\r\n")) {
            return Err("expected a name and a new line after <<");
        }
        let lines = self.rest.split_inclusive('\n');
        let lines = Vec::from_iter(lines.take_while(|line| line.trim() != marker));
        self.take(lines.iter().map(|line| line.len()).sum());
        if self.take_while(|it| it != '\n').is_empty() {
            return Err("the text after << has no end");
        }
        let indentation = |line: &str| line.len() - line.trim_start_matches([' ', '\t']).len();
        let indented = lines.iter().filter(|line| is_indented && !line.trim().is_empty());
        let common = indented.map(|line| indentation(line)).min().unwrap_or(0);
        let text = String::from_iter(lines.iter().map(|line| &line[common.min(indentation(line))..]));
        Ok(text.replace("$${", "${").replace("%%{", "%{"))
    }
}

fn scalar(word: &str) -> Option<Json> {
    let hexadecimal = || i64::from_str_radix(word.strip_prefix("0x")?, 16).ok();
    let whole_float = || word.parse::<f64>().ok()?.to_string().parse().ok();
    let integer = word.parse::<i64>().ok().or_else(hexadecimal).or_else(whole_float);
    integer.map(Json::from).or_else(|| word.parse().ok())
}
